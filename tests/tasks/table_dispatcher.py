"""A stand-in for a dispatcher, which runs the real one's SQL but no functions, threads or timers, with a clock and a
database to run it on.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from palm.journal.sqlite import SqliteConnection
from palm.ports.journal import Journal
from palm.tasks import blocking, notices
from palm.tasks.dispatch import timers
from palm.tasks.dispatch.claims import Claims
from palm.tasks.dispatch.outcomes import Outcome
from palm.tasks.dispatch.ready_lanes import ReadyLanes
from palm.tasks.dispatch.settler import Settler
from palm.tasks.roster import Roster
from palm.tasks.transaction import TaskTransaction, task_transaction


class Clock:
    now = 0.0


@pytest.fixture
def own_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the code of tasks read `Clock`."""
    clock = SimpleNamespace(time=lambda: Clock.now, monotonic=lambda: Clock.now)
    reporting = "counts", "explanations", "workers"
    writing = "insertion", "dispatch.progress", "requests", "roster", "schedules", "table", "transaction"
    for module in *writing, *reporting:
        monkeypatch.setattr(f"palm.tasks.{module}.time", clock)


class MemoryDatabase:
    dialect, url = "sqlite", "sqlite://"

    def connect(self) -> SqliteConnection:
        self.raw = sqlite3.connect(":memory:", isolation_level=None, cached_statements=1_000)
        self.raw.execute("PRAGMA foreign_keys = ON")
        return SqliteConnection(self.raw, self.url, print)


def start_afresh(journal: Journal) -> None:
    """Reset the clock, and empty the journal, which is much faster than creating one."""
    Clock.now = 1_800_000_000.0
    with journal.transaction() as tx:
        tx.execute("UPDATE palm_tasks SET is_watched = 0")
        for table in "tasks", "task_pauses", "task_rates", "schedules", "dispatchers":
            tx.execute(f"DELETE FROM palm_{table}")


class TableDispatcher:
    """A dispatcher that searches the table only in `sweep`, so it misses work whose notice is missing or wrong."""

    def __init__(self, journal: Journal, namespace: str, server: str, id: str) -> None:
        self.journal, self.namespace, self.server, self.id = journal, namespace, server, id
        self.claims, self.roster = Claims(namespace, server, id), Roster(server, id, "machine")
        self.lanes = ReadyLanes(self.claims)
        self.notices = [""]
        self.timer = timers.DueTimer(server, self.lanes)
        self.beat()

    @contextmanager
    def transaction(self) -> Iterator[TaskTransaction]:
        with task_transaction(self.journal, self.namespace) as tx:
            yield tx
        self.notices += [text for server, text in tx.notices if server == self.server]

    def beat(self) -> None:
        with self.transaction() as tx:
            tx.run(self.roster.beat(tx, [], {}, [], {}))

    def settle(self, numbers: Collection[int]) -> None:
        blocking.settle(self.transaction, numbers, with_keys=numbers)

    def on_stored(self, outcomes: list[Outcome], to_settle: list[int]) -> None:
        settler = Settler(self.server, self.transaction)
        settler.on_stored(outcomes)
        settler.work(to_settle)

    def queue_snoozed(self) -> None:
        with self.transaction() as tx:
            self.timer.queue_snoozed(tx)

    def sweep(self) -> None:
        self.notices += ["", f"{notices.CHECK} 0"]

    @property
    def has_work(self) -> bool:
        return bool(self.notices) or self.timer.due_at <= Clock.now

    def work(self) -> None:
        """Act on the notices and on the tasks that are due."""
        must_scan, check_from = False, []
        texts, self.notices = self.notices, []
        for text in texts:
            match text.split():
                case [notices.READY, first, tag]:
                    must_scan |= not self.lanes.on_ready(int(first), tag)
                case [notices.DUE, at]:
                    self.timer.on_delayed(float(at))
                case [notices.CHECK, first]:
                    check_from.append(int(first))
                case []:
                    must_scan = True
        with self.transaction() as tx:
            if must_scan:
                tx.run(self.lanes.scan(tx))
                tx.run(self.timer.scan(tx))
            self.timer.fire(tx)
            unchecked = tx.run(blocking.unchecked(tx, min(check_from))) if check_from else []
        self.settle(unchecked)
