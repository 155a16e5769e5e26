"""Tells the user of a command why it is waiting, when the journal has not answered for a few seconds."""

from __future__ import annotations

import threading
import time
from contextlib import contextmanager
from typing import Iterator

from palm.cli.output import print_notice
from palm.errors import PalmError
from palm.journal.lock_holders import describe_blockers, find_blockers, is_lock_error
from palm.journal.pool import PooledJournal
from palm.journal.silence import NOTICE_AFTER_S, WatchedJournal
from palm.ports.journal import Journal

POLL_INTERVAL_S = 0.1


class JournalLocked(Exception):
    """A command has stopped waiting for a lock in the journal."""


@contextmanager
def reporting_silence(journal: Journal, subcommand: str, *, gives_up_on_lock: bool = False) -> Iterator[Journal]:
    """Yield a journal whose long waits are reported on stderr.

    With `gives_up_on_lock`, a wait for a lock ends the block with `JournalLocked` instead. That is only for reading.
    """
    watch = _Watch(WatchedJournal(journal), subcommand, gives_up_on_lock)
    threading.Thread(target=watch.run, name="palm-journal-wait", daemon=True).start()
    try:
        yield watch.journal
    except PalmError as error:
        if watch.lock or (gives_up_on_lock and is_lock_error(error)):
            raise JournalLocked(watch.lock or str(error)) from error
        raise
    finally:
        watch.has_ended.set()


class _Watch:
    def __init__(self, journal: WatchedJournal, subcommand: str, gives_up_on_lock: bool) -> None:
        self.journal = journal
        self.has_ended = threading.Event()
        self.lock = ""
        """The description of the lock for which the command has given up."""
        self._subcommand = subcommand
        self._gives_up_on_lock = gives_up_on_lock
        self._reported: set[frozenset[int]] = set()
        """The sets of blocking sessions that have been reported. The empty one stands for an unknown cause."""

    def run(self) -> None:
        look_at = 0.0
        while not self.has_ended.wait(POLL_INTERVAL_S):
            if self.lock:
                self._cancel()  # repeatedly, because the pool tries again on a new connection
            elif self.journal.silent_s >= NOTICE_AFTER_S and time.monotonic() >= look_at:
                self._explain()
                look_at = time.monotonic() + NOTICE_AFTER_S

    def _explain(self) -> None:
        text = f"the journal {self.journal.url} has not answered for {self.journal.silent_s:.0f} s"
        if not self._reported:  # at once, because a frozen database does not answer the search either
            self._reported.add(frozenset())
            print_notice(self._subcommand, text)
        blockers = find_blockers(self.journal.inner)
        holders = frozenset(blocker.pid for blocker in blockers if not blocker.is_waiting)
        if blockers and self._gives_up_on_lock:
            self.lock = f"{text}: {describe_blockers(blockers)}"
        elif holders not in self._reported:
            self._reported.add(holders)
            print_notice(self._subcommand, f"still waiting for the journal: {describe_blockers(blockers)}")

    def _cancel(self) -> None:
        """Cancel the statement, because its session would stay in the lock's queue even after this process exits."""
        journal = self.journal.inner
        assert isinstance(journal, PooledJournal), "only such a journal has blockers"
        for session in journal.postgres_sessions():
            session.cancel()
