"""Loads a Django project and its task worker into a scenario, in the simulator and on real processes."""

from __future__ import annotations

import os
import sys
from types import ModuleType

import django
from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import connections

from palm.django.backend import Backend
from palm.django.journal import database_identity
from palm.django.server import Server
from palm.django.worker import choose_queues, worker_class
from palm.sim.user_code.user_files import is_user_file

_project: dict[str, ModuleType] = {}
"""The user's modules that `django.setup()` has imported."""


def setup() -> None:
    """Set up Django in a scenario's Python file. Call it in place of `django.setup()`, before importing any models.

    The simulator imports a scenario's code again for each run, but Django can load its models only once. So a later
    call brings back the modules that the first one has loaded, including the settings.

    Raises:
        django.core.exceptions.ImproperlyConfigured: If `DJANGO_SETTINGS_MODULE` is not set, or if this process has set
            up Django with other settings.
    """
    wanted = os.environ.get("DJANGO_SETTINGS_MODULE")
    if settings.configured and wanted != settings.SETTINGS_MODULE:
        raise ImproperlyConfigured(
            f"the scenario needs the settings {wanted!r}, but this process has loaded {settings.SETTINGS_MODULE!r}: "
            "run it with a `palm simulate` of its own"
        )
    for name, module in list(_project.items()):
        _restore(name, module)
    earlier = set(sys.modules)
    if not apps.ready:
        django.setup()
    for name in [name for name in sys.modules if name not in earlier]:
        if is_user_file(vars(sys.modules[name]).get("__file__") or "<none>"):
            _project[name] = sys.modules[name]
    for connection in connections.all(initialized_only=True):
        # A real run's client loads its payload function on an event loop, where Django refuses even a needless `close`.
        if connection.connection is not None:
            connection.close()  # an earlier run's database is gone


def _restore(name: str, module: ModuleType) -> None:
    """Put a module back into `sys.modules`, with the submodules that were imported after the set-up."""
    if sys.modules.setdefault(name, module) is not module:
        return
    package, _, attribute = name.rpartition(".")
    if package in sys.modules:
        vars(sys.modules[package]).setdefault(attribute, module)
    for key, value in list(vars(module).items()):
        if type(value) is ModuleType and value.__name__ == f"{name}.{key}":
            _restore(value.__name__, value)


def worker(*, backend: str | None = None, concurrency: int | None = None) -> type[Server]:
    """Return the server that `manage.py palm_worker` runs, as a base class for a scenario's server.

    In the scenario, give it `functions: [run]`. Name it `django` for the default queue, or `django-QUEUE` for another.

    Args:
        backend: The entry in `TASKS`, by default the first that uses PALM.
        concurrency: How many tasks each instance runs at once, by default one.

    Returns:
        The server class.

    Raises:
        django.core.exceptions.ImproperlyConfigured: If the tasks are not in the PostgreSQL database that the scenario's
            `PALM_JOURNAL` names.
        django.core.management.CommandError: If the backend does not exist.

    Example:
        class Worker(worker(concurrency=4)):
            pass
    """
    [(chosen, _), *_] = choose_queues(backend, None)
    _check_journal(chosen)
    return worker_class(chosen, concurrency)


def _check_journal(backend: Backend) -> None:
    """Refuse a worker that would never see the tasks, so that checks cannot pass because none has run."""
    if backend.journal_url or backend.namespace != "palm":
        raise ImproperlyConfigured(f"in a scenario, TASKS[{backend.alias!r}] cannot have JOURNAL or NAMESPACE")
    url = os.environ.get("PALM_JOURNAL", "")
    is_postgres = url.startswith("postgres") and connections[backend.database].vendor == "postgresql"
    if not is_postgres or _address(url, backend.database) != _address("", backend.database):
        raise ImproperlyConfigured(
            f"in a scenario, DATABASES[{backend.database!r}] and PALM_JOURNAL must both be the PostgreSQL database of "
            "world.services: put its URL into world.env, as PALM_JOURNAL and as a variable that the settings read"
        )


def _address(url: str, alias: str) -> object:
    identity = database_identity(url, alias)
    assert isinstance(identity, tuple), "the database is PostgreSQL"
    port, host, name, *_options = identity
    return port, host, name
