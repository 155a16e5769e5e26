"""Keeps the rejected results that a named job cannot compute again, so that an operator can have them written later.

These are the results of windows and reductions, which have no sequence number, and those of messages that have changed
a stream's state. The column `sink` is the index of the sink that rejected the result. It is NULL if a sink in the
journal's database did, and then no sink has the result.
"""

from __future__ import annotations

import time
from typing import Sequence

import msgspec

from palm.errors import PalmError, ResultRejected
from palm.named_jobs.queries import Queries
from palm.named_jobs.ranks import Ranks, load_ranks, save_ranks
from palm.named_jobs.records import pack, pack_error, results_of, unpack, unpack_error
from palm.ports.journal import Transaction


class MessageResults(msgspec.Struct, array_like=True, omit_defaults=True, gc=False):
    """A message's results, as the outbox stores them. `sequence` is None for the result of a window or reduction."""

    sequence: int | None
    id: str
    results: bytes | tuple[bytes, ...]
    ranks: Ranks | None = None
    """None unless the job is a stream, and if the ranks are unknown."""
    block_row: tuple[int, int] | None = None
    """Set if this stands for the `ResultBlock` that begins at `sequence`. It is the `start` and `number` of the block's
    row in `palm_results`. `id` is then the prefix of the messages' ids, and `results` is empty.
    """

    def all_ranks(self) -> tuple[int, ...]:
        return (self.ranks,) if isinstance(self.ranks, int) else self.ranks or ()


Rejection = tuple[MessageResults, ResultRejected]


def save_rejections(
    tx: Transaction, job: int, sink: int | None, rejections: Sequence[Rejection], is_stateful: bool
) -> dict[int, ResultRejected]:
    """Keep the results that need it. Returns the errors of the messages, by sequence number."""
    rows = [
        (job, message.sequence, message.id.encode(), sink, pack(message.results), pack_error(error))
        for message, error in rejections
        if message.sequence is None or is_stateful
    ]
    if rows:
        columns = "job, sequence, id, sink, results, error"
        tx.executemany(f"INSERT INTO palm_rejected_results ({columns}) VALUES (?, ?, ?, ?, ?, ?)", rows)
        ranked = [message for message, _ in rejections if message.all_ranks()]
        save_ranks(tx, job, {(message.sequence, message.id): message.all_ranks() for message in ranked})
    return {message.sequence: error for message, error in rejections if message.sequence is not None}


# -- the results of windows and reductions ----------------------------------------------------------------------------

FAILED_RESULTS_NUMBER = 1 << 62
"""The row of `palm_emitted` that has the errors of a reduction's failed keys. No commit has this number."""


def save_failed_results(tx: Transaction, job: int, errors: Sequence[tuple[str, PalmError]]) -> None:
    """Store the id and error of each failed key of a reduction, instead of those of an earlier run."""
    tx.execute("DELETE FROM palm_emitted WHERE job = ? AND number = ?", [job, FAILED_RESULTS_NUMBER])
    if errors:
        save_emitted(tx, job, FAILED_RESULTS_NUMBER, errors)


def load_failed_keys(job: int, tx: Transaction) -> list[tuple[str, PalmError]]:
    """Return the id and error of each key of a reduction that has failed."""
    rows = tx.execute("SELECT data FROM palm_emitted WHERE job = ? AND number = ?", [job, FAILED_RESULTS_NUMBER])
    failed_keys = []
    for (data,) in rows:
        failed_keys += [(id, unpack_error(error)) for id, error, _ in unpack(data)]
    return failed_keys


def save_emitted(tx: Transaction, job: int, number: int, emitted: Sequence[tuple[str, bytes | PalmError]]) -> None:
    """Store results and errors that belong to no message in one row, as triples of an id, a value and `is_error`."""
    entries = []
    failures = 0
    for id, ending in emitted:
        if isinstance(ending, PalmError):
            entries.append((id, pack_error(ending), True))
            failures += 1
        else:
            entries.append((id, ending, False))
    tx.defer("INSERT INTO palm_emitted VALUES (?, ?, ?, ?, ?)", [job, number, time.time(), failures, pack(entries)])


def load_rejected_results(tx: Transaction, job: int) -> list[tuple[str, bytes, PalmError | None]]:
    """Return the id, value and error of each result. The error is None if the result is queued for a retry."""
    query = "SELECT id, results, error, is_queued FROM palm_rejected_results WHERE job = ? AND sequence IS NULL"
    return [
        (id.decode(), unpack(result), None if is_queued else unpack_error(error))
        for id, result, error, is_queued in tx.execute(f"{query} ORDER BY number", [job])
    ]


def queue_rejected_results(tx: Transaction, job: int) -> int:
    update = "UPDATE palm_rejected_results SET is_queued = 1 WHERE job = ? AND sequence IS NULL AND is_queued = 0"
    return len(tx.execute(f"{update} RETURNING 1", [job]))


def take_queued_results(tx: Transaction, job: int) -> list[tuple[int | None, MessageResults]]:
    """Delete the results that are queued for a retry, and return each with its sink, oldest first."""
    delete = "DELETE FROM palm_rejected_results WHERE job = ? AND sequence IS NULL AND is_queued = 1"
    rows = sorted(tx.execute(f"{delete} RETURNING number, sink, id, results", [job]))
    ranks = load_ranks(tx, job, [(None, id.decode()) for _, _, id, _ in rows])
    return [
        (sink, MessageResults(None, id.decode(), unpack(result), ranks[None, id.decode()][0]))
        for _, sink, id, result in rows
    ]


# -- the results of a stream's messages -------------------------------------------------------------------------------


def load_rejected_messages(job: int, sequences: Sequence[int], tx: Queries) -> dict[int, Sequence[bytes]]:
    query = "SELECT sequence, results FROM palm_rejected_results WHERE job = ? AND sequence >= ? AND sequence <= ?"
    stored = dict[int, bytes](tx.execute(query, [job, min(sequences), max(sequences)]))
    return {sequence: results_of(unpack(stored[sequence])) for sequence in sequences if sequence in stored}


def forget_rejected_messages(job: int, sequences: Sequence[int], tx: Transaction) -> None:
    rows = [(job, sequence) for sequence in sequences]
    tx.executemany("DELETE FROM palm_rejected_results WHERE job = ? AND sequence = ?", rows)
