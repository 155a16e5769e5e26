"""Keeps all code in this process away from real data, from the import of the server until the process exits.

The sandbox protects only the code of simulated processes, and lets it change real files. The guard is an audit hook, so
it also covers imports, set-up functions, real threads and `atexit`. It prevents accidents, not attacks.
"""

from __future__ import annotations

import _posixsubprocess
import os
import sqlite3
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from importlib.machinery import SourceFileLoader
from itertools import takewhile
from pathlib import Path
from traceback import walk_stack
from types import CodeType
from typing import Any, NoReturn
from urllib.parse import quote, urlsplit

from hypothesis.configuration import set_hypothesis_home_dir

from palm.sim.libraries import asyncpg, native, psycopg, psycopg2
from palm.sim.services.postgres import backend, server
from palm.sim.services.postgres.start import served_addresses
from palm.sim.services.service import LOOPBACK
from palm.sim.user_code import sandbox
from palm.sim.user_code.filesystem import sqlite
from palm.sim.user_code.patching.imports import Hook, when_imported
from palm.sim.user_code.unsupported import refusals
from palm.sim.user_code.user_files import is_user_file, short_name
from palm.testing.project import audit_events, run_files
from palm.testing.simulate import Simulation

_BYTECODE_WRITER = SourceFileLoader.set_data.__code__
_CONNECT_LATER = "connect in the constructor, `on_start` or a function, where the service is simulated"


class Refused(PermissionError):
    """The code under check tried to reach outside the simulation."""


