"""Keeps a project's tests away from its real journals."""

from __future__ import annotations

import atexit
import os
import shutil
import sys
import tempfile
from functools import cache
from typing import Any

from django.conf import settings
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

_real_names: dict[str, Any] = {}
_real_urls: set[str] = set()


def remember_real_journals() -> None:
    """Record the databases and the `JOURNAL` options in the settings, before a test runner can change them."""
    _real_names.update((alias, database["NAME"]) for alias, database in connections.settings.items())
    for entry in getattr(settings, "TASKS", {}).values():
        _real_urls.add(str(entry.get("OPTIONS", {}).get("JOURNAL")))


def is_testing() -> bool:
    """Whether a test runner has set up the test environment, or pytest-django is about to and is collecting tests.

    Django has no public sign of this. `mail.outbox` is not one, because the locmem backend creates it in production.
    """
    utils = sys.modules.get("django.test.utils")
    is_set_up = hasattr(getattr(utils, "_TestState", None), "saved_data")
    return is_set_up or BaseDatabaseWrapper.ensure_connection.__module__.startswith("pytest_django")


def stand_in(url: str, alias: str) -> str:
    """During tests, return the path of a temporary journal that replaces a real one. Otherwise return "".

    Args:
        url: The option `JOURNAL`, or "". One that a test has chosen itself is not replaced.
        alias: The option `DATABASE`. It is real until the test runner has created its test database, which the runner
            does one database at a time, and only for those that the tests use.
    """
    if not is_testing():
        return ""
    if url:
        return _temporary_journal(url, os.getpid()) if url in _real_urls else ""
    database = connections[alias].settings_dict
    is_real = database["NAME"] == _real_names.get(alias) and database["NAME"] not in (
        database["TEST"]["NAME"],
        ":memory:",
    )
    return _temporary_journal(alias, os.getpid()) if is_real else ""


@cache
def _temporary_journal(original: str, pid: int) -> str:
    """Return the stand-in for one process. Parallel tests run in forks, which must not share it."""
    folder = tempfile.mkdtemp(prefix="palm-test-")
    atexit.register(lambda: shutil.rmtree(folder, ignore_errors=True) if os.getpid() == pid else None)
    return os.path.join(folder, "journal.sqlite3")
