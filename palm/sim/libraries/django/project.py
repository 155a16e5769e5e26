"""The settings and connections of the Django project in this process, if there is one."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from types import ModuleType
from typing import Any

from palm.sim.libraries.wrappers import calling_first

PRIVATE_NAMES = {
    "django.test.utils:_TestState": "it has the mail settings that the test runner has replaced",
    "pytest_django.fixtures:_django_db_helper": "see `DB_FIXTURE`",
}
DB_FIXTURE = "_django_db_helper"
"""The fixture behind pytest-django's mark `django_db`. It must be set up before `sim.postgres()` replaces Django's
connection, and torn down after the simulation has restored it.
"""
_NEEDS_SETUP = ("AppRegistryNotReady", "ImproperlyConfigured")
_IN_MEMORY = "django.core.mail.backends.locmem.EmailBackend"


def is_configured() -> bool:
    return "django.db" in sys.modules and sys.modules["django.conf"].settings.configured


def is_set_up() -> bool:
    apps = getattr(sys.modules.get("django.apps"), "apps", None)
    return apps is not None and bool(apps.ready)


def is_installed(app: str) -> bool:
    return bool(sys.modules["django.apps"].apps.is_installed(app))


def has_database() -> bool:
    """Whether Django has been set up with a database."""
    databases = import_module("django.conf").settings.DATABASES.values() if is_set_up() else ()
    return any(database.get("ENGINE") not in (None, "", "django.db.backends.dummy") for database in databases)


def importing_models(load: Callable[[], ModuleType]) -> ModuleType:
    """Import a module. If that needs Django to be set up, do so and try again."""
    try:
        return load()
    except Exception as error:  # re-raised, unless it is one of Django's
        if type(error).__name__ not in _NEEDS_SETUP:
            raise
    import_module("django").setup()
    return load()


def migrate(alias: str) -> None:
    translation = import_module("django.utils.translation")
    translation.deactivate_all()  # or the command loads the catalogs, which Django 2 cannot do on Python 3.11
    try:
        import_module("django.core.management").call_command("migrate", database=alias, run_syncdb=True, verbosity=0)
    finally:
        translation.deactivate()


def application_zone() -> str:
    """Return the zone that Django's settings module or `TZ` names, or else UTC. The machine's zone never counts."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is not None and settings.configured and settings.SETTINGS_MODULE and settings.TIME_ZONE:
        return str(settings.TIME_ZONE)  # Django sets `TZ` only once, perhaps during an earlier simulation
    return os.environ.get("TZ") or "UTC"


def close_django_connections() -> None:
    with suppress(Exception):  # Django is not in use, or has no settings yet
        sys.modules["django.db"].connections.close_all()


def django_outbox() -> list[Any]:
    """Without `sim.smtp`, Django's tests keep their mail in memory."""
    return list(getattr(sys.modules.get("django.core.mail"), "outbox", ()))


def restore_django_backend() -> Callable[[], object]:
    """Undo the replacement of `MAILERS` or `EMAIL_BACKEND` by Django's test runners, unless the test has replaced them
    again. Returns a function that redoes it.
    """
    utils: Any = sys.modules.get("django.test.utils")
    saved: Any = utils and getattr(utils._TestState, "saved_data", None)
    name = "MAILERS" if hasattr(saved, "mailers") else "EMAIL_BACKEND"
    if not hasattr(saved, name.lower()):
        return lambda: None
    current, original = getattr(utils.settings, name), getattr(saved, name.lower())
    if name == "MAILERS":
        restored = {
            alias: original.get(alias, mailer) if mailer == {"BACKEND": _IN_MEMORY} else mailer
            for alias, mailer in current.items()
        }
    else:
        restored = original if current == _IN_MEMORY else current
    setattr(utils.settings, name, restored)
    return partial(setattr, utils.settings, name, current)


def watch_other_databases(on_statement: Callable[[Any, str], None], utils: Any) -> None:
    """Report each statement for a database that PALM has no hooks for, with the database's name."""

    def before(cursor: Any, sql: Any) -> None:
        if cursor.db.vendor not in ("postgresql", "sqlite"):
            on_statement(sql, cursor.db.display_name)

    for name in ("execute", "executemany"):
        setattr(utils.CursorWrapper, name, calling_first(before, getattr(utils.CursorWrapper, name)))
