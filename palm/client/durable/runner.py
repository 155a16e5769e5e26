"""`NamedJobRunner` takes ownership of a named job, starts its threads, and commits their work until the job ends."""

from __future__ import annotations

import json
import os
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Callable, Sequence

from palm.client.client_core import ClientCore
from palm.client.durable.commit import Claim, Commit, ackable, taken_over
from palm.client.durable.connector import Connector, JobContext, Sink, Source
from palm.client.durable.exchange import Exchange, OpenChunk
from palm.client.durable.flow import Ending, Inputs, JobStopped, Value
from palm.client.durable.jobs import HEARTBEAT_S, JobInfo, find_job
from palm.client.durable.outbox import OutboxWriter
from palm.client.durable.reader import Reader
from palm.client.durable.records import storable
from palm.client.durable.sender import SendOptions, reduce_all, send, send_all
from palm.client.durable.sequences import IterableSource, description_of
from palm.client.durable.streams.flow import StreamFlow
from palm.client.results import run_steps
from palm.client.steps import client_closed_error
from palm.core.kinds import kind_named
from palm.core.message import Instance
from palm.core.route import Route, RouteText, parse_route
from palm.errors import BadRequest, JobChanged, JobTakenOver, JournalError, format_exception_line
from palm.ports.journal import Transaction
from palm.wire.declared import Form

STREAM_KEEP_S = 7 * 86_400.0
"""How long the outcomes of an endless stream are kept by default. Keeping them forever would fill the disk."""

START_PATIENCE_S = 5.0
"""How long to retry an unavailable journal at the start of a run. The limit is short because the likely cause at that
time is a wrong address.
"""

STOP_CHECK_S = 0.25
"""How often the thread that commits checks whether the run was cancelled or the client was closed."""
STOP_WAIT_S = 2.0
"""How long a run that is stopping waits for its threads. A source or sink may be blocked for longer."""

