"""`NamedJobs` lists, reads, retries and deletes the named jobs in a journal, without connecting to the cluster."""

from __future__ import annotations

import json
import math
import operator
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any, Callable, Collection, Iterator, Literal, Sequence

from palm.core.ledger import Ledger
from palm.core.pickling import accept_older_pickles
from palm.core.route import RouteText, parse_route
from palm.errors import BadRequest, NoSuchJob, did_you_mean
from palm.messaging.jobs.message_outcomes import Outcome, decode_outcome
from palm.messaging.payloads import ResultDecoder
from palm.named_jobs.azure_containers import without_container
from palm.named_jobs.incremental_runs import LastRun, load_last_run
from palm.named_jobs.job_records import JobRecords, join_sql, value_sql
from palm.named_jobs.records import Chunk, Results, id_prefix, load_results, results_of, unpack, unpack_error
from palm.named_jobs.rejections import FAILED_RESULTS_NUMBER, load_rejected_results, queue_rejected_results
from palm.named_jobs.result_pages import plan_pages
from palm.named_jobs.source_records import records_of
from palm.named_jobs.status import JobStatus, load_statuses
from palm.named_jobs.stored_inputs import load_chunk
from palm.named_jobs.stored_records import NO_TOTAL_PUBLISHED, DirectRecord, RecordKind
from palm.named_jobs.streams.reading import StreamState, read_failures
from palm.named_jobs.streams.tables import RETRIABLE_STEPS
from palm.payloads.declared import StringForm
from palm.ports.journal import Journal, Row, Transaction, journal_timeout, timed_transaction
from palm.wire.source_record import NO_RECORD, Record

HEARTBEAT_INTERVAL_S = 5.0
"""The longest interval between the commits of a running job. Each commit serves as the job's heartbeat. During a
commit, the job also checks whether a user has requested a retry, and whether another process has taken the job over.
"""

OLD_OUTPUT_STAYS = (
    "The old output stays, so a new job would repeat its rows: remove it first, or for a folder of files, pass "
    "replace=True"
)
"""The end of each error that advises starting over."""

_FAILURES = "SELECT sequence, state, error FROM palm_failures WHERE job = ? AND sequence >= ? AND sequence < ?"
_RESULT_SIZES = "SELECT number, length(data) FROM palm_results WHERE job = ? AND start = ?"

DIRECT_PREFIX = "direct "
"""Precedes the description of a direct job's source."""

CONTINUED_SUFFIX = " (continued by another job)"
"""Follows the description of the source of a job that reads no more files."""

_BLOCKS_MARK = " (needs a later PALM than 0.16.0 for its blocks)"
"""Follows the stored description of the source once a job has stored a block, which release 0.16.0 cannot read. That
release then takes the source for a changed one, and refuses to continue the job. Its error quotes the mark,
and advises deleting the job, so the mark names the better remedy. `JobInfo` leaves it out.
"""

_FAILED_KEYS = (
    f"coalesce((SELECT failures FROM palm_emitted WHERE job = palm_jobs.id AND number = {FAILED_RESULTS_NUMBER}), 0)"
)
_COLUMNS = (
    "name, state, route, source, sinks, error, created_at, updated_at, id, token, form, "
    f"{value_sql(RecordKind.MERGE_PROGRESS)}, {value_sql(RecordKind.DIRECT, DirectRecord.SHARE)}, "
    f"{value_sql(RecordKind.DESCRIPTIONS)}, "
    "(SELECT count(DISTINCT rejected.id) FROM palm_rejected_results AS rejected "
    f"WHERE job = palm_jobs.id AND sequence IS NULL AND is_queued = 0) + {_FAILED_KEYS} + "
    f"(SELECT count(*) FROM palm_stream_failures WHERE job = palm_jobs.id AND is_queued = 0 AND {RETRIABLE_STEPS}), "
    "sent, delivered, failed, expired, dead_lettered"
)


