"""Sets up the simulation in which a child replays a request, and checks the request in it.

The test ran its application in one process, on the test's own database. In production, processes share a database but
no memory. So each simulated process gets its own globals and connections, which lead to a copy of the database.
An SQLAlchemy listener that the application adds to a class during a request exists only in that request's process.
"""

from __future__ import annotations

import gc
import math
import random
import shutil
import sqlite3
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any
from urllib.parse import quote

from palm.sim.libraries.django import caches as django_caches
from palm.sim.libraries.sqlalchemy import listeners
from palm.sim.libraries.sqlite import RecordedConnection
from palm.sim.services.postgres.server import PostgresServer, borrow_server
from palm.sim.user_code import sandbox
from palm.sim.user_code.concurrency.library_locks import simulated_library_locks
from palm.sim.user_code.concurrency.thread_locals import separate_thread_locals
from palm.sim.user_code.filesystem import sqlite as simulated_sqlite
from palm.sim.user_code.patching.patches import patched
from palm.sim.user_code.patching.references import heap_listed_once, instances_of, related_modules
from palm.sim.user_code.processes.mutable_parts import library_globals
from palm.sim.user_code.processes.process_globals import ProcessGlobals
from palm.sim.user_code.unsupported.refused_calls import refused_in
from palm.tasks import user_transaction
from palm.testing.injection.runner import GC_THRESHOLDS
from palm.testing.isolation.module_source import is_test_module
from palm.testing.recorder import Recording
from palm.testing.simulate import Simulation
from palm.testing.suite_check.databases.rows import DatabaseCopy
from palm.testing.suite_check.databases.sqlite import SqliteCopy, name_of
from palm.testing.suite_check.direct_calls.verdicts import check_call
from palm.testing.suite_check.recording.drivers import Drivers
from palm.testing.suite_check.recording.requests import Request
from palm.testing.suite_check.replay.confinement import Parent, deny_attach
from palm.testing.suite_check.replay.findings import findings_of
from palm.testing.suite_check.replay.hooks import install_hooks
from palm.testing.suite_check.replay.native_libraries import confine_native_libraries
from palm.testing.suite_check.replay.probes import Probes
from palm.testing.suite_check.replay.runs import Runs, writes_of
from palm.testing.suite_check.replay.stand_ins import StandIns
from palm.testing.suite_check.replay.verdicts import RequestJudge
from palm.testing.suite_check.results import Checked, NotChecked, ReplayDiffers
from palm.testing.suite_check.sends.findings import SendRules


def warm_up() -> None:
    """Fill the simulator's caches of the loaded modules, which takes seconds, so that each child need not."""
    with ExitStack() as stack:
        stack.callback(random.setstate, random.getstate())  # the tests may have seeded it on import
        # Otherwise this would count among the simulations of the next test.
        stack.enter_context(patched(Simulation, "palm_observer", None))
        stack.enter_context(patched(Recording, "latest", None))
        import_module("palm.testing.web.transport")
        with heap_listed_once(), simulated_library_locks(), Simulation():
            library_globals()


def check(
    requests: Sequence[Request],
    database: DatabaseCopy,
    postgres: PostgresServer | None,
    drivers: Drivers,
    parent: Parent,
    *,
    checks_all: bool,
) -> Checked:
    """Check two requests, which may be the same one twice.

    This can be called only once, in a child. It cleans nothing up.

    Raises:
        NotChecked: If the requests cannot be replayed.
    """
    if postgres is not None:
        borrow_server(postgres)
    gc.set_threshold(*GC_THRESHOLDS)
    django_caches.are_inherited = True  # a session may be there
    gc.disable()  # nearly all that the set-up creates stays
    with heap_listed_once():
        files = _SqliteFiles(database, Path(parent.folder), drivers)
        sim = Simulation().__enter__()
        sim.file_reads.are_steps = True
        separate_thread_locals()  # those that fixtures have made since the warm-up, as for a `scoped_session`
        stand_ins = StandIns("" if postgres is None else postgres.url)
        probes = Probes(sim.timeline)
        state = _Globals()
    install_hooks({listeners.MODULE: listeners.separate_listeners})
    confine_native_libraries(parent)
    state.watch(module for module in related_modules(()) if not is_test_module(module))
    sandbox.use_globals(state)
    database.open(sim)
    # The copy has the tables for `enqueue(connection=...)`, which would otherwise reject the simulated journal.
    user_transaction.create_tables = lambda operations: None
    sim._services.start_on_demand()

    def on_new_run() -> None:
        _check_isolation(sim)
        files.reset()
        state.restore_fake_servers()
        parent.begin_run()
        # The first run has seen all changes of the set-up. Looking for more would double the cost of switching.
        state.is_test_idle = sim._web_state.is_test_idle = bool(runs.serial_runs)

    start_s = math.floor(parent.forked_at_s) + 1  # after the times in all of the test's rows and tokens
    runs = Runs(sim, requests, database, stand_ins, probes, start_s, on_new_run)
    sim.real_io.stop_following_calls()
    sim.real_io.stop_comparing_files()
    gc.freeze()  # a collection would copy all of the parent's memory
    gc.enable()
    judge = _judge_of(runs, requests, partial(_first_refusal, sim, parent))
    if (delivery := requests[0].delivery) is not None:
        return check_call(judge, runs, requests[0], delivery)
    if not requests[1].writes and not any(map(writes_of, runs.serial_runs[-1].statements(0))):
        return Checked([], [])  # the second request is refused even if it comes first
    found = findings_of(list(judge.verdicts()), requests, runs)
    about_sends = SendRules(runs, requests, found, is_strict=checks_all).findings()
    return Checked([*found.values(), *about_sends], judge.gaps)


