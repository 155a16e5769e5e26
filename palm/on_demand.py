"""Imports each public name, and the clients' code for tasks and named jobs, on first use.

A script that only makes calls needs about half of PALM's modules. The clients write `on_demand.Task` even in
annotations, so that `typing.get_type_hints` can resolve them. `palm.eager` imports everything at once, for the
processes that must not import PALM's code later: servers, the gateway, simulations and test suites.
"""

from __future__ import annotations

import datetime
import logging  # noqa: F401  # its fork hook takes a lock that imports need, so it must be registered before ours
import os
import stat
import sys
from _thread import RLock
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from palm.named_jobs.jobs import NamedJobs as NamedJobs
    from palm.named_jobs.run import AsyncRun as AsyncRun
    from palm.named_jobs.run import Run as Run
    from palm.named_jobs.run import RunRequest as RunRequest
    from palm.named_jobs.sender import SendOptions as SendOptions
    from palm.tasks import user_transaction as user_transaction
    from palm.tasks.handles import AsyncTask as AsyncTask
    from palm.tasks.handles import Task as Task
    from palm.tasks.operations import TaskOperations as TaskOperations
    from palm.tasks.operations import check_option_names as check_option_names
    from palm.tasks.records import TaskInfo as TaskInfo
    from palm.tasks.schedules import Schedule as Schedule
else:

    def __getattr__(name):
        if name == "user_transaction":
            value = _import("palm.tasks.user_transaction")
        elif name in _MODULE_OF:
            value = getattr(_import(_MODULE_OF[name]), name)
        else:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        globals()[name] = value
        return value


NAMES = {
    "palm.cli.run_server": ("run_server",),
    "palm.client.aclient": ("AsyncClient",),
    "palm.client.client": ("Client",),
    "palm.connectors.files.connector": ("Files",),
    "palm.connectors.kafka.connector": ("Kafka",),
    "palm.connectors.sql.query": ("Query",),
    "palm.connectors.sql.table": ("Table",),
    "palm.core.ledger": ("Ledger",),
    "palm.core.message": ("PartFailed",),
    "palm.core.windows": ("Window", "WindowResult"),
    "palm.messaging.jobs.job": ("Job",),
    "palm.messaging.jobs.message_outcomes": ("Outcome",),
    "palm.messaging.middleware": ("ClientCall",),
    "palm.messaging.store.handles": ("AsyncStore", "Store"),
    "palm.named_jobs.connector": ("Batch", "Connector", "RecordBatch"),
    "palm.named_jobs.jobs": ("JobInfo", "NamedJobs"),
    "palm.named_jobs.merge": ("Merge",),
    "palm.named_jobs.run": ("AsyncRun", "Run", "RunRequest"),
    "palm.named_jobs.sender": ("SendOptions",),
    "palm.named_jobs.streams.reading": ("FailedEvent", "StreamState"),
    "palm.named_jobs.unreadable": ("Unreadable",),
    "palm.runtime.user_code.declarations.options": ("function",),
    "palm.runtime.user_code.declarations.rpc": ("rpc",),
    "palm.runtime.user_code.lifecycle.health_checks": ("health_check",),
    "palm.runtime.user_code.log_fields": ("log_fields",),
    "palm.runtime.user_code.middleware": ("ServerCall", "middleware"),
    "palm.server.servers": (
        "ButterflyServer",
        "MapReduceServer",
        "ReduceServer",
        "RegisteredServer",
        "ScatterGatherServer",
        "SinkServer",
        "SourceServer",
    ),
    "palm.server.stream_servers": ("KeyedServer", "TimedServer", "WindowedServer"),
    "palm.tasks.handles": ("AsyncTask", "Task"),
    "palm.tasks.operations": ("TaskOperations", "check_option_names"),
    "palm.tasks.records": ("TaskInfo", "TaskTry"),
    "palm.tasks.schedules": ("Schedule",),
    "palm.wire.source_record": ("Record",),
}
"""The names that each module provides. The other public names are in `palm.errors`."""

_MODULE_OF = {name: module for module, names in NAMES.items() for name in names}

_DATE_CLASSES = {"date": datetime.date, "datetime": datetime.datetime}

_MAY_BE_PATCHED = "unittest" in sys.modules or "pytest" in sys.modules
"""Whether this may be a test suite. A module that is imported under `mock.patch` or pyfakefs keeps the fakes, which
breaks later tests, so the first public name imports all the others.
"""

_importing = RLock()
"""Held during an import. Two threads that enter an import cycle at different modules could otherwise get half of a
module, and a child that is forked meanwhile would wait forever for the import to end.
"""

os.register_at_fork(before=_importing.acquire, after_in_parent=_importing.release, after_in_child=_importing.release)


def public_value(name: str) -> Any:
    """Return the value of a name in `palm.__all__`."""
    may_be_patched = _MAY_BE_PATCHED or "django" in sys.modules  # `manage.py test` imports the models before unittest
    if (may_be_patched or _MAY_LOSE_ACCESS) and "palm.eager" not in sys.modules:
        with suppress(ImportError, PermissionError):  # after `setuid`, the names that are loaded must still work
            _import("palm.eager")
    if name in _MODULE_OF:
        return getattr(sys.modules[__name__], name)
    return getattr(import_module("palm.errors"), name)


def load_tasks() -> None:
    """Load the code for tasks now. An import can fail later: after `setuid`, or in a `__del__` at exit."""
    if "palm.journal.urls" not in sys.modules:
        _import("palm.journal.urls")
    names = [name for name, module in _MODULE_OF.items() if module.startswith("palm.tasks.")]
    for name in (*names, "user_transaction"):
        getattr(sys.modules[__name__], name)


def _import(module: str) -> ModuleType:
    with _importing, _original_date_classes():
        # Python would lock the module before its package, and deadlock with a thread that imports the package, as
        # pickle does.
        import_module(module.rpartition(".")[0])
        return import_module(module)


@contextmanager
def _original_date_classes() -> Iterator[None]:
    """Undo a test's patches of `datetime`, because a module that is imported under them keeps the fakes in its tables.

    freezegun causes such imports by itself: after patching, it reads every attribute of `palm`.
    """
    # Unpatched names are left alone, because another thread may patch them during the import.
    fakes = {name: vars(datetime)[name] for name, cls in _DATE_CLASSES.items() if vars(datetime)[name] is not cls}
    vars(datetime).update({name: _DATE_CLASSES[name] for name in fakes})
    try:
        yield
    finally:
        vars(datetime).update(fakes)


def _is_private(module: ModuleType) -> bool:
    """Whether the permissions of a module's file or folders keep other users from importing it."""
    try:
        file = Path(module.__file__ or "")
        folders = {*file.parents, *file.resolve().parents}
        is_reachable = all(folder.stat().st_mode & stat.S_IXOTH for folder in folders)
        return not (is_reachable and file.stat().st_mode & file.parent.stat().st_mode & stat.S_IROTH)
    except (AttributeError, OSError):  # the module is frozen or in an archive, which may be private too
        return True


_MAY_LOSE_ACCESS = os.geteuid() == 0 and _is_private(sys.modules[__name__])
"""Whether imports would fail after `setuid`, as when PALM is installed under /root. The standard library does not
count, because pyenv and uv put it there for every script of root, and hardly any of those calls `setuid`.
"""

_import("palm.cli.run_server")  # it notes the working directory, before the user's script can change it
_import("palm.journal.forks")  # its fork hooks must not be added while a fork is waiting for an import