@accept_older_pickles
@dataclass(frozen=True, slots=True)
class JobInfo:
    """The state of a named job, as of its last commit.

    Attributes:
        name: The job's name.
        state: `"running"`, `"finished"` or `"stopped"`. If the process that runs a job is killed, the job's state
            becomes `"stopped"` after 15 s.
        route: The job's route.
        source: A description of the source.
        sinks: A description of each sink.
        error: The error that stopped the last run, or `""`.
        created_at: The Unix time of the first run.
        updated_at: The Unix time of the last commit.
        id: Internal: the job's key in the journal's tables.
        token: Internal: random characters that distinguish the job from earlier jobs with the same name.
        form: Internal: whether string results are encoded as plain text or as JSON.
        ledger: The message counts over all runs. Messages that were read but have no outcome count as in flight.
        merging: How far a running job is with merging its output files, as in `"merging /out/a.csv: 40%"`, or `""`.
        failed_results: The number of a reduction's keys that have failed, and of the results of reductions and windows
            that a sink has rejected, and of the failures at a `TimedServer` or after it. The ledger does not count
            them, because they belong to no single message.
        share_done: For a direct job, the share of its input that is done, from 0 to 1. None for any other job.
    """

    name: str
    state: Literal["running", "stopped", "finished"]
    route: RouteText
    source: str
    sinks: list[str]
    error: str
    created_at: float
    updated_at: float
    id: int
    token: str
    form: StringForm
    ledger: Ledger
    merging: str = ""
    failed_results: int = 0
    share_done: float | None = None

    @property
    def prefix(self) -> str:
        """The prefix of generated message ids. The job generates ids if its source does not supply them."""
        return id_prefix(self.name, self.token)


