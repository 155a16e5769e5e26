"""`WatchedJournal`, which tells another thread for how long the database has left a request unanswered."""

from __future__ import annotations

import time
from contextlib import contextmanager
from typing import Any, Callable, Iterator, Sequence

from palm.ports.journal import Journal, Row, Statement, Transaction

NOTICE_AFTER_S = 5.0
"""The silence after which tools say that the journal has not answered."""


class WatchedJournal:
    """A journal for one thread at a time. Any answer ends a silence, so a long series of quick requests is none."""

    def __init__(self, journal: Journal) -> None:
        self.inner = journal
        self._asked_at: float | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    @property
    def silent_s(self) -> float:
        """The age of the unanswered request, or 0 if there is none. Thread-safe."""
        asked_at = self._asked_at
        return 0.0 if asked_at is None else time.monotonic() - asked_at

    @contextmanager
    def transaction(self, *, read_only: bool = False) -> Iterator[Transaction]:
        with self.awaiting_answer(), self.inner.transaction(read_only=read_only) as tx:
            self._asked_at = None
            try:
                yield _WatchedTransaction(tx, self)
            finally:
                self._asked_at = time.monotonic()  # the commit or rollback

    def read(self, queries: Sequence[Statement]) -> list[list[Row]]:
        with self.awaiting_answer():
            return self.inner.read(queries)

    @contextmanager
    def awaiting_answer(self) -> Iterator[None]:
        self._asked_at = time.monotonic()
        try:
            yield
        finally:
            self._asked_at = None


class _WatchedTransaction:
    def __init__(self, tx: Transaction, journal: WatchedJournal) -> None:
        self._tx = tx
        self._journal = journal

    def __getattr__(self, name: str) -> Any:
        member: Callable[..., Any] = getattr(self._tx, name)
        return self._journal.awaiting_answer()(member) if callable(member) else member
