"""`NamedJobRunner` takes ownership of a named job, starts its threads, and commits their work until the job ends."""

from __future__ import annotations

import json
import logging
import os
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Sequence

from palm.core.kinds import kind_named
from palm.core.route import RouteText, parse_route
from palm.errors import JobChanged, JobTakenOver, JournalError, format_exception_line
from palm.messaging.core import ClientCore
from palm.messaging.steps import client_closed_error
from palm.named_jobs import continuation, failure_limit, incremental, input_checks
from palm.named_jobs.azure_containers import are_same, as_stored, save_descriptions
from palm.named_jobs.blocks.dispatcher import Dispatcher, may_use_blocks
from palm.named_jobs.changed_jobs import advice_for_changed_files, advice_for_settings, general_advice
from palm.named_jobs.commit import Claim, Commit, TransactionLost, ackable_position, takeover_error
from palm.named_jobs.connector import IS_NEW, Connector, FileConnector, InputCheck, JobContext, Sink, Source
from palm.named_jobs.data_warnings import DataWarnings, save_warnings, stored_warnings_query
from palm.named_jobs.direct_run import DirectEngine, DirectRun
from palm.named_jobs.failure_limit import FailureLimit, TotalsMissing, TotalsWithheld
from palm.named_jobs.failure_report import describe_failures
from palm.named_jobs.first_chunks import FirstChunks, first_failures_query
from palm.named_jobs.frame_warnings import FrameWarnings
from palm.named_jobs.incremental_runs import load_last_run, record_finish
from palm.named_jobs.input_checks import parts_of
from palm.named_jobs.iterable_sources import description_of, hooks_of
from palm.named_jobs.iterator_source import IterableSource
from palm.named_jobs.job_journal import START_RETRY_S, CommitsLost
from palm.named_jobs.job_records import JobRecords
from palm.named_jobs.job_types import JobTypes, fetch_columns
from palm.named_jobs.jobs import CONTINUED_SUFFIX, DIRECT_PREFIX, HEARTBEAT_INTERVAL_S, JobInfo, NamedJobs, find_job
from palm.named_jobs.merge import Merge
from palm.named_jobs.outbox import OutboxWriter
from palm.named_jobs.outbox_rows import size_of_row
from palm.named_jobs.owner import save_owner
from palm.named_jobs.progress import JobStopped
from palm.named_jobs.pruning import prune
from palm.named_jobs.queues import MAX_TABLE_BACKLOG_BYTES
from palm.named_jobs.reader import Reader
from palm.named_jobs.records import escape_for_storage
from palm.named_jobs.reduction import ReductionSender
from palm.named_jobs.run_state import OpenChunk
from palm.named_jobs.sender import JobClient, SendOptions, send_all
from palm.named_jobs.sender_context import SenderContext
from palm.named_jobs.shared_state import SharedState
from palm.named_jobs.standby import Standby
from palm.named_jobs.status import forget_status
from palm.named_jobs.stored_records import RecordKind
from palm.named_jobs.streams.sender import StreamSender
from palm.named_jobs.streams.tables import RETRIABLE_STEPS
from palm.named_jobs.streams.waiting_count import keep_waiting_counts
from palm.named_jobs.table_results import writes_tables_as_rows
from palm.named_jobs.upgrade import upgrade_stages
from palm.named_jobs.waiting_results import WaitingResults
from palm.ports.journal import Transaction, confirmed_reads

STREAM_KEEP_S = 7 * 86_400.0
"""How long the outcomes of an endless stream are kept by default. Keeping them forever would fill the disk."""

STOP_CHECK_INTERVAL_S = 0.25
"""How often the thread that commits checks whether the run was cancelled or the client was closed."""
STOP_WAIT_S = 2.0
"""How long a run that is stopping waits for its threads. The wait is limited because a thread may stay blocked in a
source or sink for much longer.
"""