MIN_COMMIT_INTERVAL_S, MAX_COMMIT_INTERVAL_S = 0.005, 0.025
"""The interval between commits of a busy job. The minimum applies when another thread is waiting for the commit. The
maximum applies otherwise, because each commit costs CPU time.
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


class NamedJobRunner:
    """Runs a named job until it is finished. `run` blocks, and must be called on a thread from `ClientWorld.spawn`."""

    def __init__(self, core: ClientCore, spec: JobSpec) -> None:
        self.is_running = False
        self.is_cancelled = False
        """Set from any thread to stop the run after a last commit."""
        self._core = core
        self._spec = spec
        self._route = parse_route(spec.route)

    def run(self) -> JobInfo:
        self._source = description_of(self._spec.source)
        self._sinks = [description_of(sink) for sink in self._spec.sinks]
        self.is_running = True
        try:
            return self._run_until_finished()
        except JobChanged as error:
            name = self._spec.name
            raise JobChanged(
                f"cannot continue the job {name!r} in {self._core.journal.url}: {error}. To start over, use another "
                f"name, or delete the job with `palm jobs delete` or client.named_jobs.delete({name!r})"
            ) from None
        finally:
            self.is_running = False

    def _run_until_finished(self) -> JobInfo:
        core, source = self._core, self._spec.source
        while True:  # repeats if failures were queued for a retry after the source had ended
            exchange = Exchange(core, self._spec.name)
            job, position = exchange.transact(self._find, read_only=True, patience_s=START_PATIENCE_S)
            if job is not None and job.state == "finished":
                if isinstance(source, IterableSource):
                    source.skip_to(position, is_end=True)
                return job
            signal = core.world.create_signal()
            run_steps(core.connect(signal.set), signal)
            claim = exchange.transact(partial(self._claim, exchange, os.urandom(8).hex()))
            try:
                self._work(exchange, claim)
            except Exception as error:  # re-raised
                self._stop(exchange, claim, error)
                raise

    # -- claiming the job ---------------------------------------------------------------------------------------------

    def _find(self, tx: Transaction) -> tuple[JobInfo | None, Any]:
        """Return the stored job and its source position, or None as the job if it must be created.

        If the source, route or sinks have changed, a job that has read no records is treated as missing, and any other
        job raises `JobChanged`.
        """
        job = find_job(tx, self._core.namespace, self._spec.name, time.time())
        if job is None:
            return None, None
        changes = [
            f"its {what} was {before!s:.300}, but is now {now!s:.300}"
            for what, before, now, is_same in (
                ("source", job.source, self._source, job.source == self._source),
                ("route", job.route, self._spec.route, parse_route(job.route) == self._route),
                ("list of sinks", job.sinks, self._sinks, job.sinks == self._sinks),
            )
            if not is_same
        ]
        if changes and job.ledger.sent:
            raise JobChanged(", and ".join(changes))
        [(position,)] = tx.execute("SELECT position FROM palm_jobs WHERE id = ?", [job.id])
        return None if changes else job, json.loads(position)

    def _claim(self, exchange: Exchange, owner: str, tx: Transaction) -> Claim:
        key, now = [self._core.namespace, self._spec.name], time.time()
        insert = partial(
            tx.execute,
            "INSERT INTO palm_jobs "
            "(namespace, name, token, source, route, sinks, owner, state, created_at, updated_at) "
            "VALUES (?, ?, ?, ?, ?, ?, ?, 'running', ?, ?) ON CONFLICT (namespace, name) DO UPDATE "
            "SET owner = excluded.owner, state = 'running', error = '', updated_at = excluded.updated_at "
            "RETURNING is_read, commits, retries, acked",
            [*key, owner[:8], self._source, json.dumps(self._spec.route), json.dumps(self._sinks), owner, now, now],
        )
        # Write the row before reading it. The write waits for any commit by the previous owner, and prevents further
        # ones.
        row = insert()
        job, position = self._find(tx)
        if job is None:
            tx.execute("DELETE FROM palm_jobs WHERE namespace = ? AND name = ?", key)
            row = insert()
            job, position = self._find(tx)
        assert job is not None, "it has just been inserted"
        [(is_read, exchange.commits, exchange.retries, exchange.acked)] = row
        chunks = tx.execute("SELECT start, position FROM palm_open_inputs WHERE job = ? ORDER BY start", [job.id])
        exchange.open_chunks = {start: OpenChunk(json.loads(previous)) for start, previous in chunks}
        for sink, size in tx.execute(
            "SELECT sink, sum(length(data)) FROM palm_outbox WHERE job = ? GROUP BY 1", [job.id]
        ):
            exchange.outbox_bytes[sink] = int(size)
        claim = Claim(job, owner, job.ledger.sent, position, bool(is_read), job.form)
        exchange.ackable = ackable(exchange, claim)
        return claim

    # -- running it ---------------------------------------------------------------------------------------------------

    def _work(self, exchange: Exchange, claim: Claim) -> None:
        job, journal, sinks = claim.job, self._core.journal, self._spec.sinks
        inside = {i: sink for i, sink in enumerate(sinks) if isinstance(sink, Connector) and sink.is_in(journal)}
        claim.inside, claim.outside = list(inside.values()), [i for i in range(len(sinks)) if i not in inside]
        with ExitStack() as stack:
            for sink in claim.inside:
                sink.open(JobContext(job.name, job.token, journal, is_sink=True))
                stack.callback(sink.close)
            exchange.unopened += len(claim.outside)
            for index in claim.outside:
                exchange.spawn("outbox", OutboxWriter(exchange, job, index, sinks[index]).run)
            reader = Reader(exchange, job, self._spec.source, claim.position, claim.is_read)
            exchange.spawn("reader", reader.run)
            exchange.spawn("flow", RunningJob(exchange, job, self._route, self._spec.options).run_flow)
            self._commit_until_drained(exchange, claim, reader)
            for sink in claim.inside:
                sink.finish()
        exchange.transact(partial(_end, claim, "finished", ""))
        if sinks and claim.sent and not claim.has_output and not job.ledger.sent:
            exchange.warn(
                f"nothing was written, because none of its {claim.sent} messages had a result. "
                "Check run.failures(), and the payloads in run.outcomes()"
            )

    def _commit_until_drained(self, exchange: Exchange, claim: Claim, reader: Reader) -> None:
        threads = exchange.threads
        committed_at = pruned_at = time.monotonic()

        def has_work() -> bool:
            return bool(exchange.unsaved or exchange.progress)

        def has_phase_ended() -> bool:
            return not (threads.total() if exchange.is_draining else threads["flow"])

        while not (self.is_cancelled or self._core.is_closed):
            with exchange.changed:
                exchange.changed.wait_for(lambda: exchange.is_stopping or has_work() or has_phase_ended(), STOP_CHECK_S)
                if not exchange.is_stopping and not has_work() and has_phase_ended():
                    if exchange.is_draining:
                        return
                    exchange.is_draining = True
                    exchange.changed.notify_all()
            if exchange.is_stopping:
                break
            if has_work() or time.monotonic() - committed_at >= HEARTBEAT_S:
                _wait_for_more_work(exchange, committed_at)
                committed_at = time.monotonic()
                _commit(exchange, claim)
            keep_s = self._spec.keep_s or (STREAM_KEEP_S if reader.is_stream else None)
            if keep_s is not None and committed_at - pruned_at >= HEARTBEAT_S:
                pruned_at = committed_at
                exchange.transact(partial(_prune, claim.job, exchange.acked, time.time() - keep_s))
        exchange.stop(client_closed_error() if self._core.is_closed else JobStopped("interrupted"))
        if not isinstance(exchange.error, JournalError):
            with suppress(JournalError, JobTakenOver):
                _commit(exchange, claim)  # saves the outcomes that have already arrived
        raise exchange.error or JobStopped()

    def _stop(self, exchange: Exchange, claim: Claim, error: BaseException) -> None:
        exchange.stop(error)
        if not isinstance(error, JobTakenOver):
            text = (
                "interrupted"
                if isinstance(error, JobStopped)
                else format_exception_line(type(error).__name__, str(error))
            )
            with suppress(JournalError, JobTakenOver):
                exchange.transact(partial(_end, claim, "stopped", storable(text)))
        with exchange.changed:
            exchange.changed.wait_for(lambda: not exchange.threads.total(), STOP_WAIT_S)


class RunningJob:
    """Implements `palm.client.durable.flow.FlowJob`, and sends the inputs as a stream, a reduction or a plain job."""

    def __init__(self, exchange: Exchange, job: JobInfo, route: Route, options: SendOptions) -> None:
        self.id, self.prefix = job.id, job.prefix
        self.route = route
        self.journal = exchange.core.journal
        self.take, self.record, self.flush = exchange.take, exchange.record, exchange.flush
        self._exchange = exchange
        self._options = options
        self._instances: list[Instance] = []

    def run_flow(self) -> None:
        exchange, route, options = self._exchange, self.route, self._options
        self._instances = self._find_instances()
        kinds = [kind_named(instance.kind) for instance in self._instances]
        exchange.is_reducing = any(kind.reduces for kind in kinds)
        stream = StreamFlow(self) if any(kind.stateful for kind in kinds) else None
        exchange.opened()
        if stream is not None:
            stream.run()
        elif exchange.is_reducing:
            reduce_all(exchange, options, route, self.prefix)
        else:
            # Use only one underlying job if the caller set `window` or a stage collects results in order. With several
            # jobs, the total in flight would exceed `window`, and their messages would not be ordered.
            send_all(exchange, options, route, options.window is None and not any(kind.is_sink for kind in kinds))

    def instances(self) -> list[Instance]:
        return self._instances

    def read(self, query: Callable[[Transaction], Value]) -> Value:
        return self._exchange.transact(query, read_only=True)

    def quiet_s(self) -> float:
        total_s, since = self._exchange.source_wait
        return total_s if since is None else total_s + time.monotonic() - since

    def has_backlog(self) -> bool:
        return self._exchange.backlog > 0

    def send(self, route: Route, inputs: Inputs) -> tuple[list[Ending], Form]:
        return send(self._exchange, self._options, route, inputs)

    def _find_instances(self) -> list[Instance]:
        """Wait for the route's servers and check the route, by running a job without messages."""
        core = self._exchange.core
        signal = core.world.create_signal()
        engine = run_steps(core.connect(signal.set), signal)
        while True:
            self.send(self.route, Inputs((), (), ()))
            links = run_steps(core.call_on_io_thread(signal.set, engine.node.instances), signal)
            by_server = {link.instance.server: link.instance for link in links}
            if all(stage.server in by_server for stage in self.route):  # a server may have stopped since the check
                break
        for stage in self.route:
            if stage.function in by_server[stage.server].once:
                raise BadRequest(
                    f"{stage} is at_most_once, but a named job sends unfinished messages again after a crash"
                )
        return [by_server[stage.server] for stage in self.route]