class NamedJobs:
    """Lists, inspects, retries and deletes the named jobs of one namespace. Get it from `Client.named_jobs`.

    The methods block, and raise `JournalError` if the journal cannot be used. They can be called from any process, even
    while a job is running.
    """

    def __init__(
        self,
        journal: Journal,
        namespace: str = "palm",
        shield: Callable[..., Any] = operator.call,
        timeout: float | None = None,
    ) -> None:
        self._journal, self._timeout_s = journal, timeout
        self._transaction = partial(timed_transaction, journal, timeout)
        self._shield = shield  # a signal handler that used the journal during a write would deadlock with SQLite
        self._namespace = namespace

    def list(self) -> Sequence[JobInfo]:
        """List the jobs.

        Returns:
            One record per job, ordered by name.
        """
        with self._transaction(read_only=True) as tx:
            rows = tx.execute(f"SELECT {_COLUMNS} FROM palm_jobs WHERE namespace = ?", [self._namespace])
        return [_info_of(row, self._journal.now()) for row in sorted(rows)]

    def info(self, name: str) -> JobInfo:
        """Get a job's state and message counts.

        Args:
            name: The job's name.

        Returns:
            The job's record.

        Raises:
            NoSuchJob: There is no job with this name.
        """
        with self._transaction(read_only=True) as tx:
            return self._get(tx, name)

    def outcomes(self, name: str, *, returns: Any = None) -> Iterator[Outcome]:
        """Read the outcomes of the messages that have ended, in source order and in constant memory.

        Args:
            name: The job's name.
            returns: The type to decode results as. By default they are bytes.

        Returns:
            An iterator of outcomes. The results of reductions and windows come last, with `sequence` None.

        Raises:
            NoSuchJob: There is no job with this name.
        """
        return chain.from_iterable(self.pages(self.info(name), returns))

    def failures(self, name: str) -> Iterator[Outcome]:
        """Read only the outcomes that have an error. This is much faster than filtering `outcomes`.

        Args:
            name: The job's name.

        Returns:
            An iterator of outcomes, in source order.

        Raises:
            NoSuchJob: There is no job with this name.
        """
        return chain.from_iterable(self.pages(self.info(name), None, only_failures=True))

    def stream(self, name: str) -> StreamState:
        """Get access to the keyed state and the late events of a job.

        Args:
            name: The job's name.

        Returns:
            A reader, which always sees the job's last commit.

        Raises:
            NoSuchJob: There is no job with this name.
        """
        return self.stream_of(self.info(name))

    def retry(self, name: str, *, late: bool = False) -> int:
        """Queue a job's failed messages to be sent again, with the same ids.

        A running job sends them within a few seconds, and before `Client.run` returns. Otherwise the next run sends
        them. Messages that failed because their source record was unreadable are not retried. Results of windows and
        reductions that a sink has rejected are written to that sink again.

        Args:
            name: The job's name.
            late: Also add late events to their windows. Each such window gives a second, corrected result.

        Returns:
            The number of messages and results that were queued.

        Raises:
            NoSuchJob: There is no job with this name.

        See docs/named-jobs.md#retrying-a-reduction for the exact rules.
        """
        return int(self._shield(lambda: self._retry(name, late)))

    def _retry(self, name: str, late: bool) -> int:
        with self._locked(name) as (tx, job):
            retriable = "job = ? AND state = 'failed'"
            counts = Counter[str](
                dict(tx.execute(f"SELECT ledger, count(*) FROM palm_failures WHERE {retriable} GROUP BY 1", [job.id]))
            )
            reduces_sql = value_sql(RecordKind.DIRECT, DirectRecord.REDUCES)
            columns = f"{_FAILED_KEYS}, {reduces_sql}, {value_sql(RecordKind.DIRECT, DirectRecord.MERGING)}"
            [(failed_keys, reduces, merging)] = tx.execute(f"SELECT {columns} FROM palm_jobs WHERE id = ?", [job.id])
            if reduces is not None and merging in (None, NO_TOTAL_PUBLISHED) and (counts or job.failed_results):
                _restart_map_reduce(tx, job)
                return counts.total() + job.failed_results
            if reduces is not None and (counts or failed_keys):
                raise BadRequest(
                    f"the direct map-reduce {name!r} cannot be retried, because it has published its totals: "
                    f"delete the job and its output, and run it again. {OLD_OUTPUT_STAYS}"
                )
            results = queue_rejected_results(tx, job.id)
            update = "UPDATE palm_stream_failures SET is_queued = 1 WHERE job = ? AND is_queued = 0 AND is_late <= ?"
            results += len(tx.execute(f"{update} AND {RETRIABLE_STEPS} RETURNING 1", [job.id, int(late)]))
            if late:
                tx.execute("UPDATE palm_stream_failures SET is_queued = 1 WHERE job = ? AND is_late = 1", [job.id])
            if counts or results:
                tx.execute(f"UPDATE palm_failures SET state = 'queued' WHERE {retriable}", [job.id])
                tx.execute(
                    "UPDATE palm_jobs SET failed = failed - ?, expired = expired - ?, "
                    "dead_lettered = dead_lettered - ?, "
                    "state = CASE state WHEN 'finished' THEN 'stopped' ELSE state END WHERE id = ?",
                    [counts["failed"], counts["expired"], counts["dead_lettered"], job.id],
                )
        return counts.total() + results + int(failed_keys)

    def delete(self, name: str) -> None:
        """Delete a job with its outcomes and state. A later job with the same name starts from the beginning.

        A process that is running the job stops with `JobTakenOver`. Results that were written to sinks stay there.

        Args:
            name: The job's name.

        Raises:
            NoSuchJob: There is no job with this name.
        """
        self._shield(lambda: self._delete(name))

    def _delete(self, name: str) -> None:
        with self._locked(name) as (tx, job):
            tx.execute("DELETE FROM palm_jobs WHERE id = ?", [job.id])

    @contextmanager
    def _locked(self, name: str) -> Iterator[tuple[Transaction, JobInfo]]:
        """Lock a job for a change. The block has no timeout, because its statements take longer the larger the job."""
        with self._transaction() as tx:
            job = self._get(tx, name)
            tx.execute("UPDATE palm_jobs SET retries = retries + 1 WHERE id = ?", [job.id])
            with journal_timeout(math.inf):
                yield tx, job

    def watermark_holders(self) -> Sequence[tuple[str, str]]:
        """Internal: return the name of each running job whose watermark is held back, and the reason."""
        with self._transaction(read_only=True) as tx:
            records = join_sql(RecordKind.WATERMARK_HOLDER, "name")
            rows = tx.execute(
                f"{records} AND namespace = ? AND state = 'running' AND updated_at > ?",
                [self._namespace, self._journal.now() - 3 * HEARTBEAT_INTERVAL_S],
            )
        return [(name, reason.decode()) for name, reason in sorted(rows)]

    def statuses(self, jobs: Sequence[JobInfo]) -> dict[str, JobStatus]:
        """Internal: return the owner and the watermarks of each of these jobs, by its name."""
        with self._transaction(read_only=True) as tx:
            return load_statuses(tx, self._namespace, jobs, self._journal.now())

    def stream_of(self, job: JobInfo) -> StreamState:
        """Internal: like `stream`, but without reading the journal."""
        return StreamState(self._journal, job.id, parse_route(job.route), self._shield, self._timeout_s)

    def last_run(self, job: JobInfo) -> LastRun:
        """Internal: describe the last finished run of an incremental job."""
        with self._transaction(read_only=True) as tx:
            return load_last_run(tx, job.id)

    def located_failures(self, job: JobInfo, run: LastRun | None = None) -> Iterator[tuple[Outcome, Record]]:
        """Internal: yield each failure with the source's record of its message. With `run`, only those of that run."""
        first_sequence = 0 if run is None or run.has_retried else run.first_sequence
        for chunk, page in self._message_pages(job, only_failures=True, next_sequence=first_sequence):
            sequences: list[Any] = [outcome.sequence for outcome in page]
            for outcome, record in zip(page, records_of(chunk.records, sequences), strict=True):
                if run is None or run.includes(outcome):
                    yield outcome, record
        for outcome in chain.from_iterable(self._emitted_pages(job, only_failures=True)):
            if run is None or run.includes(outcome):
                yield outcome, NO_RECORD

    def pages(self, job: JobInfo, returns: Any, *, only_failures: bool = False) -> Iterator[Sequence[Outcome]]:
        """Internal: yield the job's outcomes in pages, reading each page in its own short transaction."""
        if job.source.startswith(f"{DIRECT_PREFIX}Files(") and not only_failures:
            raise BadRequest(
                f"the direct job {job.name!r} keeps no successful outcomes: read its output, or failures()"
            )
        decoder, stage = None if returns is None else ResultDecoder(returns), parse_route(job.route)[-1]
        if decoder is not None:
            decoder.source_form = job.form
        message_pages = (page for _, page in self._message_pages(job, only_failures))
        for page in chain(message_pages, self._emitted_pages(job, only_failures)):
            yield page if decoder is None else [decode_outcome(outcome, decoder, stage) for outcome in page]

    def _message_pages(
        self, job: JobInfo, only_failures: bool, next_sequence: int = 0
    ) -> Iterator[tuple[Chunk, Sequence[Outcome]]]:
        table, column = ("palm_failures", "sequence") if only_failures else ("palm_inputs", "start")
        while True:
            with self._transaction(read_only=True) as tx:
                [(first,)] = tx.execute(
                    f"SELECT min({column}) FROM {table} WHERE job = ? AND {column} >= ?", [job.id, next_sequence]
                )
                if first is None:
                    return
                chunk = load_chunk(tx, job.id, job.prefix, first)
                next_sequence, key = chunk.sequences.stop, [job.id, chunk.start]
                failures, sizes = tx.execute_batch([(_FAILURES, [*key, next_sequence]), (_RESULT_SIZES, key)])
                pages = [] if only_failures else plan_pages(tx, job.id, chunk.sequences, sizes)
                results = {} if only_failures or pages else load_results(tx, job.id, chunk.start)
            if not pages:
                yield chunk, _outcomes_of(chunk, results, failures)
            for page in pages:
                with self._transaction(read_only=True) as tx:
                    results = page.load(tx, job.id)
                yield chunk, _outcomes_of(chunk, results, [row for row in failures if row[0] in page.sequences])

    def _emitted_pages(self, job: JobInfo, only_failures: bool) -> Iterator[Sequence[Outcome]]:
        """Yield the results that belong to no single message, followed by those that a sink has rejected."""
        with self._transaction(read_only=True) as tx:
            rejected = load_rejected_results(tx, job.id)
        rejected_ids = {id for id, _, _ in rejected}
        query = (
            "SELECT number, data FROM palm_emitted "
            f"WHERE job = ? AND number > ? AND failures >= {int(only_failures)} ORDER BY number LIMIT 1"
        )
        number = 0
        while True:
            with self._transaction(read_only=True) as tx:
                rows = tx.execute(query, [job.id, number])
            if not rows:
                break
            [(number, data)] = rows
            yield [
                Outcome(None, None, [] if is_error else [value], unpack_error(value) if is_error else None, id)
                for id, value, is_error in unpack(data)
                if is_error or not (only_failures or id in rejected_ids)
            ]
        yield [Outcome(None, result, [], error, id) for id, result, error in rejected if error is not None]
        yield from self._failed_step_pages(job)

    def _failed_step_pages(self, job: JobInfo) -> Iterator[Sequence[Outcome]]:
        """Yield the failures without a message at a timed stage or after it."""
        for rows in read_failures(self._transaction, job.id, f"is_queued = 0 AND {RETRIABLE_STEPS}"):
            yield [Outcome(None, payload, [], unpack_error(error), id) for _, id, _, _, payload, error in rows]

    def _get(self, tx: Transaction, name: str) -> JobInfo:
        job = find_job(tx, self._namespace, name, self._journal.now()) if name.isprintable() else None
        if job is None:
            known = [
                job_name
                for (job_name,) in tx.execute("SELECT name FROM palm_jobs WHERE namespace = ?", [self._namespace])
            ]
            raise NoSuchJob(f"the journal {self._journal.url} has no job {name!r}{did_you_mean(name, known)}")
        return job


