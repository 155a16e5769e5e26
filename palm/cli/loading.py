"""Finds and runs the server that a user names on the command line (`server.py`, `server.py:Class`, `module:Class`)."""

from __future__ import annotations

import inspect
import os
import sys
from types import ModuleType
from typing import Any, Callable

from palm.cli.run_server_arguments import Announced, announced
from palm.core.kinds import kind_of
from palm.core.text.commands import launcher_for, parse_exec_command
from palm.errors import BadRequest, did_you_mean
from palm.net.children.external import begun
from palm.process.blame import describe_user_error
from palm.process.palm_command import environment
from palm.process.parent import PARENT
from palm.process.program import Program
from palm.runtime.user_code.functions import HOOKS
from palm.runtime.user_code.script import intercept_run_server
from palm.runtime.user_code.signatures import default_name
from palm.server.other_languages import server_class
from palm.server.servers import RegisteredServer

DEFAULT_NAME = "server"

Serve = Callable[[Announced], int]
"""A function that runs a server until shutdown, and returns the exit code."""


def program_of(target: str, arguments: tuple[str, ...]) -> Program:
    """Return a description of the program that `palm run TARGET` runs.

    If the target is a Python file or module, it receives `arguments` as its command-line arguments.
    """
    if command := parse_exec_command(target):
        return Program(command=command, folder=os.getcwd())
    if starter := launcher_for(target):
        _check_file(target)
        return Program(command=(*starter, target), folder=os.getcwd())
    path, colon, class_name = target.rpartition(":")
    if not colon or not class_name.isidentifier():
        path, class_name = target, ""
    if not path.endswith(".py") and os.sep not in path and all(path.split(".")):
        return Program(module=path, is_imported=True, arguments=arguments, folder=os.getcwd(), class_name=class_name)
    _check_file(path)
    real_file = os.path.realpath(path)
    return Program(file=path, real_file=real_file, arguments=arguments, folder=os.getcwd(), class_name=class_name)


def _check_file(path: str) -> None:
    if os.path.isdir(path):
        raise BadRequest(f"{path!r} is a directory: name a file or a module, as in palm run server.py")
    if not os.path.isfile(path):
        raise BadRequest(f"there is no file {path!r}")


def run_program(program: Program, serve: Serve) -> int:
    """Run the user's program, and call `serve` when the program calls `run_server`.

    `serve` runs inside the call to `run_server`, so any `with` block around that call stays open while the server runs.
    If the program never calls `run_server`, the server class that it defines is served after the program has finished.
    Raises BadRequest, with a one-line reason, if there is no server to run.
    """
    if program.command:
        there = begun(program.command, {**environment(), PARENT: ""})
        program.begun.append(there)
        offers = there.offers
        server = server_class(offers)
        own = HOOKS.union(kind_of(server).hooks)
        functions = tuple(one.name for one in offers.functions if one.name not in own)
        return serve(Announced(server, offers.name or DEFAULT_NAME, functions))
    if not program.file and not program.module:
        raise BadRequest("functions with process=True need their server in a file, not in stdin or after -c")
    code: int | None = None
    served = False

    def take(server: Any, name: Any, functions: Any) -> None:
        nonlocal code, served
        said = announced(server, name, functions)
        served = True
        if program.class_name not in ("", getattr(server, "__name__", "")):
            said = _pick(sys.modules[program.module if program.is_imported else "__main__"], program)
        code = serve(said)
        sys.exit(code)

    try:
        with intercept_run_server(take):
            module = program.run()
    except (Exception, SystemExit) as error:  # whatever a user's file raises is shown as one error
        if served:
            raise
        raise BadRequest(_why(program, error)) from error
    return serve(_pick(module, program)) if code is None else code


def _why(program: Program, error: BaseException) -> str:
    if program.is_imported and isinstance(error, ModuleNotFoundError) and _is_part(error.name, program.module):
        return f"there is no module {program.module!r} (a file is named with its .py, as in palm run server.py)"
    what = f"module {program.module!r} does not import" if program.is_imported else f"{program.file} does not load"
    way = ""
    if isinstance(error, ImportError) and "attempted relative import" in str(error):
        way = "; a file of a package is run as a module, as in palm run package.server"
    return f"{what}: {describe_user_error(error)}{way}"


def _is_part(name: str | None, module: str) -> bool:
    """Whether `name` is `module` or one of its parent packages."""
    return name is not None and f"{module}.".startswith(f"{name}.")


def _pick(module: ModuleType, program: Program) -> Announced:
    classes = {
        name: value
        for name, value in vars(module).items()
        if inspect.isclass(value) and issubclass(value, RegisteredServer) and not value.__module__.startswith("palm.")
    }
    wanted = program.class_name
    if wanted:
        if wanted not in classes:
            raise BadRequest(
                f"{program} has no server class {wanted!r}{did_you_mean(wanted, classes)}; "
                f"it has {', '.join(classes) or 'none'}"
            )
        return _described(classes[wanted])
    own = {value for value in classes.values() if value.__module__ == module.__name__} or set(classes.values())
    if not own:
        raise BadRequest(
            f"{program} has no server: no subclass of RegisteredServer, and no call of run_server. "
            "Functions are methods: class Name(RegisteredServer)"
        )
    if len(own) != 1:
        # Suggest run_server only for a file, because an imported module does not run its `__main__` block.
        way = "" if program.is_imported else ", or end the file with run_server(...)"
        raise BadRequest(
            f"{program} has {len(classes)} server classes ({', '.join(classes)}): "
            f"name one, as in {program}:{min(classes)}{way}"
        )
    return _described(*own)


def _described(server: type[object]) -> Announced:
    return Announced(server, default_name(server.__name__), ())