MIN_COMMIT_INTERVAL_S, MAX_COMMIT_INTERVAL_S = 0.005, 0.025
"""The shortest and longest interval between the commits of a busy job. The job commits after the shortest interval if
another thread is blocked until that commit. Otherwise the job waits for the longest interval, because each commit costs
CPU time.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class JobSpec:
    """The validated arguments of `Client.run`."""

    name: str
    source: Source
    route: RouteText
    sinks: Sequence[Sink]
    options: SendOptions
    keep_s: float | None
    max_failures: int | None = 0
    is_standby: bool = False
    direct: DirectEngine | None = None


class NamedJobRunner:
    """Runs a named job until it is finished. `run` blocks, and must be called on a thread from `ClientWorld.spawn`."""

    def __init__(self, core: ClientCore, spec: JobSpec) -> None:
        self.is_running = False
        self.is_cancelled = False
        """A flag that any thread can set to stop the run. The run makes one final commit before it stops."""
        self.is_urgent = False
        """Another such flag, which keeps a direct job from waiting for its workers' finished rows."""
        self._core = core
        self._spec = spec
        self._route = parse_route(spec.route)
        self._is_incremental = incremental.is_incremental(spec.source)
        self._continues = continuation.continues_of(spec.source)
        self._root = ""
        """The root of the source, if the job continues another."""
        self._advice = general_advice(spec.name, is_incremental=self._is_incremental)
        """The end of a `JobChanged` error."""
        self._has_withheld_totals = False
        self._was_read: bool | None = None
        """Whether an earlier run had read the source to its end, so that this one does not list its files."""

    def run(self) -> tuple[JobInfo, str]:
        """Return the job, and the text of `TooManyFailures`, which is empty if the job is within its limit."""
        self._source = description_of(self._spec.source)
        if self._spec.direct is not None:
            self._source = DIRECT_PREFIX + self._source  # so that an ordinary run raises JobChanged
        self._sinks = [description_of(sink) for sink in self._spec.sinks]
        self.is_running = True
        try:
            job = self._run_until_finished()
            if self._was_read and not self._is_incremental and _reads_files(self._spec.source):
                self._check_unchanged(job)
            if isinstance(source := self._spec.source, FileConnector) and source._palm_refusal:
                raise source._palm_refusal
            return job, self._report_failures(job)
        except JobChanged as error:
            raise JobChanged(
                f"cannot continue the job {self._spec.name!r} in {self._core.journal.url}: {error}. {self._advice}"
            ) from None
        finally:
            self.is_running = False

    def _run_until_finished(self) -> JobInfo:
        core, source = self._core, self._spec.source
        standby, owner = Standby(core, self._spec.name, self._check_standby) if self._spec.is_standby else None, ""
        has_waited = False  # while another process finished the job
        # Repeats if commits were lost, failures were queued after the source had ended, or a standby has to wait again.
        while True:
            shared = SharedState(core, self._spec.name)
            with confirmed_reads():
                job, position = shared.journal.transact(self._find_job, read_only=True, retry_for_s=START_RETRY_S)
            may_reopen = self._is_incremental or self._can_release(shared, job)
            if job is not None and job.state == "finished" and (has_waited or not may_reopen):
                if isinstance(source, IterableSource | Merge):
                    source.check_finished(position)
                return job
            if job is not None and job.state == "finished" and continuation.is_continued(job):
                self._skip_continued(shared, job)
                return job
            if job is None and self._is_incremental:
                incremental.check_new_job(self._spec.sinks)
            if not owner and (job is None or not self._was_read) and _reads_files(source):
                input_checks.check_not_repeated(self._spec.name, source, self._create_check(shared, job))
            if job is None:
                self._find_root()  # now, so that the claim does not wait for a filesystem while it holds locks
            core.run_steps(core.connect)
            last_commit = None
            if standby is not None and (last_commit := standby.wait(owner, may_reopen=may_reopen)) is None:
                has_waited = True
                continue
            owner = os.urandom(8).hex()
            if (claim := shared.journal.transact(partial(self._claim, shared, owner, last_commit))) is None:
                continue
            if standby is not None:
                standby.token = claim.job.token
            shared.journal.set_claim(claim.job.id, claim.job.token, claim.owner)
            try:
                if (job := self._run_threads(shared, claim)).state == "finished":
                    return job
            except TotalsMissing as error:
                self._stop(shared, claim, error)
                self._has_withheld_totals = isinstance(error, TotalsWithheld)
                return shared.journal.transact(partial(self._record_missing_totals, shared, claim))
            except CommitsLost as error:
                self._stop(shared, claim, error)
                # An iterator cannot go back, and a thread that is still blocked would share its source or sink.
                if _has_iterator(source) or shared.threads.running.total() or self.is_cancelled:
                    raise JournalError(f"{error}: run the job again to repeat their work") from None
                shared.threads.warn(f"repeating some work, because {error}")
            except Exception as error:  # re-raised
                self._stop(shared, claim, error)
                if standby is None or not isinstance(error, JobTakenOver) or _has_iterator(source):
                    raise
                while shared.threads.running.total():  # a thread that is still blocked would share its source or sink
                    self._check_standby()
                    time.sleep(STOP_CHECK_INTERVAL_S)

    def _create_check(self, shared: SharedState, job: JobInfo | None) -> InputCheck:
        read = partial(shared.journal.transact, read_only=True)
        if job is None:
            return InputCheck(0, "", False, self._route, self._spec.sinks, read)
        return InputCheck(job.id, job.token, job.ledger.sent > 0, self._route, self._spec.sinks, read)

    def _check_unchanged(self, job: JobInfo) -> None:
        check = self._create_check(SharedState(self._core, job.name), job)
        if changes := input_checks.find_changes(self._spec.source, check):
            are_all_new = all(change.event == IS_NEW for change in changes)
            self._advice = check.read(partial(advice_for_changed_files, job, self._spec.sinks, are_all_new))
            raise JobChanged(f"it has finished reading, but {input_checks.describe_changes(changes)}")

    def _create_limit(self) -> FailureLimit:
        return FailureLimit(self._spec.max_failures, is_incremental=self._is_incremental)

    def _can_release(self, shared: SharedState, job: JobInfo | None) -> bool:
        if job is None or job.state != "finished":
            return False
        return shared.journal.transact(partial(self._create_limit().can_release, job=job.id), read_only=True)

    def _report_failures(self, job: JobInfo) -> str:
        limit, core = self._create_limit(), self._core
        if limit.max_failures is None:
            return ""

        def load(tx: Transaction) -> tuple[int, bool]:
            count = limit.count(tx, job.id, is_finished=True, with_queued=job.state == "finished")
            record = failure_limit.decode_record(tx.execute(*failure_limit.record_query(job.id))) if count else None
            return count, self._has_withheld_totals or (record is not None and record.has_withheld)

        journal = SharedState(core, job.name).journal
        count, has_withheld = journal.transact(load, read_only=True)
        if limit.allows(count) and not self._has_withheld_totals:
            return ""
        jobs = NamedJobs(core.journal, core.namespace)
        describe = partial(describe_failures, is_incremental=self._is_incremental, has_withheld=has_withheld)
        return journal.retry(partial(describe, jobs, job, count, limit.max_failures))

    def _skip_continued(self, shared: SharedState, job: JobInfo) -> None:
        """Record a run that has added nothing. It needs no servers, because those of the old route may be gone."""
        owner = os.urandom(8).hex()
        successor = shared.journal.transact(partial(continuation.record_idle_run, self._core.namespace, job, owner))
        reason = f"the job {successor!r} continues it: run that job instead"
        if successor is None:
            reason = f"a job that is now deleted has continued it: start a new job with continues={job.name!r}"
        logging.getLogger("palm.client").warning("job %r: nothing was read, because %s", job.name, reason)

    def _find_root(self) -> str:
        if self._continues is not None and not self._root:
            self._root = self._continues.find_root()
        return self._root

    def _check_standby(self) -> None:
        if self._core.is_closed:
            raise client_closed_error()
        if self.is_cancelled:
            raise JobStopped("interrupted")
        hooks_of(self._spec.source).check_wanted()

    # -- claiming the job ---------------------------------------------------------------------------------------------

    def _find_job(self, tx: Transaction) -> tuple[JobInfo | None, Any]:
        """Return the job's record from the journal, and the saved position in its source. The record is None if the job
        must be created.

        If the source, route or sinks have changed since the job was stored, this method raises `JobChanged`. However,
        if the stored job has not read any input yet, no error is raised and the job is created again with the new
        settings.
        """
        job = find_job(tx, self._core.namespace, self._spec.name, time.time())
        if job is None:
            self._was_read = False
            return None, None
        sinks = incremental.with_replace_dropped(job.sinks, self._sinks) if self._is_incremental else job.sinks
        source = job.source.removesuffix(CONTINUED_SUFFIX)
        changes = [
            f"its {setting} was {before!s:.300}, but is now {now!s:.300}"
            for setting, before, now, is_same in (
                ("source", source, self._source, are_same([source], [self._source])),
                ("route", job.route, self._spec.route, parse_route(job.route) == self._route),
                ("list of sinks", job.sinks, self._sinks, are_same(sinks, self._sinks)),
            )
            if not is_same
        ]
        if changes and (job.ledger.sent or not continuation.can_recreate(tx, job, self._continues)):
            self._advice = advice_for_settings(tx, self._core.namespace, job, is_incremental=self._is_incremental)
            raise JobChanged(", and ".join(changes))
        [(position, is_read)] = tx.execute("SELECT position, is_read FROM palm_jobs WHERE id = ?", [job.id])
        if self._was_read is None:
            self._was_read = bool(is_read) and not changes
        return None if changes else job, json.loads(position)

    def _claim(self, shared: SharedState, owner: str, last_commit: int | None, tx: Transaction) -> Claim | None:
        """Take the job over. With `last_commit`, return None instead if any process has claimed or committed since."""
        key, now = [self._core.namespace, self._spec.name], time.time()
        condition = ""
        if last_commit is not None:  # the owner is the same if an attempt has succeeded without a reply
            condition = f"WHERE palm_jobs.commits = {last_commit:d} OR palm_jobs.owner = excluded.owner "
        source, sinks = as_stored(self._source), json.dumps(list(map(as_stored, self._sinks)))
        sql = (
            "INSERT INTO palm_jobs "
            "(namespace, name, token, source, route, sinks, owner, state, created_at, updated_at) "
            "VALUES (?, ?, ?, ?, ?, ?, ?, 'running', ?, ?) ON CONFLICT (namespace, name) DO UPDATE "
            "SET owner = excluded.owner, state = 'running', error = '', updated_at = excluded.updated_at "
            f"{condition}RETURNING is_read, commits, retries, acked"
        )
        insert = sql, [*key, owner[:8], source, json.dumps(self._spec.route), sinks, owner, now, now]
        # Write the row before reading the job. The write waits for any commit by the previous owner, and prevents
        # further ones.
        owner_query = "SELECT owner FROM palm_jobs WHERE namespace = ? AND name = ?", key
        previous_owners, row = tx.execute_batch([owner_query, insert])
        if not row:
            return None
        job, position = self._find_job(tx)
        inheritance = self._find_inheritance(tx, job)
        if job is None:
            tx.execute("DELETE FROM palm_jobs WHERE namespace = ? AND name = ?", key)
            row = tx.execute(*insert)
            job, position = self._find_job(tx)
        assert job is not None, "the job has just been inserted"
        if not job.ledger.sent:  # a begun job that lacks them gets them when it finishes, so that a typo does not last
            save_descriptions(tx, job.id, self._source, self._sinks)
        if self._is_incremental and incremental.with_replace_dropped(job.sinks, self._sinks) != job.sinks:
            tx.execute("UPDATE palm_jobs SET sinks = ? WHERE id = ?", [sinks, job.id])
            save_descriptions(tx, job.id, self._source, self._sinks)
        if inheritance is not None:
            inheritance.save(tx, job.id)
        [(is_read, commits, shared.journal.retries, shared.open_messages.acked)] = row
        # Commit numbers become the ids of outputs, so those of lost commits must not be used again. No run commits more
        # often than this clock ticks.
        shared.journal.commits = max(commits + 1, int(now / MIN_COMMIT_INTERVAL_S))
        tx.execute("UPDATE palm_jobs SET commits = ? WHERE id = ?", [shared.journal.commits, job.id])
        JobRecords(job.id, RecordKind.MERGE_PROGRESS).clear(tx)
        if tx.execute("SELECT 1 FROM palm_streams WHERE job = ?", [job.id]):  # a new stream waits for its servers first
            previous_owner = previous_owners[0][0] if previous_owners else ""
            upgrade_stages(tx, job.id)
            keep_waiting_counts(tx, job.id, previous_owner, owner)
            save_owner(job.id, self._core, tx)
        chunks_query = "SELECT start, position FROM palm_open_inputs WHERE job = ? ORDER BY start", [job.id]
        queries = [chunks_query, stored_warnings_query(job.id), first_failures_query(job.id)]
        chunks, warnings, failures, above_limit = tx.execute_batch([*queries, failure_limit.record_query(job.id)])
        shared.traits.failure_limit = self._create_limit()
        shared.traits.failure_limit.record = failure_limit.decode_record(above_limit)
        shared.open_messages.chunks = {start: OpenChunk(json.loads(previous)) for start, previous in chunks}
        shared.outbox_bytes.clear()  # the transaction may be repeated
        for sink, form, size in tx.execute("SELECT sink, form, length(data) FROM palm_outbox WHERE job = ?", [job.id]):
            shared.outbox_bytes[sink] += size_of_row(form, size)
        shared.traits.types = JobTypes(self._route, partial(fetch_columns, self._core))
        shared.traits.types.load(tx, job.id)
        shared.traits.types.warnings = DataWarnings(job.name, warnings)
        shared.traits.types.frames = FrameWarnings(shared.traits.types.warnings)
        if not job.ledger.delivered:
            source = job.source.removeprefix(DIRECT_PREFIX)
            shared.traits.first_chunks = FirstChunks(job.name, source, shared.traits.types, failures)
        if self._is_incremental:
            is_read = continuation.is_continued(job)
        claim = Claim(job, owner, job.ledger.sent, position, bool(is_read), job.form)
        shared.open_messages.ackable = ackable_position(shared.open_messages, claim)
        return claim

    def _find_inheritance(self, tx: Transaction, job: JobInfo | None) -> continuation.Inheritance | None:
        """Return the records that the claim must add to a job. `job` is None if it is about to be created again."""
        if self._continues is None:
            return None
        stored = job or find_job(tx, self._core.namespace, self._spec.name, time.time())
        assert stored is not None, "the claim has written the job's row"
        if not continuation.load_roots(tx, stored.id):
            return continuation.take_over(tx, self._core.namespace, self._continues, self._find_root())
        if job is None:
            return continuation.carry_over(tx, stored, self._continues, self._find_root())
        return None

    # -- running the job ----------------------------------------------------------------------------------------------

    def _run_threads(self, shared: SharedState, claim: Claim) -> JobInfo:
        job, journal, sinks = claim.job, shared.journal.labelled, self._spec.sinks
        journal_sinks = {i: sink for i, sink in enumerate(sinks) if isinstance(sink, Connector) and sink.is_in(journal)}
        claim.journal_sinks, claim.external_sinks = (
            list(journal_sinks.values()),
            [i for i in range(len(sinks)) if i not in journal_sinks],
        )
        context = JobContext(
            job.name, job.token, journal, types=shared.traits.types, sinks=sinks, id=job.id, source=self._spec.source
        )
        if self._continues is not None:
            load = partial(continuation.load_earlier, self._core.namespace, job.id, self._continues)
            tokens, earlier = shared.journal.transact(load, read_only=True)
            context = context._replace(earlier_tokens=tokens)
            if earlier is not None:
                continuation.warn_of_failures(earlier, context.warnings)
        sink_context = context._replace(
            is_sink=True, check_owner=shared.journal.check_owner, failure_limit=shared.traits.failure_limit
        )
        with ExitStack() as stack:
            receivers = self._core.run_steps(self._core.connect).inbox.lost_type_receivers
            receivers[job.prefix] = shared.traits.types.add_lost
            stack.callback(receivers.pop, job.prefix, None)
            for sink in claim.journal_sinks:
                shared.journal.retry(partial(sink.open, sink_context), START_RETRY_S)
                stack.callback(sink.close)
            shared.threads.pending_opens += len(claim.external_sinks)
            for index in claim.external_sinks:
                writer = _create_outbox_writer(shared, job, index, sinks[index])
                shared.threads.spawn("outbox", partial(writer.run, sink_context))
            source, direct = self._spec.source, None
            if self._spec.direct is not None:
                direct = DirectRun(
                    self._spec.direct,
                    shared.threads,
                    context,
                    self._spec.options,
                    is_read=claim.is_read,
                    has_begun=job.ledger.sent > 0,
                )
                source = direct.records
            reader = self._create_reader(shared, claim, source)
            shared.threads.spawn("reader", partial(reader.run, context))
            sender_context = self._create_sender_context(shared, job)
            shared.threads.spawn("sender", partial(_run_sender, sender_context, job, self._spec, direct))
            self._commit_until_drained(shared, claim, reader, direct)
            for sink in claim.journal_sinks:
                sink.finish()
        if shared.threads.late_error is not None:
            raise shared.threads.late_error
        ended = shared.journal.transact(partial(self._record_finish, shared, claim))
        if self._is_incremental and ended.state == "finished":
            last_run = shared.journal.transact(partial(load_last_run, job=job.id), read_only=True)
            logging.getLogger("palm.client.progress").info("job %r: %s", job.name, last_run)
        if sinks and claim.sent and not claim.has_output and not job.ledger.sent:
            shared.threads.warn(
                f"none of its {claim.sent} messages had a result, so no rows were written, and an output file may now "
                "be empty. Check run.failures(), and the payloads in run.outcomes()"
            )
        return ended

    def _create_reader(self, shared: SharedState, claim: Claim, source: Source) -> Reader:
        return Reader(
            claim.job,
            source,
            claim.position,
            claim.is_read,
            threads=shared.threads,
            journal=shared.journal,
            input_queue=shared.input_queue,
            open_messages=shared.open_messages,
            source_status=shared.source_status,
            traits=shared.traits,
            max_payload_bytes=self._core.max_payload_bytes,
        )

    def _create_sender_context(self, shared: SharedState, job: JobInfo) -> SenderContext:
        client = JobClient(self._core, shared.threads, job.prefix, shared.explain_holdup)
        return SenderContext(
            job.id,
            job.name,
            self._route,
            self._spec.options,
            self._spec.source,
            client=client,
            journal=shared.journal,
            input_queue=shared.input_queue,
            outcome_queue=shared.outcome_queue,
            open_messages=shared.open_messages,
            source_status=shared.source_status,
            traits=shared.traits,
        )

    def _record_finish(self, shared: SharedState, claim: Claim, tx: Transaction) -> JobInfo:
        _record_end(shared, claim, "finished", "", tx)
        limit = shared.traits.failure_limit
        limit.save(tx, claim.job.id, is_exceeded=limit.has_withheld or limit.is_exceeded(tx, claim.job.id))
        save_descriptions(tx, claim.job.id, self._source, self._sinks)
        if shared.traits.is_stateful:
            forget_status(tx, claim.job.id)
        job = find_job(tx, self._core.namespace, self._spec.name, time.time())
        assert job is not None, "the job has just been updated"
        if self._is_incremental and job.state == "finished":
            record_finish(tx, job.id, claim.owner)
        return job

    def _record_missing_totals(self, shared: SharedState, claim: Claim, tx: Transaction) -> JobInfo:
        shared.journal.check_owner(tx)
        shared.traits.failure_limit.save(tx, claim.job.id, is_exceeded=self._has_withheld_totals)
        job = find_job(tx, self._core.namespace, self._spec.name, time.time())
        assert job is not None, "this process still owns the job"
        return job

    def _must_stop(self, direct: DirectRun | None) -> bool:
        if self._core.is_closed:
            return True
        if not self.is_cancelled:
            return False
        return direct is None or self.is_urgent or direct.wind_down()

    def _commit_until_drained(
        self, shared: SharedState, claim: Claim, reader: Reader, direct: DirectRun | None
    ) -> None:
        threads = shared.threads
        committed_at = pruned_at = time.monotonic()
        may_be_pinned = not claim.sent and (self._continues is not None or continuation.is_continued(claim.job))

        def has_work() -> bool:
            return bool(shared.input_queue.unsaved or shared.outcome_queue.reports)

        def has_phase_ended() -> bool:
            return not (threads.running.total() if threads.is_draining else threads.running["sender"])

        while not self._must_stop(direct):
            with threads.changed:
                threads.changed.wait_for(
                    lambda: threads.is_stopping or has_work() or has_phase_ended(), STOP_CHECK_INTERVAL_S
                )
                if not threads.is_stopping and not has_work() and has_phase_ended():
                    if threads.is_draining:
                        return
                    threads.is_draining = True
                    threads.changed.notify_all()
            if threads.is_stopping:
                break
            if has_work() or time.monotonic() - committed_at >= HEARTBEAT_INTERVAL_S:
                _wait_for_more_work(shared, committed_at)
                committed_at = time.monotonic()
                _commit(shared, claim, may_be_pinned)
            keep_s = self._spec.keep_s or (STREAM_KEEP_S if reader.is_stream else None)
            if keep_s is not None and committed_at - pruned_at >= HEARTBEAT_INTERVAL_S:
                pruned_at = committed_at
                shared.journal.transact(partial(prune, claim.job, shared.open_messages.acked, time.time() - keep_s))
        threads.stop(client_closed_error() if self._core.is_closed else JobStopped("interrupted"))
        if not isinstance(threads.error, JournalError):
            with suppress(JournalError, JobTakenOver):
                _commit(shared, claim, may_be_pinned)  # saves the outcomes that have already arrived
        raise threads.take_error() or JobStopped()

    def _stop(self, shared: SharedState, claim: Claim, error: BaseException) -> None:
        shared.threads.stop(error)
        if not isinstance(error, JobTakenOver):
            text = format_exception_line(type(error).__name__, str(error))
            if isinstance(error, JobStopped | TotalsMissing):
                text = "interrupted" if isinstance(error, JobStopped) else str(error)
            with suppress(JournalError, JobTakenOver):
                shared.journal.transact(partial(_record_end, shared, claim, "stopped", escape_for_storage(text)))
        with shared.threads.changed:
            shared.threads.changed.wait_for(lambda: not shared.threads.running.total(), STOP_WAIT_S)


