"""Prepares a Django project for `palm check`: serves its tasks as functions, migrates once, and starts its workers.

Django is optional and `palm.django` is a higher layer, so both are imported only when a project needs them.
"""

from __future__ import annotations

import inspect
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from importlib import import_module
from typing import Any, get_type_hints

import msgspec

from palm.errors import BadRequest
from palm.journal import sqlite as sqlite_journal
from palm.runtime.user_code.declarations.introspection import lazy_signature
from palm.runtime.user_code.declarations.rpc import rpc
from palm.search.blind_spots import CAUSES
from palm.sim.libraries.django.project import close_django_connections, is_installed, is_set_up, migrate
from palm.sim.libraries.django.tasks import MODULES as TASK_MODULES
from palm.sim.user_code.filesystem import sqlite
from palm.sim.user_code.user_files import describe_error
from palm.testing.findings.state import sqlite_files
from palm.testing.project.guard import Guard
from palm.testing.project.setup_function import Setup
from palm.testing.simulate import Simulation

SETTINGS = "DJANGO_SETTINGS_MODULE"

_RUN_OPTIONS = ("retries", "backoff", "max_backoff", "retry_on", "at_most_once")


def has_tasks() -> bool:
    """Whether Django has been set up with PALM's task backend."""
    return is_set_up() and is_installed("palm.django")


def task_server(name: str) -> tuple[type, str, tuple[str, ...]] | None:
    """Return a server with a function for each task of a module, its name and its functions.

    Returns None if the module has a server of its own, or no tasks. Raises BadRequest if it does not load.
    """
    try:
        import_module("django").setup()
        module = import_module(name)
    except Exception as error:  # whatever a user's file raises is shown as one error
        raise BadRequest(f"module {name!r} does not import: {describe_error(error)}") from error
    values = vars(module)
    task_types = tuple(sys.modules[base].Task for base in TASK_MODULES if base in sys.modules)
    tasks = {key: value for key, value in values.items() if issubclass(type(value), task_types)}
    classes = [value for value in values.values() if type(value) is type and value.__module__ == name]
    if not tasks or any(base.__name__ == "RegisteredServer" for cls in classes for base in cls.__mro__):
        return None
    methods = {key: _as_method(task) for key, task in tasks.items()}
    server = type("Tasks", (import_module("palm.django").Server,), {"__module__": name, **methods})
    return server, name.removesuffix(".tasks").rpartition(".")[2], tuple(tasks)


def _as_method(task: Any) -> Callable[..., Any]:
    """Return an `rpc` method that runs a task with its own retries, as a worker does."""
    parameters = list(lazy_signature(task.func).parameters.values())[bool(task.takes_context) :]
    named = [
        parameter for parameter in parameters if parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    ]
    api, results = import_module("palm.django.tasks_api"), import_module("palm.django.results")

    def run(self: Any, /, **arguments: Any) -> Any:
        arguments, context = msgspec.to_builtins(arguments), []
        if task.takes_context:
            result = results.new_result(self.message.id, results.Call(task, [], arguments), time.time())
            results.update(result, worker_ids=["check"] * self.message.tries)
            context.append(api.base.TaskContext(task_result=result))
        return api.normalize_json(task.call(*context, **arguments))

    hints = {}
    with suppress(NameError):  # a hint that only type checkers can resolve
        hints = get_type_hints(task.func, include_extras=True)
    run.__name__ = task.func.__name__
    run.__annotations__ = {parameter.name: hints.get(parameter.name, Any) for parameter in named}
    this = inspect.Parameter("self", inspect.Parameter.POSITIONAL_ONLY)
    keywords = [parameter.replace(kind=parameter.KEYWORD_ONLY) for parameter in named]
    vars(run)["__signature__"] = inspect.Signature([this, *keywords])
    as_seconds = import_module("palm.django.declarations").as_seconds
    options = {name: as_seconds(getattr(task, name)) for name in _RUN_OPTIONS if hasattr(task, name)}
    return rpc(**options)(run)


