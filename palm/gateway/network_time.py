"""Estimates how much of the time spent on a journal was spent on the network, which is no load on the database."""

from __future__ import annotations

import time
from contextlib import contextmanager
from statistics import fmean
from typing import Any, Iterator, Sequence

from palm.ports.journal import Journal, Row, Statement, Transaction


class MeteredJournal:
    """A journal, for one thread at a time, that counts its round trips.

    It takes their duration from the commits of read-only transactions, for which the database has nothing to do.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self.round_trips = 0
        self._commit_durations_s: list[float] = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self._journal, name)

    def reset(self) -> None:
        self.round_trips = 0
        self._commit_durations_s.clear()

    @property
    def network_s(self) -> float:
        """The time on the network since the last `reset`."""
        return self.round_trips * fmean(self._commit_durations_s or [0])

    @contextmanager
    def transaction(self, *, read_only: bool = False) -> Iterator[Transaction]:
        self.round_trips += 2 if read_only else 1  # a writer's BEGIN is sent with its first statement
        with self._journal.transaction(read_only=read_only) as tx:
            yield _MeteredTransaction(tx, self)
            committing_at = time.monotonic()
        if read_only:
            self._commit_durations_s.append(time.monotonic() - committing_at)

    def read(self, queries: Sequence[Statement]) -> list[list[Row]]:
        self.round_trips += 1
        return self._journal.read(queries)


class _MeteredTransaction:
    def __init__(self, tx: Transaction, journal: MeteredJournal) -> None:
        self._tx = tx
        self._journal = journal

    def __getattr__(self, name: str) -> Any:
        return getattr(self._tx, name)

    def execute(self, sql: str, parameters: Sequence[Any] = ()) -> list[Row]:
        self._journal.round_trips += 1
        return self._tx.execute(sql, parameters)

    def execute_batch(self, statements: Sequence[Statement]) -> list[list[Row]]:
        self._journal.round_trips += bool(statements)
        return self._tx.execute_batch(statements)