def _judge_of(runs: Runs, requests: Sequence[Request], first_refusal: Callable[[], str]) -> RequestJudge:
    try:
        return RequestJudge(runs, requests)
    except ReplayDiffers as error:
        reason = ": ".join(filter(None, (str(error), first_refusal())))
    if requests[0].is_asgi:
        # A test can run a lifespan in ways that the recorder does not see, or replace what it has created.
        runs.runs_lifespan = not runs.runs_lifespan
        with suppress(ReplayDiffers):
            return RequestJudge(runs, requests)
    raise ReplayDiffers(reason)


def _first_refusal(sim: Simulation, parent: Parent) -> str:
    """Return the first thing that the application was not allowed to do, without the advice for simulated tests."""
    refusals = [call.reason.partition(":")[0] for call in refused_in(sim.cluster.world.kernel)]
    return refusals[0] if refusals else parent.refusal


def _check_isolation(sim: Simulation) -> None:
    if any(effect.is_external for effect in sim.real_io.found.values()):
        raise NotChecked("it uses a library that connects from C, where the simulator cannot intercept it")


class _Globals(ProcessGlobals):
    """Unlike under `explore`, no test looks at the application's globals, so the processes share none of them.

    They do share the data of fakeredis, as they would a real server's. Otherwise a lock in it would protect nothing.
    """

    def __init__(self) -> None:
        super().__init__(serves_web=True)
        kind = getattr(sys.modules.get("fakeredis"), "FakeServer", None)
        servers = list(instances_of(kind)) if isinstance(kind, type) else []
        self._fake_servers = [(part, part.read()) for part in self._share(servers)]

    def restore_fake_servers(self) -> None:
        for part, contents in self._fake_servers:
            part.write(contents)


class _SqliteFiles:
    """Leads every SQLite connection to the replay's database, or else to a copy of the file that it asks for."""

    def __init__(self, database: DatabaseCopy, folder: Path, drivers: Drivers) -> None:
        self._database = database if isinstance(database, SqliteCopy) else None
        self._folder = folder
        self._copies: set[Path] = set()
        self._in_memory = _named_databases_in_memory()
        self._real_connect = drivers.real_connect_sqlite
        drivers.connect_sqlite = self._connect
        simulated_sqlite.relocate = self._relocate

    def reset(self) -> None:
        while self._copies:
            copy = self._copies.pop()
            for suffix in ("", "-wal", "-shm", "-journal"):
                Path(f"{copy}{suffix}").unlink(missing_ok=True)

    def _relocate(self, database: Any, is_uri: bool) -> Any:
        name = name_of(database, is_uri)
        if self._database is not None and name == self._database.name:
            return self._database.path
        path = name if name in self._in_memory else simulated_sqlite.path_of(database, is_uri)
        if not path or Path(path).is_relative_to(self._folder):
            return database
        # A file name has at most 255 bytes, and SQLite appends suffixes to it.
        copy = self._folder / quote(path, safe="")[-200:]
        if copy not in self._copies:
            self._copies.add(copy)
            with sandbox.entered(None):
                self._fill(copy, path)
        return copy

    def _fill(self, copy: Path, original: str) -> None:
        if original in self._in_memory:
            copy.write_bytes(self._in_memory[original])
            return
        for suffix in ("", "-wal"):
            with suppress(FileNotFoundError):
                shutil.copyfile(f"{original}{suffix}", f"{copy}{suffix}")

    def _connect(self, database: Any, *args: Any, **options: Any) -> sqlite3.Connection:
        database = self._relocate(database, options.get("uri", False))
        connection: sqlite3.Connection = self._real_connect(database, *args, **options)
        connection.set_authorizer(deny_attach)
        return connection


def _named_databases_in_memory() -> dict[str, bytes]:
    """Return the contents of such databases as Django makes for its aliases, by their `name_of`."""
    contents = {}
    for connection in instances_of(RecordedConnection):
        name = name_of(connection.palm_database, connection.palm_options.get("uri", False))
        if name.startswith("memory:") and name != "memory:":
            with suppress(sqlite3.Error):  # it is closed or empty, or belongs to another thread
                contents[name] = sqlite3.Connection.serialize(connection)
    return contents
