"""Loads the server and the set-up function of `palm check`, under its guard."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from dataclasses import replace
from importlib import import_module
from pathlib import Path

from palm.cli.loading import run_program
from palm.cli.run_server_arguments import ServerSpec
from palm.errors import BadRequest
from palm.process.program import Program
from palm.sim.user_code.user_files import describe_error
from palm.testing.checker.guard import Guard
from palm.testing.checker.subject import Setup, Subject
from palm.testing.simulate import Simulation


def load_subject(program: Program, setup_name: str | None, guard: Guard) -> Subject:
    """Load the program as `palm run` does. Raises BadRequest if it or the set-up function does not load."""
    if program.command:
        raise BadRequest("only servers in Python can be checked")
    file = program.file and os.path.join(program.folder, program.file)
    sys.path[:0] = [program.folder, *([os.path.dirname(program.real_file)] if file else [])]
    setup = _load_setup(setup_name, program.folder) if setup_name else None
    if setup is not None:
        # The server may read environment variables at import. If the function fails in a run too, that run reports it.
        with suppress(Exception), Simulation() as sim, guard.serving(sim):
            setup(sim)
        guard.reset_files()
    found: list[ServerSpec] = []

    def serve(spec: ServerSpec) -> int:
        found.append(spec)
        return 0

    with suppress(SystemExit):  # `run_server` does not return
        run_program(replace(program, file=file, folder=str(guard.folder)), serve)
    guard.keep_files()
    [(server, name, functions)] = found
    if file and server.__module__ == "__main__":
        # The set-up function may import the file and patch it, so there must be only one copy in use.
        module = sys.modules.setdefault(Path(file).stem, sys.modules["__main__"])
        if os.path.realpath(getattr(module, "__file__", None) or "") == program.real_file:
            server = getattr(module, server.__name__, server)
    return Subject(server, name, functions, setup)


def _load_setup(name: str, folder: str) -> Setup:
    module, _, function = name.rpartition(":")
    if not module or not function.isidentifier():
        raise BadRequest(f"--setup takes MODULE:FUNCTION, as in fixtures:prepare, not {name!r:.200}")
    if module.endswith(".py"):
        sys.path.insert(0, str(Path(folder, module).parent))
        module = Path(module).stem
    try:
        setup: Setup = getattr(import_module(module), function)
    except (Exception, SystemExit) as error:  # whatever a user's file raises is shown as one error
        raise BadRequest(f"--setup {name} does not load: {describe_error(error)}") from error
    return setup