def _restart_map_reduce(tx: Transaction, job: JobInfo) -> None:
    """Forget a direct map-reduce's progress. Only the workers can add a row to its tables, by reading it again."""
    if job.state == "running":
        raise BadRequest(f"the direct map-reduce {job.name!r} is running: retry it once it has ended")
    for table in ("palm_inputs", "palm_failures", "palm_rejections", "palm_emitted", "palm_rejected_results"):
        tx.execute(f"DELETE FROM {table} WHERE job = ?", [job.id])
    JobRecords(job.id, RecordKind.DIRECT).clear(tx)
    tx.execute(  # the empty owner fences a process that is only frozen
        "UPDATE palm_jobs SET sent = 0, delivered = 0, failed = 0, expired = 0, dead_lettered = 0, is_read = 0, "
        "state = 'stopped', owner = '' WHERE id = ?",
        [job.id],
    )


def find_job(tx: Transaction, namespace: str, name: str, now: float) -> JobInfo | None:
    rows = tx.execute(f"SELECT {_COLUMNS} FROM palm_jobs WHERE namespace = ? AND name = ?", [namespace, name])
    return _info_of(rows[0], now) if rows else None


def mark_as_having_blocks(tx: Transaction, job: int) -> None:
    update = "UPDATE palm_jobs SET source = source || ? WHERE id = ? AND source NOT LIKE ?"
    tx.defer(update, [_BLOCKS_MARK, job, f"%{_BLOCKS_MARK}"])


