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

EXPECTED_LOCK_S = 0.5
"""The silence after which a command looks for a lock, if one has already blocked its previous read."""


class JournalLocked(Exception):
    """A command has stopped waiting for a lock in the journal."""


@contextmanager
def reporting_silence(
    journal: Journal, subcommand: str, *, gives_up_on_lock: bool = False, expects_lock: bool = False
) -> Iterator[Journal]:
    """Yield a journal whose long waits are reported on stderr.

    With `gives_up_on_lock`, a wait for a lock ends the block with `JournalLocked` instead. That is only for reading.
    """
    watch = _Watch(WatchedJournal(journal), subcommand, gives_up_on_lock)
    look_after_s = EXPECTED_LOCK_S if expects_lock else NOTICE_AFTER_S
    threading.Thread(target=watch.run, args=(look_after_s,), name="palm-journal-wait", daemon=True).start()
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
        self._has_reported_silence = False
        self._reported: set[frozenset[int]] = set()
        """The sets of blocking sessions that have been reported."""

    def run(self, look_after_s: float) -> None:
        look_at = 0.0
        while not self.has_ended.wait(POLL_INTERVAL_S):
            if self.lock:
                self._cancel()  # repeatedly, because the pool tries again on a new connection
            elif self.journal.silent_s >= look_after_s and time.monotonic() >= look_at:
                self._explain()
                look_at = time.monotonic() + NOTICE_AFTER_S

    def _explain(self) -> None:
        silent_s = self.journal.silent_s
        text = f"the journal {self.journal.url} has not answered for {silent_s:.0f} s"
        # This comes before the search, which a frozen database does not answer either.
        if silent_s >= NOTICE_AFTER_S and not self._has_reported_silence:
            self._has_reported_silence = True
            print_notice(self._subcommand, text)
        blockers = find_blockers(self.journal.inner)
        holders = frozenset(blocker.pid for blocker in blockers if not blocker.is_waiting)
        if blockers and self._gives_up_on_lock:
            self.lock = f"{text}: {describe_blockers(blockers)}"
        elif blockers and holders not in self._reported:
            self._reported.add(holders)
            print_notice(self._subcommand, f"still waiting for the journal: {describe_blockers(blockers)}")

    def _cancel(self) -> None:
        """Cancel the statement, because its session would stay in the lock's queue even after this process exits."""
        journal = self.journal.inner
        assert isinstance(journal, PooledJournal), "only such a journal has blockers"
        for session in journal.postgres_sessions():
            session.cancel()
