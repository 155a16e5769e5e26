"""Keeps the `setup` of `sim.postgres` away from the SQLite file with which a Django project is developed.

`startproject` configures such a file, and `migrate` uses Django's settings instead of the URL that `setup` gets. It
would create its tables and the test's rows among the developer's own.
"""

from __future__ import annotations

import ctypes
import os
import sqlite3
import struct
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from importlib import import_module
from typing import Any

import psutil

from palm.errors import BadRequest
from palm.sim.libraries.django.project import is_configured
from palm.sim.user_code import web_test
from palm.sim.user_code.filesystem.sqlite import path_of
from palm.sim.user_code.patching.patches import Patches

_path_of = partial(path_of, is_uri=True)
_WRITES = (sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE, sqlite3.SQLITE_ALTER_TABLE)
"""The actions that change a database. CREATE and DROP are among them, as changes of SQLite's table of schemas."""

# From Linux's statx(2).
_AT_FDCWD, _STATX_BTIME = -100, 0x800
_STATX = struct.Struct("=I76xqI164x")
"""The mask of valid fields, and the seconds and nanoseconds of the file's creation."""


@contextmanager
def protected_sqlite_files() -> Iterator[None]:
    """Raise BadRequest if the block tries to change a developer's database, even if it catches the error."""
    if not is_configured() or not web_test.is_running():  # in other tests, `setup` may fill such a file on purpose
        yield
        return
    wrapper = import_module("django.db.backends.sqlite3.base").DatabaseWrapper
    patches = Patches()
    refused: list[Any] = []

    def authorize(connection: Any, action: int, table: object, column: object, schema: object, trigger: object) -> int:
        if action not in _WRITES or schema == "temp":
            return sqlite3.SQLITE_OK
        refused.append(connection)
        return sqlite3.SQLITE_DENY

    def ensure_connection(connection: Any) -> None:
        is_protected = _is_developers_file(connection)
        # The application would write there next. Any other file may be a source of rows for PostgreSQL.
        if is_protected and connection.alias == "default":
            refused.append(connection)
            raise _refusal(connection)
        super(wrapper, connection).ensure_connection()
        if is_protected:
            connection.connection.set_authorizer(partial(authorize, connection))
            patches.undo.append(partial(_allow_writes, connection.connection))

    patches.set(wrapper, "ensure_connection", ensure_connection)
    try:
        yield
    except Exception:  # after a refusal, it is only a consequence
        if not refused:
            raise
    finally:
        patches.restore()
    if refused:
        raise _refusal(refused[0])


def _allow_writes(connection: sqlite3.Connection) -> None:
    with suppress(sqlite3.ProgrammingError):  # it is closed
        connection.set_authorizer(None)


def _refusal(connection: Any) -> BadRequest:
    setting = f"DATABASES[{connection.alias!r}]"
    return BadRequest(
        f"the `setup` of sim.postgres() would change {_path_of(connection.settings_dict['NAME'])}, the SQLite file in "
        f"Django's setting {setting}['NAME'], which existed before the tests began: in the tests' settings, set "
        f"{setting}['ENGINE'] to 'django.db.backends.postgresql', or {setting}['TEST']['NAME'] to that file if "
        "the tests may change it"
    )


def _is_developers_file(connection: Any) -> bool:
    settings = connection.settings_dict
    if connection.is_in_memory_db() or not os.path.isfile(path := _path_of(settings["NAME"])):
        return False
    if path == _path_of(settings.get("TEST", {}).get("NAME") or ""):  # `--reuse-db` keeps it between sessions
        return False
    return _created_at(path) < _tests_began_at()


def _tests_began_at() -> float:
    plugin = sys.modules.get("palm.pytest_plugin")
    return float(plugin.LOADED_AT if plugin else psutil.Process().create_time())  # the latter may be a second early


def _created_at(path: str) -> float:
    """Return the time of a file's creation, or of its last change if the file system does not record that.

    The difference matters, because a running development server or an earlier test may have changed the file.
    """
    buffer = ctypes.create_string_buffer(_STATX.size)
    statx = getattr(ctypes.CDLL(None), "statx", None)
    if statx is not None and statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, buffer) == 0:
        mask, seconds, nanoseconds = _STATX.unpack(buffer.raw)
        if mask & _STATX_BTIME:
            return float(seconds + nanoseconds / 1e9)
    status = os.stat(path)
    return getattr(status, "st_birthtime", status.st_ctime)  # `shutil.copy2` gives a new file an old `st_mtime`
