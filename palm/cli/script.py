"""Implements `python server.py run`, which is equivalent to `palm run server.py`."""

from __future__ import annotations

import shlex
import sys
from typing import Callable, Sequence

from palm.process.program import ignoring_user_folder, running_program

with ignoring_user_folder():
    from multiprocessing import current_process

    from palm.cli.options import endpoints
    from palm.cli.run import make_script_parser, serve_or_supervise
    from palm.cli.run_server_arguments import validate_server_spec
    from palm.errors import BadRequest
    from palm.process.channel import supervisor_channel
    from palm.process.crash_tracebacks import enable_crash_tracebacks
    from palm.process.dev_registry import DevRegistry
    from palm.process.launch import own_launch
    from palm.process.options import EXIT_USAGE_ERROR
    from palm.process.parent import end_with_parent
    from palm.process.stopping import exit_on_sigterm_as_init


def run_script(server: Callable[[], object], name: str | None, functions: Sequence[str] | None, folder: str) -> None:
    """Run the server that a script passed to `run_server`, and then exit the process.

    `folder` is the working directory at startup.
    """
    if getattr(current_process(), "_inheriting", False):
        return  # a child spawned by `multiprocessing` imports the script only for its functions
    try:
        spec = validate_server_spec(server, name, functions)
        if not sys.argv[1:]:
            raise BadRequest(f"missing command; to serve {spec.name!r}, use: python {_started_as()} run (or --help)")
    except BadRequest as error:
        if hasattr(sys, "ps1"):
            raise  # do not exit an interactive session
        print(f"palm: {error}", file=sys.stderr)
        sys.exit(EXIT_USAGE_ERROR)
    enable_crash_tracebacks()
    end_with_parent()
    exit_on_sigterm_as_init()
    supervisor_channel()  # keep child processes from inheriting the supervisor's environment variable
    args = make_script_parser(spec.name).parse_args()
    sys.exit(serve_or_supervise(spec, args, running_program(folder), own_launch(folder), DevRegistry(endpoints(args))))


def _started_as() -> str:
    """Return the argument that `python` was started with: a file name, or `-m` and a module."""
    spec = sys.modules["__main__"].__spec__
    return f"-m {spec.name}" if spec is not None else shlex.quote(sys.argv[0] or "-")