def _create_outbox_writer(shared: SharedState, job: JobInfo, index: int, sink: Sink) -> OutboxWriter:
    return OutboxWriter(
        job,
        index,
        sink,
        threads=shared.threads,
        journal=shared.journal,
        outcome_queue=shared.outcome_queue,
        outbox_bytes=shared.outbox_bytes,
        traits=shared.traits,
    )


def _has_iterator(source: Source) -> bool:
    return any(isinstance(part, IterableSource) for part in parts_of(source))


def _reads_files(source: Source) -> bool:
    return any(isinstance(part, FileConnector) for part in parts_of(source))


def _run_sender(context: SenderContext, job: JobInfo, spec: JobSpec, direct: DirectRun | None) -> None:
    """Send the job's inputs. Depending on the route, they are processed as a stateful stream, as a reduction, or as
    independent messages.
    """
    route = context.route
    traits = context.traits
    instances = context.find_instances()
    if context.is_incremental:
        incremental.check_route(route, instances)
    if direct is not None:
        direct.start(context, instances[0])
    kinds = [kind_named(instance.kind) for instance in instances]
    traits.is_reducing = traits.failure_limit.is_reducing = any(kind.reduces for kind in kinds)
    traits.is_stateful = any(kind.stateful for kind in kinds)
    stream = StreamSender(context, kinds) if traits.is_stateful else None
    reduction = ReductionSender(context, job, instances, spec.sinks) if traits.is_reducing else None
    traits.types.has_pairs = instances[-1].maps and route[-1].function not in instances[-1].finishes
    if any(isinstance(sink, Connector) for sink in spec.sinks):
        traits.types.fetch_result()
    reads_files = context.files is not None and direct is None
    has_blocks = reads_files and may_use_blocks(context, spec.options, instances[0], has_begun=job.ledger.sent != 0)
    if has_blocks:
        traits.types.max_raw_payload_bytes = context.client.core.max_payload_bytes
    context.threads.mark_opened()
    if stream is not None:
        stream.run()
    elif reduction is not None:
        reduction.run(spec.options)
    else:
        # Use only one underlying job if the caller set `window` or a stage collects results in order. With several
        # jobs, the total in flight would exceed `window`, and their messages would not be ordered.
        can_rotate = spec.options.window is None and not any(kind.is_sink for kind in kinds)
        keeps_digits = bool(spec.sinks) and traits.types.has_untyped_results()
        results = WaitingResults(context.threads, context.input_queue, context.outcome_queue, spec.sinks)
        if traits.types.returns_tables():
            context.threads.wait_until_opened()  # until the sinks know their formats
        if writes_tables_as_rows(traits.types, spec.sinks):
            results.compresses_tables = True
            context.outcome_queue.max_bytes = MAX_TABLE_BACKLOG_BYTES
        send_rows = partial(send_all, context.client, spec.options, route, traits.types, can_rotate, keeps_digits)
        if reads_files:
            Dispatcher(context, spec.options, spec.sinks, results, send_rows, may_use_blocks=has_blocks).run()
        else:
            send_rows(results)


