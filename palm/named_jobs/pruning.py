"""Deletes the successful outcomes of a named job that are older than its `keep`.

Messages are stored in chunks, so a chunk with failures is replaced by smaller chunks that have only those.
"""

from __future__ import annotations

import time
from itertools import groupby, takewhile
from typing import Iterable

from palm.named_jobs.jobs import JobInfo
from palm.named_jobs.records import NumberedIds, load_results, pack, pack_payloads, unpack
from palm.named_jobs.source_records import select_records
from palm.named_jobs.stored_inputs import load_chunk
from palm.ports.journal import Row, Transaction

NEVER = 1e18
"""The time of a row that has only failures, which keeps it out of every later search for old rows."""

MAX_REWRITES = 1000
MAX_REWRITE_S = 1.0
"""How many rows of each kind one call rewrites, and for how long, because the job cannot commit meanwhile."""

_FAILURES = (
    "SELECT 1 FROM palm_failures "
    "WHERE job = palm_inputs.job AND sequence >= palm_inputs.start AND sequence < palm_inputs.stop"
)


def prune(job: JobInfo, acked: int, before: float, tx: Transaction) -> None:
    """Delete inputs and results that are older than `before`, unless they have failed or a sink may reject them."""
    # The lock keeps a retry from being queued, and so from being sent, while its chunk is replaced.
    tx.defer("UPDATE palm_jobs SET retries = retries WHERE id = ?", [job.id])
    [(lowest,)] = tx.execute("SELECT min(lowest) FROM palm_outbox WHERE job = ?", [job.id])
    old_inputs = "FROM palm_inputs WHERE job = ? AND read_at < ? AND stop <= ?"
    limits = [job.id, before, acked if lowest is None else min(acked, lowest)]
    tx.defer(f"DELETE {old_inputs} AND NOT EXISTS ({_FAILURES})", limits)
    query = f"SELECT start {old_inputs} AND NOT EXISTS ({_FAILURES} AND state = 'queued') LIMIT {MAX_REWRITES}"
    for (start,) in _while_time_remains(tx.execute(query, limits)):
        _keep_only_failures(tx, job, start)

    old_results, limits = "FROM palm_emitted WHERE job = ? AND emitted_at < ?", [job.id, before]
    tx.defer(f"DELETE {old_results} AND failures = 0", limits)
    for (number,) in _while_time_remains(tx.execute(f"SELECT number {old_results} LIMIT {MAX_REWRITES}", limits)):
        [(data,)] = tx.execute("SELECT data FROM palm_emitted WHERE job = ? AND number = ?", [job.id, number])
        errors = pack([(id, value, is_error) for id, value, is_error in unpack(data) if is_error])
        update = "UPDATE palm_emitted SET data = ?, emitted_at = ? WHERE job = ? AND number = ?"
        tx.defer(update, [errors, NEVER, job.id, number])
    tx.defer("DELETE FROM palm_closed_windows WHERE job = ? AND closed_at < ?", limits)


def allow_pruning(tx: Transaction, job: int, starts: Iterable[int]) -> None:
    """Let chunks that had only failures grow old again, because some of their messages have been retried."""
    rows = [(time.time(), job, start, NEVER) for start in starts]
    tx.executemany("UPDATE palm_inputs SET read_at = ? WHERE job = ? AND start = ? AND read_at = ?", rows)


def _while_time_remains(rows: Iterable[Row]) -> Iterable[Row]:
    stop_at = time.monotonic() + MAX_REWRITE_S
    return takewhile(lambda _: time.monotonic() < stop_at, rows)


def _keep_only_failures(tx: Transaction, job: JobInfo, start: int) -> None:
    """Replace a chunk with one for each run of consecutive failed messages.

    The writes are deferred, because a round trip for each failure would let a busy stream outrun its pruning.
    """
    chunk, results = load_chunk(tx, job.id, job.prefix, start), load_results(tx, job.id, start)
    query = "SELECT sequence FROM palm_failures WHERE job = ? AND sequence >= ? AND sequence < ?"
    failed = {sequence for (sequence,) in tx.execute(query, [job.id, start, chunk.sequences.stop])}
    tx.defer("DELETE FROM palm_inputs WHERE job = ? AND start = ?", [job.id, start])
    for run in [list(run) for has_failed, run in groupby(chunk.sequences, failed.__contains__) if has_failed]:
        key, part = [job.id, run[0]], slice(run[0] - start, run[-1] + 1 - start)
        ids = None if isinstance(chunk.ids, NumberedIds) else pack(chunk.ids[part])
        data = pack_payloads(chunk.type_codes[part], chunk.payloads[part])
        tx.defer("INSERT INTO palm_inputs VALUES (?, ?, ?, ?, ?, ?)", [*key, run[-1] + 1, NEVER, ids, data])
        if records := select_records(chunk.records, run):
            tx.defer("INSERT INTO palm_input_records VALUES (?, ?, ?)", [*key, pack(records)])
        if rejected := [sequence for sequence in run if sequence in results]:  # a retry must know who has the results
            data = pack((rejected, [results[sequence] for sequence in rejected]))
            tx.defer("INSERT INTO palm_results VALUES (?, ?, 0, ?)", [*key, data])