class Guard:
    """Confines this process to a temporary folder, which becomes its working directory. This cannot be undone.

    Attributes:
        folder: The working directory of every run.
        project: The directory in which the user has started the command.
        own_files: The source files of the command that it does not restrict, such as those that manage PostgreSQL.
        refusals: What the guard has refused during the import or the current run, even if the code caught the error.
    """

    def __init__(self) -> None:
        self.own_files = {backend.__file__, server.__file__, run_files.__file__}
        self.files = run_files.RunFiles()
        self.folder = self.files.folder
        self.project = Path.cwd()
        self.refusals: list[str] = []
        self._is_setting_up = False
        self._sim: Simulation | None = None
        self._real_connect = sqlite3.connect
        sys.pycache_prefix = sys.pycache_prefix and os.path.abspath(sys.pycache_prefix)
        os.chdir(self.folder)
        tempfile.tempdir = os.environ["TMPDIR"] = str(self.files.temporary)
        set_hypothesis_home_dir(self.files.scratch)
        for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
            del os.environ[name]
        sqlite.relocate = self.relocate
        sqlite3.connect = sqlite3.dbapi2.connect = self._connect_sqlite  # type: ignore[assignment]  # same arguments
        # multiprocessing starts its processes without an audit event.
        _posixsubprocess.fork_exec = lambda *args: self.refuse("start a process")
        audit_events.listen(self._on_event)

    def patch_drivers(self) -> None:
        """Redirect or refuse the libraries that have no audit events, each as soon as it is imported."""

        def refuse_client(name: str) -> NoReturn:
            self.refuse(f"call {name}, which is not simulated: replace it in the set-up function")

        def refuse_libpq(*args: object) -> NoReturn:
            self.refuse("connect with psycopg's `PGconn`: call `psycopg.connect`")

        def on_write(path: str, is_remote: bool) -> None:
            if is_remote:
                self.refuse(f"write to {path} on another file system: use a relative path")
            self.check_path(path)

        def redirect(wanted: Mapping[str, Any]) -> tuple[str, Mapping[str, Any]]:
            return self.postgres_url(), {"options": wanted.get("options"), "hostaddr": LOOPBACK}

        def redirect_asyncpg(module: Any) -> None:
            with suppress(AttributeError):  # the connections of such a version are refused when they use their socket
                asyncpg.redirect_connections(lambda wanted: (self.postgres_url(), _login()), setattr, module)

        refused = [name for name, client in native.CLIENTS.items() if client.in_checks]
        hooks: dict[str, Hook] = {"asyncpg": redirect_asyncpg}
        hooks |= dict.fromkeys(refused, partial(native.refuse_clients, refuse_client, sandbox.set_permanently))
        hooks |= dict.fromkeys(native.WRITERS, partial(native.watch_writers, on_write, sandbox.set_permanently))
        hooks["psycopg"] = partial(psycopg.redirect_connections, redirect, setattr)
        hooks["psycopg.pq"] = partial(psycopg.redirect_libpq, redirect, refuse_libpq, sandbox.set_permanently)
        hooks["psycopg2"] = partial(psycopg2.redirect_all, redirect, sandbox.set_permanently)
        when_imported(hooks)

    @contextmanager
    def serving(self, sim: Simulation) -> Iterator[None]:
        """Give a simulation the folder, and simulated services at all addresses."""
        self.files.reset()
        self.refusals.clear()
        self._sim, sim.folder = sim, self.folder
        sim._services.start_on_demand()
        refusals.lifted.add(refusals.POSTGRES)  # the drivers are redirected instead
        try:
            yield
        finally:
            self._sim = None

    @contextmanager
    def setting_up(self) -> Iterator[None]:
        """Allow real connections to the simulation's own database. An async migration runs on a real event loop."""
        self._is_setting_up = True
        try:
            yield
        finally:
            self._is_setting_up = False

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event in audit_events.NETWORK_EVENTS:
            address = arguments[audit_events.NETWORK_EVENTS[event]]
            if event == "socket.connect" and self._is_setting_up and address in served_addresses:
                return
            self._refuse_unless_own(f"use a real socket for {address!r}: {_CONNECT_LATER}")
        elif audit_events.affects_other_process(event, arguments):
            self._refuse_unless_own("start or signal a process")
        elif event == "sqlite3.connect":
            self.check_path(sqlite.path_of(arguments[0], is_uri=True) or self.folder)
        for path in audit_events.changed_paths(event, arguments):
            self.check_path(path, follows_link=audit_events.follows_links(event))

    def check_path(self, path: str | Path, *, follows_link: bool = True) -> None:
        real = audit_events.real_path(path, follows_link=follows_link)
        if not self.files.contains(real) and not audit_events.is_harmless(path):
            self._refuse_unless_own(f"write to {path}, outside the run's folder: use a relative path")

    def _refuse_unless_own(self, action: str) -> None:
        """Allow only Python's bytecode, and the code in `own_files`."""
        if not any(code.co_filename in self.own_files or code is _BYTECODE_WRITER for code in _called_by_user()):
            self.refuse(action)

    def refuse(self, action: str) -> NoReturn:
        stack = [(frame.f_code.co_filename, line) for frame, line in walk_stack(sys._getframe())]
        places = (f"{short_name(file)}:{line}: " for file, line in stack if is_user_file(file))
        text = f"{next(places, '')}refused to {action}"
        # Libraries probe the system while they are imported, and do without what they cannot get.
        if all(code.co_name != "_call_with_frames_removed" for code in _called_by_user()):
            self.refusals.append(text)
        raise Refused(text)

    def postgres_url(self) -> str:
        if self._sim is None:
            self.refuse(f"connect to a real PostgreSQL server: {_CONNECT_LATER}")
        with sandbox.entered(None):
            shared = server.shared_server()  # it is in use during the migration too, before `postgres` returns
            return shared.url if shared.is_in_use else self._sim.postgres()

    def relocate(self, database: Any, is_uri: bool) -> Any:
        """Replace an SQLite database outside the folder with one inside it."""
        path = sqlite.path_of(database, is_uri)
        if not path or self.files.contains(path):
            return database
        inside = self.folder / quote(path, safe="")[-200:]
        name = os.fsdecode(database)
        return f"{inside.as_uri()}?{urlsplit(name).query}" if is_uri and name.startswith("file:") else inside

    def _connect_sqlite(self, database: Any, *args: Any, **options: Any) -> sqlite3.Connection:
        is_uri = options.get("uri", False)
        database = self.relocate(database, is_uri)
        connection: sqlite3.Connection = self._real_connect(database, *args, **options)
        entry = run_files.OpenDatabase(connection, Path(path := sqlite.path_of(database, is_uri)))
        is_kept = bool(path) and sandbox.running_process() is None
        if is_kept:
            self.files.open_databases.add(entry)
        connection.set_authorizer(partial(self._authorize, entry if is_kept else None))
        return connection

    def _authorize(self, entry: run_files.OpenDatabase | None, action: int, name: str | None, *others: object) -> int:
        """Refuse ATTACH and VACUUM INTO for files outside the folder. A bound parameter has no name yet.

        `entry` is an argument only so that it lives as long as the connection.
        """
        if action != sqlite3.SQLITE_ATTACH:
            return sqlite3.SQLITE_OK
        if name is not None and self.files.contains(sqlite.path_of(name, is_uri=True) or str(self.folder)):
            return sqlite3.SQLITE_OK
        self.refusals.append(f"refused to attach the database {name or '?'}: name a file in the run's folder")
        return sqlite3.SQLITE_DENY


def _login() -> Mapping[str, Any]:
    """Return the parameters for a connection to the simulated database."""
    with sandbox.entered(None):  # a simulated process has another id, and would get a server of its own
        shared = server.shared_server()
    return {
        "host": LOOPBACK,
        "port": shared.port,
        "user": server.NAME,
        "password": shared.password,
        "dbname": server.NAME,
    }


def _called_by_user() -> list[CodeType]:
    """Return the functions on the stack, from the caller out to the user's innermost function, which is left out."""
    codes = (frame.f_code for frame, _ in walk_stack(sys._getframe(1)))
    return list(takewhile(lambda code: not is_user_file(code.co_filename), codes))
