"""`python -m palm.cli.child FD...`: a child process of a server, for functions with `process=True`."""

from __future__ import annotations

import sys

from palm.cli.loading import run_program
from palm.process.children import run_as_child

if __name__ == "__main__":
    sys.exit(run_as_child(lambda program, serve: run_program(program, lambda announced: serve(announced.server))))
