"""Loads the servers and the set-up function of `palm check` and `palm reproduce`, under their guard."""

from __future__ import annotations

import inspect
import os
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import wraps
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from pathlib import Path
from types import ModuleType

from palm.cli.loading import run_program
from palm.cli.run_server_arguments import ServerSpec
from palm.errors import BadRequest, PalmError
from palm.process.program import Program
from palm.search.blind_spots import CAUSES
from palm.sim.libraries.django import project as django
from palm.sim.user_code.user_files import describe_error
from palm.testing.project import django_project
from palm.testing.project.empty_directory import empty_directory_hint
from palm.testing.project.guard import Guard
from palm.testing.project.setup_function import Setup, SetupConnections
from palm.testing.simulate import Simulation


def load_servers(
    programs: Sequence[Program], setup_name: str | None, guard: Guard, *, as_deployed: bool = False
) -> tuple[list[ServerSpec], Setup | None]:
    """Load each program as `palm run` does, or else as a module of Django tasks. Each gives one server.

    With `as_deployed`, a module gives all its servers instead, and tasks give none, because Django's workers run them.
    Raises BadRequest if a program or the set-up function does not load.
    """
    if any(program.command for program in programs):
        raise BadRequest("only servers in Python can be checked")
    guard.patch_drivers()
    modules = list(map(_tasks_module, programs))
    for program, module in zip(programs, modules, strict=True):
        # As with `python`, only the script's own folder comes before PYTHONPATH and the installed packages.
        sys.path.insert(0, os.path.dirname(program.real_file) if program.file and not module else program.folder)
        sys.path.append(program.folder)
    servers: list[ServerSpec] = []
    task_servers: list[ServerSpec] = []
    setup, setup_problem = None, ""
    try:
        if setup_name:
            setup = _with_database_access(_load_setup(setup_name, programs[0].folder), guard)
            setup_problem = _set_up_before_import(setup, guard)
        for program, module in zip(programs, modules, strict=True):
            if module and (tasks := django_project.task_server(module)):
                task_servers.append(ServerSpec(*tasks))
            else:
                servers += _run_program(program, guard, serves_all=as_deployed)
    except PalmError as error:
        if error.__cause__ is None:  # none of the user's code has raised
            raise
        lines = str(error), setup_problem, empty_directory_hint(error, guard.project)
        raise BadRequest("\n".join(filter(None, lines))) from error
    guard.files.keep()
    if task_servers or django_project.has_tasks() or django.has_database():
        refused_at_import = list(guard.refusals)
        setup = django_project.with_database_and_workers(setup, guard, is_server=not task_servers)
        guard.refusals += refused_at_import
    return (servers if as_deployed else servers + task_servers), setup


def _with_database_access(setup: Setup, guard: Guard) -> Setup:
    @wraps(setup)
    def run(sim: Simulation) -> None:
        with guard.setting_up():
            if inspect.iscoroutine(pending := setup(sim)):
                sim.complete(pending)

    return run


def _set_up_before_import(setup: Setup, guard: Guard) -> str:
    """Set the environment variables that the server may read at import. Returns a description of any failure."""
    problem = ""
    try:
        with Simulation(allow_blind=CAUSES) as sim, guard.serving(sim):
            try:
                setup(sim)
            finally:
                SetupConnections().close()
    except Exception as error:  # it may need the import first; if it fails in a run too, that run reports it
        problem = f"Before that, the set-up function raised {describe_error(error)}"
    guard.files.reset()
    return problem


def _tasks_module(program: Program) -> str:
    """Return the name of the target as a module, if it may hold the tasks of a Django project and no server."""
    if program.class_name or not os.environ.get(django_project.SETTINGS):
        return ""
    if not program.file:
        return program.module
    path = Path(os.path.relpath(os.path.join(program.folder, program.file), program.folder))
    has_server = re.search(rb"Server\w*\)|run_server", Path(program.real_file).read_bytes())
    return "" if has_server or ".." in path.parts else ".".join(path.with_suffix("").parts)


def _run_program(program: Program, guard: Guard, *, serves_all: bool) -> list[ServerSpec]:
    file = program.file and os.path.join(program.folder, program.file)
    found: list[ServerSpec] = []

    def serve(spec: ServerSpec) -> int:
        found.append(spec)
        return 0

    with suppress(SystemExit):  # `run_server` does not return
        run_program(replace(program, file=file, folder=str(guard.folder)), serve, serves_all=serves_all)
    return [_from_shared_module(spec, program) for spec in found]


def _from_shared_module(spec: ServerSpec, program: Program) -> ServerSpec:
    server, name, functions = spec
    if program.file and server.__module__ == "__main__":
        # The set-up function may import the file and patch it, so there must be only one copy in use.
        module = sys.modules.setdefault(Path(program.file).stem, sys.modules["__main__"])
        if os.path.realpath(getattr(module, "__file__", None) or "") == program.real_file:
            server = getattr(module, server.__name__, server)
    return ServerSpec(server, name, functions)


def _load_setup(name: str, folder: str) -> Setup:
    module, _, function = name.rpartition(":")
    if not module or not function.isidentifier():
        raise BadRequest(f"--setup takes MODULE:FUNCTION, as in fixtures:prepare, not {name!r:.200}")
    if module.endswith(".py"):
        folder, module = str(Path(folder, module).parent), Path(module).stem
        sys.path.append(folder)
    try:
        setup: Setup = getattr(django.importing_models(lambda: _import_from(folder, module)), function)
    except (Exception, SystemExit) as error:  # whatever a user's file raises is shown as one error
        raise BadRequest(f"--setup {name} does not load: {describe_error(error)}") from error
    return setup


def _import_from(folder: str, module: str) -> ModuleType:
    """Import a module, preferably from a folder, without letting the rest of the folder hide other modules."""
    top = module.partition(".")[0]
    spec = None if top in sys.modules else PathFinder.find_spec(top, [folder])
    if spec is not None and spec.loader is not None:
        sys.modules[top] = module_from_spec(spec)
        try:
            spec.loader.exec_module(sys.modules[top])
        except BaseException:  # re-raised
            del sys.modules[top]
            raise
    return import_module(module)