def _wait_for_more_work(exchange: Exchange, committed_at: float) -> None:
    time.sleep(max(0.0, committed_at + MIN_COMMIT_INTERVAL_S - time.monotonic()))
    with exchange.changed:
        left_s = committed_at + MAX_COMMIT_INTERVAL_S - time.monotonic()
        exchange.changed.wait_for(lambda: exchange.is_commit_awaited, max(0.0, left_s))


def _commit(exchange: Exchange, claim: Claim) -> None:
    commit = Commit(exchange, claim)
    exchange.transact(commit.write)
    commit.publish()


def _end(claim: Claim, state: str, error: str, tx: Transaction) -> None:
    key = claim.job.id
    if not tx.execute(
        "UPDATE palm_jobs SET state = ?, error = ?, updated_at = ? WHERE id = ? AND owner = ? RETURNING 1",
        [state, error, time.time(), key, claim.owner],
    ):
        raise taken_over(tx, claim.job)
    if tx.execute("SELECT 1 FROM palm_failures WHERE job = ? AND state = 'queued' LIMIT 1", [key]):
        tx.execute("UPDATE palm_jobs SET state = 'stopped' WHERE id = ?", [key])


def _prune(job: JobInfo, acked: int, before: float, tx: Transaction) -> None:
    """Delete inputs and results that are older than `before`.

    A chunk of inputs is kept if one of its messages has failed, or has results that a sink may still reject.
    """
    [(lowest,)] = tx.execute("SELECT min(lowest) FROM palm_outbox WHERE job = ?", [job.id])
    tx.execute(
        "DELETE FROM palm_inputs WHERE job = ? AND read_at < ? AND stop <= ? AND NOT EXISTS ("
        "SELECT 1 FROM palm_failures "
        "WHERE job = palm_inputs.job AND sequence >= palm_inputs.start AND sequence < palm_inputs.stop)",
        [job.id, before, acked if lowest is None else min(acked, lowest)],
    )
    tx.execute("DELETE FROM palm_emitted WHERE job = ? AND emitted_at < ? AND failures = 0", [job.id, before])
