"""Counts the events that wait in a timed stage's agenda, so that showing a job does not have to read millions of rows.

The count is committed with the rows. It is valid only if it names the job's current fencing token, because a stored job
may last have been run by release 0.7.0, which changed the agenda without counting. Otherwise the rows are counted.
"""

from __future__ import annotations

from functools import partial
from math import inf

from palm.named_jobs.job_records import JobRecords
from palm.named_jobs.records import pack, unpack
from palm.named_jobs.stored_records import RecordKind, WaitingRecord
from palm.named_jobs.streams.tables import StateTable, Write
from palm.ports.journal import Transaction, journal_timeout
from palm.wire.streams import NO_TIMER


class WaitingCount:
    """The count that the owner of a job keeps for the timed stage at `index`."""

    def __init__(self, job: int, index: int, tx: Transaction) -> None:
        self._table = JobRecords(job, RecordKind.WAITING_EVENTS)
        self._index = index
        [(self._owner,)] = tx.execute("SELECT owner FROM palm_jobs WHERE id = ?", [job])
        with journal_timeout(inf):  # a job must be able to start with an agenda of any size
            self._events = load_waiting(tx, job, index, self._owner)

    def add(self, change: int) -> Write:
        """Change the count, and return the write that must be committed together with the agenda's rows."""
        self._events += change
        return partial(self._table.save, rows=[(self._index, b"", pack(WaitingRecord(self._owner, self._events)))])


def load_waiting(tx: Transaction, job: int, index: int, owner: str) -> int:
    """Return the count of the timed stage at `index`. `owner` is the job's current fencing token."""
    if stored := JobRecords(job, RecordKind.WAITING_EVENTS).get(tx, (index, b"")):
        record = WaitingRecord(*unpack(stored))
        if record.token == owner:
            return record.events
    return StateTable(job, RecordKind.AGENDA - index).count_filled(tx, before=NO_TIMER)


def keep_waiting_counts(tx: Transaction, job: int, previous_owner: str, owner: str) -> None:
    """Make the counts that were valid for the previous owner valid for the new one. `tx` must be its claim."""
    table = JobRecords(job, RecordKind.WAITING_EVENTS)
    for index, key, stored in table.all(tx):
        record = WaitingRecord(*unpack(stored))
        if record.token == previous_owner:
            table.put(tx, pack(record._replace(token=owner)), (index, key))