def _without_blocks_mark(stored: str) -> str:
    source = stored.removesuffix(CONTINUED_SUFFIX)
    return source.removesuffix(_BLOCKS_MARK) + stored.removeprefix(source)


def find_by_tokens(tx: Transaction, tokens: Collection[str], now: float) -> list[JobInfo]:
    """Return those of the jobs that still exist, oldest first."""
    marks = ", ".join("?" * len(tokens))
    rows = tx.execute(f"SELECT {_COLUMNS} FROM palm_jobs WHERE token IN ({marks}) ORDER BY id", sorted(tokens))
    return [_info_of(row, now) for row in rows]


def _info_of(row: Row, now: float) -> JobInfo:
    name, state, route, source, sinks, error, created_at, updated_at, id, token, form, merging, share, *rest = row
    descriptions, failed_results, sent, *ended = rest
    source = _without_blocks_mark(source)
    sent = max(0, sent)  # see `continuation.pin`
    if state == "running" and now - updated_at > 3 * HEARTBEAT_INTERVAL_S:
        state = "stopped"
    ledger = Ledger._make((sent, *ended, sent - sum(ended)))
    route, sinks = json.loads(route), json.loads(sinks)
    if descriptions is not None:
        full_source, sinks = unpack(descriptions)
        suffix = without_container(source).removeprefix(without_container(full_source))  # that of a continued job
        source = full_source + suffix
    merging = merging.decode() if merging and state == "running" else ""
    if share is not None and not sent and state != "finished":  # files that cannot be read are not counted as left
        share = 0
    return JobInfo(
        name,
        state,
        route,
        source,
        sinks,
        error,
        created_at,
        updated_at,
        id,
        token,
        StringForm(form),
        ledger,
        merging,
        failed_results,
        None if share is None else float(share),
    )


def _outcomes_of(chunk: Chunk, results: Results, failures: list[Row]) -> list[Outcome]:
    errors = {}
    for sequence, state, error in failures:
        results.pop(sequence, None)  # A failed message has stored results only if a sink rejected them.
        if state != "queued":
            errors[sequence] = unpack_error(error)
    return [
        Outcome(
            sequence,
            chunk.value(sequence),
            list(results_of(results.get(sequence, ()))),
            errors.get(sequence),
            chunk.ids[sequence - chunk.start],
        )
        for sequence in sorted([*results, *errors])
    ]
