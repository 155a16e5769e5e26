"""Runs PALM's production journal on a database that the test provides: `sim.postgres()`, or Django's SQLite file."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, cast

from palm.journal.pool import PooledJournal
from palm.journal.urls import database_at
from palm.ports.journal import Row, Statement, Transaction
from palm.sim.journal import SimJournal
from palm.sim.user_code.effects import OWN_WORK, current_process
from palm.sim.user_code.origin import current_origin

_WRITTEN_TABLE = re.compile(r"(?:INTO|UPDATE|DELETE FROM) (palm_\w+)")
_HEARTBEAT = "UPDATE palm_dispatchers SET seen_at = ?"


class DatabaseJournal(PooledJournal):
    """The production journal, which the faults `journal.down` and `journal.full` also affect.

    As with the default journal, the only effect of a transaction that PALM starts by itself is its commit, and only if
    it has changed something and is not a heartbeat. Polling would otherwise bury the user's own statements.
    """

    def __init__(
        self,
        url: str,
        simulated: SimJournal,
        listen: Callable[[str], None] = lambda channel: None,
        migrates: bool = True,
    ) -> None:
        """`listen` makes the database's notifications on a channel reach `simulated`."""
        super().__init__(database_at(url), migrates=migrates)
        self._fork_guard = nullcontext  # a killed process would never leave it
        self._simulated = simulated
        self._listen = listen

    @contextmanager
    def transaction(self, *, read_only: bool = False) -> Iterator[Transaction]:
        is_simulated = current_process() is not None
        is_palms = is_simulated and current_origin().source is None
        outer_work = OWN_WORK.get()
        OWN_WORK.set("" if is_palms else None)
        try:
            with super().transaction(read_only=read_only) as tx:
                watched = _WatchedTransaction(tx, self.dialect) if is_palms and not read_only else None
                yield tx if watched is None else cast(Transaction, watched)
                if is_simulated:
                    self._simulated.check_commit(writes=not read_only)
                if watched is not None and watched.has_changes():
                    OWN_WORK.set(f"COMMIT to the journal: {', '.join(sorted(watched.tables))}")
        finally:
            OWN_WORK.set(outer_work)

    def read(self, queries: Sequence[Statement]) -> list[list[Row]]:
        with self.transaction(read_only=True) as tx:
            return tx.execute_batch(queries)

    def subscribe(self, channel: str, callback: Callable[[str], None], *others: str) -> Callable[[], object]:
        for name in channel, *others:
            self._listen(name)
        return self._simulated.subscribe(channel, callback, *others)


class _WatchedTransaction:
    """Forwards every method of a transaction, and finds out whether it changes more than a heartbeat."""

    def __init__(self, tx: Any, dialect: str) -> None:
        self._tx = tx
        self._is_postgres = dialect == "postgresql"
        self._changes_before = tx.changes if dialect == "sqlite" else None
        self.tables: set[str] = set()

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._tx, name)

        def run(text: str, *others: Any) -> Any:
            self.tables.update(_WRITTEN_TABLE.findall(text))
            return method(text, *others)

        return run if name in ("execute", "executemany", "defer") else method

    def execute_batch(self, statements: Sequence[Statement]) -> list[list[Row]]:
        for text, _ in statements:
            self.tables.update(_WRITTEN_TABLE.findall(text))
        # Every run has new connections, which would plan these large queries again and again. No result of a heartbeat
        # depends on the plan.
        if self._is_postgres and any(text.startswith(_HEARTBEAT) for text, _ in statements):
            return list(self._tx.execute_recurring(statements))
        return list(self._tx.execute_batch(statements))

    def commit_batch(self, statements: Sequence[Statement]) -> list[list[Row]]:
        return self.execute_batch(statements)  # the commit comes after the check for faults

    def has_changes(self) -> bool:
        if "palm_dispatchers" in self.tables:
            return False
        if self._changes_before is not None:
            return bool(self._tx.changes > self._changes_before)
        return self._tx.execute("SELECT txid_current_if_assigned()")[0][0] is not None
