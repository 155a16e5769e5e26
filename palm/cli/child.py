"""The entry point of a server's child processes, which run the functions that are declared with `process=True`.

The server starts each child with `python -m palm.cli.child FD...`.
"""

from __future__ import annotations

import sys

from palm.net.system.startup import importing_without_gc

if __name__ == "__main__":
    with importing_without_gc():
        import palm.public  # noqa: F401  # the user's program imports it
        from palm.cli.loading import run_program
        from palm.process.children import run_as_child

    sys.exit(run_as_child(lambda program, serve: run_program(program, lambda spec: serve(spec.server))))
