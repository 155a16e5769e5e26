"""Counts the events that wait in a timed stage's agenda, so that showing a job does not have to read millions of rows.

The count is committed with the rows. It names the job's fencing token, because release 0.7.0 changes the agenda without
updating the count. For the same reason, each run starts by counting the rows.
"""

from __future__ import annotations

from functools import partial
from math import inf
from typing import NamedTuple

from palm.named_jobs.job_records import JobRecords
from palm.named_jobs.records import pack, unpack
from palm.named_jobs.stored_records import RecordKind, WaitingRecord
from palm.named_jobs.streams.tables import StateTable, Write
from palm.ports.journal import Transaction, journal_timeout
from palm.wire.streams import NO_TIMER

MAX_SCANNED_ROWS = 100_000
"""How many rows of an agenda a reader looks at if there is no valid count. That takes some tens of milliseconds."""


class Waiting(NamedTuple):
    """The number of waiting events, which is only a lower bound unless `is_exact`."""

    events: int
    is_exact: bool = True


class WaitingCount:
    """The count that the owner of a job keeps for the timed stage at `index`."""

    def __init__(self, job: int, index: int, tx: Transaction) -> None:
        self._table = JobRecords(job, RecordKind.WAITING_EVENTS)
        self._index = index
        [(self._owner,)] = tx.execute("SELECT owner FROM palm_jobs WHERE id = ?", [job])
        with journal_timeout(inf):  # a job must be able to start with an agenda of any size
            self._events = StateTable(job, RecordKind.AGENDA - index).count_filled(tx, before=NO_TIMER)

    def add(self, change: int) -> Write:
        """Change the count, and return the write that must be committed together with the agenda's rows."""
        self._events += change
        return partial(self._table.save, rows=[(self._index, b"", pack(WaitingRecord(self._owner, self._events)))])


def load_waiting(tx: Transaction, job: int, index: int, owner: str) -> Waiting:
    """Read the count of the timed stage at `index`. `owner` is the job's current fencing token."""
    if stored := JobRecords(job, RecordKind.WAITING_EVENTS).get(tx, (index, b"")):
        record = WaitingRecord(*unpack(stored))
        if record.token == owner:
            return Waiting(record.events)
    rows, events = StateTable(job, RecordKind.AGENDA - index).sample_filled(tx, before=NO_TIMER, limit=MAX_SCANNED_ROWS)
    return Waiting(events, rows < MAX_SCANNED_ROWS)