def _wait_for_more_work(shared: SharedState, committed_at: float) -> None:
    time.sleep(max(0.0, committed_at + MIN_COMMIT_INTERVAL_S - time.monotonic()))
    with shared.threads.changed:
        remaining_s = committed_at + MAX_COMMIT_INTERVAL_S - time.monotonic()
        shared.threads.changed.wait_for(lambda: shared.is_commit_awaited, max(0.0, remaining_s))
        shared.threads.changed.wait_for(
            lambda: shared.threads.is_stopping or not shared.outcome_queue.is_preparing, STOP_CHECK_INTERVAL_S
        )


def _commit(shared: SharedState, claim: Claim, may_be_pinned: bool) -> None:
    commit = Commit(shared, claim)
    write = partial(continuation.write_unpinned, claim.job.id, commit.write) if may_be_pinned else commit.write
    while True:  # each repetition knows of one more rejected output
        try:
            shared.journal.transact(write)
            break
        except TransactionLost:
            continue
        except JournalError as error:  # SQLite checks deferred foreign keys only when it commits
            if error.reason != "data" or shared.journal.dialect != "sqlite" or commit.checks_foreign_keys:
                raise
            commit.checks_foreign_keys = True
    commit.publish()


def _record_end(shared: SharedState, claim: Claim, state: str, error: str, tx: Transaction) -> None:
    key = claim.job.id
    if not tx.execute(
        "UPDATE palm_jobs SET state = ?, error = ?, updated_at = ? WHERE id = ? AND owner = ? RETURNING 1",
        [state, error, time.time(), key, claim.owner],
    ):
        raise takeover_error(tx, claim.job)
    save_warnings(tx, key, shared.traits.types.warnings.unsaved())
    if tx.execute(
        "SELECT 1 FROM palm_failures WHERE job = ? AND state = 'queued' "
        f"UNION ALL SELECT 1 FROM palm_stream_failures WHERE job = ? AND is_queued = 1 AND {RETRIABLE_STEPS} "
        "UNION ALL SELECT 1 FROM palm_rejected_results WHERE job = ? AND is_queued = 1 LIMIT 1",
        [key, key, key],
    ):
        tx.execute("UPDATE palm_jobs SET state = 'stopped' WHERE id = ?", [key])
