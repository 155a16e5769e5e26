"""The entry point of a server's child processes, which run the functions that are declared with `process=True`.

The server starts each child with `python -m palm.cli.child FD...`.
"""

from __future__ import annotations

import gc
import sys

from palm.cli.loading import run_program
from palm.process.children import run_as_child

if __name__ == "__main__":
    gc.freeze()  # so that the garbage collector never scans PALM's modules, which would delay the exit
    sys.exit(run_as_child(lambda program, serve: run_program(program, lambda spec: serve(spec.server))))