def with_database_and_workers(setup: Setup | None, guard: Guard, *, is_server: bool) -> Setup:
    """Migrate the project's databases, and return a set-up function that adds them and the workers to the user's.

    A set-up function that fails on a migrated database is taken to create the tables itself. Idle workers would take
    most of a run's CPU time, so they start at the first `enqueue`, unless a server's project has schedules for them.
    """
    connections = import_module("django.db").connections
    settings = import_module("django.conf").settings
    if settings.EMAIL_BACKEND.startswith("django.core.mail."):  # the others would hide the mail
        settings.EMAIL_BACKEND = "django.core.mail.backends.smtp.EmailBackend"
    # Dispatchers would ask a thousand times a second for the lock that a paused call holds.
    sqlite_journal.lock_backoff = 0.1
    close_django_connections()
    for connection in connections.all():
        if connection.vendor == "sqlite":
            name = connection.settings_dict["NAME"]
            if not sqlite.path_of(name, is_uri=True):  # each process would have its own
                name = f"{connection.alias}.sqlite3"
            connection.settings_dict["NAME"] = str(guard.folder / guard.relocate(name, False))
    signals = import_module("palm.django.tasks_api").signals if not is_server or has_tasks() else None

    def prepare(sim: Simulation, *, migrates: bool) -> None:
        sim.cluster.world.stacks.at_close(close_django_connections)
        if signals is not None:
            signals.task_enqueued.connect(receiver := partial(_on_enqueued, sim, guard))
            sim.cluster.world.stacks.at_close(partial(signals.task_enqueued.disconnect, receiver))
        if migrates and connections["default"].vendor == "postgresql":
            sim.postgres(setup=_migrate_default)
        if setup is not None and inspect.iscoroutine(pending := setup(sim)):
            sim.complete(pending)
        for database in sqlite_files(sim):  # the workers' journal uses connections that the sandbox has not opened
            for suffix in ("", "-journal", "-wal", "-shm"):
                sim.real_io.versions.ignore(f"{database}{suffix}")
        close_django_connections()

    def rehearse(*, migrates: bool) -> None:
        with Simulation(allow_blind=CAUSES) as sim, guard.serving(sim):  # the real runs are judged
            for connection in connections.all():
                if migrates and connection.vendor == "sqlite":
                    migrate(connection.alias)
            close_django_connections()
            files = guard.files.save()
            prepare(sim, migrates=migrates)
            start_workers(sim)  # this changes some settings for good, which all runs must see
        guard.files.keep(files)

    migrates = True
    try:
        rehearse(migrates=True)
    except Exception as error:  # whatever a migration or the set-up function raises is shown as one error
        migrates = False
        try:
            if setup is None and signals is not None:
                raise
            rehearse(migrates=False)
        except Exception:  # the first error is the likelier cause
            raise BadRequest(f"the database cannot be prepared: {describe_error(error)}") from error
        if setup is None:  # the server may need no tables
            guard.refusals.append(f"`migrate` raised {describe_error(error)}")

    @wraps(setup or prepare)
    def prepare_with_workers(sim: Simulation) -> None:
        prepare(sim, migrates=migrates)
        backends = _backends().values()
        if any(backend.journal_url or (is_server and backend.options.get("SCHEDULES")) for backend in backends):
            start_workers(sim)

    return prepare_with_workers


def start_workers(sim: Simulation) -> None:
    """Start two workers for each queue, unless the project has none or they are running already."""
    if not any(server.startswith("django") for server in sim.cluster.instances):
        for alias in _backends():
            import_module("palm.django.testing").start_workers(sim, backend=alias, instances=2)


def _backends() -> dict[str, Any]:
    return dict(import_module("palm.django.backend").palm_backends()) if has_tasks() else {}


def _migrate_default(url: str) -> None:
    migrate("default")


def _on_enqueued(sim: Simulation, guard: Guard, sender: type, task_result: Any, **others: object) -> None:
    if issubclass(sender, import_module("palm.django").Backend):
        sim.at(sim.now, partial(start_workers, sim))
    elif sender.__name__ != "ImmediateBackend":
        path = task_result.task.module_path
        guard.refusals.append(f"its task {path} did not run: only the workers of palm.django.Backend are simulated")
