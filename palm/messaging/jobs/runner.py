"""The implementation of a `Job`: opens the job in the client engine, and buffers its results for the caller.

The engine serves all of a client's jobs on one event loop, so it must never wait for a caller that reads slowly.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from functools import partial
from typing import Any, AsyncIterable, Callable, Iterable, Literal, Sequence

from palm.core.effect import Deliver
from palm.core.event import JobSpec
from palm.core.ledger import Ledger
from palm.core.message import Early, Peer, Status
from palm.core.route import RouteText
from palm.errors import ClientClosed, PalmError
from palm.messaging.dead_letters.file_store import DeadLetterStore
from palm.messaging.jobs.consumer import Consumer
from palm.messaging.jobs.failure_log import FailureLog, log_job_error
from palm.messaging.jobs.job_counts import JobCounts
from palm.messaging.jobs.job_dead_letters import JobDeadLetters
from palm.messaging.jobs.list_feed import ListFeed
from palm.messaging.jobs.live_reading import LivePacer, LiveReading
from palm.messaging.jobs.payload_encoder import PayloadEncoder
from palm.messaging.jobs.result_buffer import (
    Chunk,
    Ending,
    Outcome,
    PartialResults,
    ReducedIndexes,
    ResultBuffer,
    totals_of,
)
from palm.messaging.jobs.retained_payloads import RetainedPayloads
from palm.messaging.jobs.streamed_results import StreamedResults
from palm.messaging.message_errors import with_reduction_key
from palm.messaging.middleware import JobScope
from palm.messaging.options import Errors
from palm.messaging.origin import Origin
from palm.messaging.payloads import ResultDecoder, results_have_marks
from palm.runtime.client.engine import ClientEngine
from palm.runtime.client.tally import length_of
from palm.runtime.client.world import ClientWorld, Feed, Offer

FeedFactory = Callable[[Offer, Callable[["BaseException | None"], None]], Feed]
"""A factory for the object that reads a job's payload iterable. The factory is called on the I/O thread with two
callbacks: one for payloads and one for the end of the iterable.
"""

MessageMetadata = Callable[[range], Sequence[bytes] | None]
"""A callback that returns the encoded metadata of individual messages, given their sequence numbers. The callback runs
on the I/O thread, once for each group of payloads that has been read, and must not block or raise.
"""


STREAM_OVERTIME_S = 3_600
"""How long a nested stream may outlive the timeout of its function's caller. Its own timeout bounds only each wait."""


class JobRunner:
    """Passes a job's payloads from the user's iterable to the client engine, which runs on the I/O thread, and the
    results from the engine to the thread that consumes them.

    Results are buffered until the caller pops them, up to the job's limit on messages in flight. If the caller abandons
    the results after the first `pop`, the job is cancelled. If the caller abandons them before any `pop`, the job runs
    to completion, its results are discarded and its failures are logged.

    This class uses no lock. Where the caller's thread and the I/O thread can race, each sets its own flag before it
    reads the other thread's flag, so at least one of them sees both flags set.
    """

    def __init__(
        self,
        source: Iterable[bytes] | AsyncIterable[bytes],
        spec: JobSpec,
        route_text: RouteText,
        *,
        ordered: bool,
        errors: Errors,
        returns: Any,
        max_payload_bytes: int,
        dead_letter_store: DeadLetterStore | None,
        on_closed: Callable[[JobRunner], None],
        message_metadata: MessageMetadata | None,
    ) -> None:
        """`on_closed` is called when a job whose results are being discarded has finished."""
        if errors not in ("raise", "yield", "skip"):
            raise ValueError(f"errors is {errors!r}; it must be 'raise', 'yield' or 'skip'")
        self.spec = spec
        self.route = spec.route
        self.ordered = ordered
        self.errors: Errors = errors
        self.reduces = False
        """Whether the route has a reduction. This is set before the first payload is read."""

        # Who has submitted the job.
        self.client: object = None
        """A reference that keeps the client alive while the job runs, because a client closes when it is
        garbage-collected.
        """
        self.origin: Origin | None = None
        """The server function that streams this job's results, if any."""
        self.scope: JobScope | None = None
        """The middleware that is active for this job, from submission until the result iterator ends."""
        self.is_part_of_named_job = False
        """Whether this job sends messages on behalf of a named job. If so, the named job runs the middleware and
        handles the dead letters, and this job does neither.
        """
        self._wake: Callable[[], None] = lambda: None
        self._watchers: list[Callable[[], None]] = []
        self._on_closed = on_closed

        # The job in the engine.
        self.engine: ClientEngine | None = None
        self.number: int | None = None
        self._world: ClientWorld | None = None
        self.was_submitted = False
        self.is_ready = False
        self.has_ended = False
        self.is_closed = False
        """Whether the job has ended and no more results will be consumed."""
        self._is_cancelled = False
        self.error: BaseException | None = None
        """The error that made the whole job fail. Either the job was refused, or its payload iterable raised an
        exception. The error is raised after the last result.
        """

        # The payloads.
        self.source = source
        self.payloads = RetainedPayloads(source)
        self.encoder = PayloadEncoder(self.route[0], max_payload_bytes, self.payloads)
        self._length = length_of(source)
        self._message_metadata = message_metadata
        self._offered = 0
        self._feed: Feed | None = None
        self._make_feed: FeedFactory | None = None
        self._source_has_ended = False
        self._source_error: PalmError | None = None

        # The results.
        self.buffer = ResultBuffer(self.route, ordered=ordered, report_interval=max(1, spec.window >> 2))
        self.decoder = None if returns is None else ResultDecoder(returns)
        self.counts = JobCounts()
        self.dead_letters = JobDeadLetters(route_text, dead_letter_store)
        self._consumer = Consumer()
        self._is_reading = False
        self.is_abandoned = False
        """Whether the caller has stopped reading results, so that the remaining ones are discarded."""
        self._failure_log: FailureLog | None = None
        self._streamed_results: StreamedResults | None = None
        self.is_live = False
        """Whether the job is a live stream. This is set before the first result or error is delivered."""
        self._on_live: Callable[[], None] | None = None
        self.live_pacer: LivePacer | None = None
        """Sets the windows of a live stream in place of this client. Assign it in the callback of `when_live`."""

    # -- setup and consumption ----------------------------------------------------------------------------------------

    def stream_results(self, origin: Origin | None = None, affinity: bytes = b"", *, accepts_live: bool = True) -> None:
        """Deliver the results of the job's only message while its function is still running.

        Call this before submitting the job. Dropping the result iterator then cancels the job, even if iteration has
        not started. Without `accepts_live`, a function with `live=True` refuses the message.
        """
        self.spec.accepts_live = accepts_live
        self._streamed_results, self.spec.early = StreamedResults(), True
        self.spec.affinity = affinity
        self._consumer.choose("caller")
        self.origin = origin
        if origin is not None and origin.patience_s is not None:
            self.spec.overtime_s = STREAM_OVERTIME_S
            self.spec.deadline = int((origin.patience_s + STREAM_OVERTIME_S) * 1e9)

    def when_live(self, callback: Callable[[], None] | None) -> None:
        """Call `callback` once the job is known to be a live stream, before its first result. Use on the I/O thread.

        None removes the callback.
        """
        if self.is_live and callback is not None:
            callback()
        else:
            self._on_live = callback

    def attach(self, wake: Callable[[], None], make_feed: FeedFactory | None) -> None:
        """Set the callbacks that depend on who submits the job, before the job is opened.

        `wake` is called when the job's state changes, and when outcomes arrive after `pop` returned None. `make_feed`
        replaces the default reader of the payload iterable.
        """
        self._wake, self._make_feed = wake, make_feed

    def open(self, world: ClientWorld, engine: ClientEngine) -> None:
        """Open the job in the engine. Runs on the I/O thread."""
        self._world, self.engine = world, engine  # set before the flags below are read: see the class docstring
        self.number = engine.new_number()
        self.buffer.job_id = f"{engine.node.peer}/{self.number}"
        if self._length is not None:
            engine.tally.totals[self.number] = self._length
        if self.origin is not None:
            engine.tally.add_call(self.origin.function, self.route[0])
        if self.spec.accepts_live:
            engine.live_readers[self.number] = self._deliver_live
        engine.open(self.number, self, self.spec, self._deliver_early if self.spec.early else None)
        if self._is_cancelled:
            engine.cancel(self.number)
        if self._source_error is not None:
            self._source_ended(self._source_error)
        if self.is_abandoned:
            self._start_discarding()
        self._notify()

    def pop(self) -> Outcome | None:
        """Return the next outcome, in order if the job is ordered, or None if none is available yet."""
        if not self._is_reading and not self._claim_results():
            return None
        buffer = self.buffer
        outcome = buffer.pop()
        if buffer.consumed >= buffer.report_interval:
            self.report_consumed()
        return outcome

    def claim_outcomes(self) -> None:
        """Keep each payload until the caller has read its outcome. Raises ValueError if results were already read."""
        if self._is_reading or self._streamed_results is not None:
            raise ValueError(
                "outcomes() must be called once, on a job from submit or map whose results you have not read"
            )
        self._consumer.wants_outcomes = True
        self._claim_results()

    def pop_chunk(self) -> Chunk | None:
        """Return the next batch of outcomes, or None if there is none yet.

        The caller must then mark the outcomes as consumed with `report_chunk` or `count_message`.
        """
        return self.buffer.pop_chunk() if self._is_reading or self._claim_results() else None

    def count_message(self, ending: Ending) -> None:
        self.buffer.count_message(ending)
        if self.buffer.consumed >= self.buffer.report_interval:
            self.report_consumed()

    def report_chunk(self, chunk: Chunk) -> None:
        self.report(*totals_of(chunk))

    def _new_buffer(self) -> ResultBuffer:
        return ResultBuffer(self.route, ordered=self.ordered, report_interval=self.buffer.report_interval)

    def take_scope(self) -> JobScope | None:
        """Return the job's active middleware scope. The caller becomes responsible for finishing the middleware. Later
        calls return None.
        """
        scope, self.scope = self.scope, None
        return scope

    def take_error(self) -> BaseException | None:
        """Return and clear the error that failed the whole job, if any."""
        error, self.error = self.error, None
        return error

    def report_consumed(self) -> None:
        """Report to the client engine how many results the caller has consumed. Called periodically, and before the
        caller waits.
        """
        self.report(*self.buffer.count())

    def report(self, outcomes: int, results: int, payload_bytes: int) -> None:
        """Report that the caller has consumed outcomes, so that the job can send more messages. `outcomes` is the
        number of outcomes consumed. `results` is the number of those outcomes that succeeded, and `payload_bytes` is
        the total size of their results.
        """
        if not outcomes or self._world is None or self.engine is None or self.number is None:
            return
        engine, number = self.engine, self.number

        def report() -> None:
            engine.taken(number, outcomes, results, payload_bytes)
            self.counts.refresh(self.engine, self.number)
            job = engine.node.jobs.get(number)
            if job is not None:
                self.buffer.report_interval = max(1, job.window.size >> 2)

        with suppress(ClientClosed):  # the window no longer matters
            self._world.submit(report)

    # -- reading and encoding the payloads ----------------------------------------------------------------------------

    def demand(self, count: int, until_bytes: int) -> None:
        if self.has_ended or self._source_error is not None:
            return
        if self.reduces and self.engine is not None and self.number is not None:
            self.payloads.discard_below(self.engine.node.jobs[self.number].watermark)
        elif self._consumer.kept_bytes > self.spec.window_bytes and not self._consumer.is_chosen:
            self._consumer.deferred_demand.append((count, until_bytes))
            if self._consumer.is_chosen:  # read again after the append: see the class docstring
                self._resume_demand()
            return
        if self._feed is None:
            assert self._world is not None
            self._read_declarations()
            if self._make_feed is not None:
                self._feed = self._make_feed(self._offer, self._source_ended)
            elif self._is_source_in_memory and self.engine is not None:
                call_soon = self.engine.host.call_soon
                self._feed = ListFeed(self.encoder.encode_all(self.source), self._offer, self._source_ended, call_soon)
            else:
                self._feed = self._world.feed(self.encoder.encode_all(self.source), self._offer, self._source_ended)
        self._feed.demand(count, until_bytes)

    def _resume_demand(self) -> None:
        deferred, self._consumer.deferred_demand = self._consumer.deferred_demand, []
        if deferred:
            self.demand(sum(count for count, _ in deferred), deferred[-1][1])

    def _read_declarations(self) -> None:
        if self.engine is not None and self.number is not None:
            self.reduces = self.engine.reduces(self.number)
            self.encoder.form = self.engine.directory.declared(self.route[0]).argument
            if self.decoder is None and results_have_marks(self.engine.directory, self.route):
                self.decoder = ResultDecoder(bytes)
            if self.decoder is not None:
                self.decoder.read_declarations(self.engine.directory, self.route)

    def _offer(self, payloads: list[bytes], withheld: int) -> None:
        if self.engine is not None and self.number is not None:
            sequences = range(self._offered, self._offered + len(payloads))
            self._offered = sequences.stop
            if self.payloads.by_sequence is not None and not self._consumer.is_chosen:
                self._consumer.kept_bytes += sum(map(len, payloads))
            metadata = None if self._message_metadata is None else self._message_metadata(sequences)
            if self.live_pacer is not None:
                self.engine.limit_first_live_window(self.number, self.live_pacer.window_bytes)
            self.engine.offer(self.number, payloads, withheld=withheld, metadata=metadata)

    def _source_ended(self, error: BaseException | None) -> None:
        if self._source_has_ended:
            return
        self._source_has_ended = True
        if self.engine is not None and self.number is not None:
            if error is not None and not self.has_ended:
                self.error = error
            self.engine.source_ended(self.number)

    def fail_source(self, error: PalmError) -> None:
        """Stop reading the job's payload iterable, and report `error` as the reason."""
        self._source_error = error  # set before `_world` is read; `open` does the reverse
        if self._world is not None:
            self._world.submit(lambda: self._source_ended(error))

    def stop_source(self) -> None:
        if self._feed is not None:
            self._feed.stop()

    def _choose_consumer(self, consumer: Literal["caller", "nobody"]) -> None:
        """Set the consumer of the job's results, unless it has one, and release what was waiting for that."""
        self._consumer.choose(consumer)
        if not self._consumer.wants_outcomes:
            self.payloads.discard_all()
        if self._consumer.deferred_demand and self._world is not None:
            with suppress(ClientClosed):
                self._world.submit(self._resume_demand)

    @property
    def _is_source_in_memory(self) -> bool:
        """Whether the job's payloads can be read without blocking and need no encoding. This is true of a list or tuple
        that holds either bytes objects or at most one payload.

        Only the first element's type is checked.
        """
        source: Any = self.source
        return type(source) in (list, tuple) and (len(source) < 2 or type(source[0]) is bytes)

    # -- JobSink: called by the engine on the I/O thread --------------------------------------------------------------

    def ready(self) -> None:
        self.is_ready = True
        self._note_if_live()
        self._wake()

    def deliver(self, outcomes: Deliver) -> None:
        sequences, payloads, statuses = outcomes.sequences, outcomes.payloads, outcomes.statuses
        if statuses is not None and not self.is_part_of_named_job:
            self.dead_letters.collect(outcomes, self.engine, self.number, self.spec.metadata)
        if self._failure_log is not None:
            self._discard_chunk((sequences, payloads, statuses))
            return
        keys = outcomes.keys
        if keys and statuses is not None:
            payloads = [
                with_reduction_key(payload, keys.get(sequence))
                for sequence, payload in zip(sequences, payloads, strict=True)
            ]
        if outcomes.emitted:
            sequences = ReducedIndexes(sequences)
            sequences.keys = outcomes.result_keys
        elif self.reduces:
            self.payloads.set_aside(sequences)
        chunk: Chunk = (sequences, payloads, statuses)
        if self._streamed_results is not None:
            self._note_if_live()
            chunk, error = self._streamed_results.filter_final(chunk, self.route)
            self.error = error if self.error is None else self.error
        self._put(chunk, outcomes.in_order)

    def _deliver_early(self, results: Early, peer: Peer) -> None:
        streamed, engine = self._streamed_results, self.engine
        if streamed is None or engine is None or self._failure_log is not None:
            return
        chunk = streamed.filter_partial(results, peer)
        if chunk is not None:
            self._put(chunk)
        if not streamed.differing:
            return
        # Not at once: if these results precede a failure, the caller should get that failure, which follows now.
        number, followed = results.number, streamed.followed
        if followed in streamed.differing:  # the instance has begun another run, so the followed one is over
            engine.host.call_soon(partial(engine.cancel, number))
        else:
            engine.host.call_soon(partial(engine.cancel_if_run_is_lost, number, followed, streamed.has_gap))

    def _deliver_live(self, results: tuple[bytes, ...]) -> None:
        assert self._world is not None and self.engine is not None and self.number is not None, "the job is open"
        if self._failure_log is not None:
            return
        self._note_if_live()
        if self.live_pacer is not None:
            self.live_pacer.on_received(results)
        elif self.buffer.on_live_taken is None:
            self.buffer.on_live_taken = LiveReading(self._world, self.engine, self.number).on_taken
        self._put(([0], [PartialResults(results)], [Status.MANY]))

    def report_live_read(self, count: int, size_bytes: int, limit_bytes: int) -> None:
        """For a `live_pacer`, report more results as read, and open a window of at most `limit_bytes`."""
        assert self._world is not None and self.engine is not None and self.number is not None, "the job is open"
        with suppress(ClientClosed):  # the window no longer matters
            self._world.submit(partial(self.engine.report_live_read, self.number, count, size_bytes, limit_bytes))

    def _note_if_live(self) -> None:
        if self.is_live or not self.spec.accepts_live or self.engine is None or self.number is None:
            return
        self.is_live = self.engine.is_live(self.number)
        if self.is_live and self._on_live is not None and not self.is_abandoned:
            self._on_live()

    def _put(self, chunk: Chunk, in_order: bool = True) -> None:
        if self.buffer.put(chunk, in_order) and self.engine is not None:
            # Wake the caller later. If it woke while the I/O thread is still busy, the two would compete for the GIL.
            self.engine.host.call_soon(self._wake)

    def ended(self, error: PalmError | None) -> None:
        if self.error is None:
            self.error = error
        if self._feed is not None:
            self._feed.stop()
        self._feed = self._make_feed = None  # breaks reference cycles, so that a dropped job is freed at once
        self.counts.refresh(self.engine, self.number)
        self.has_ended = True
        if self._failure_log is not None:
            self._close()
        elif self.engine is None and self.is_abandoned:
            self._log_start_error()
        self._notify()

    def _notify(self) -> None:
        self._wake()
        for watcher in self._watchers:
            watcher()

    # -- methods for `Job` and the client -----------------------------------------------------------------------------

    @property
    def ledger(self) -> Ledger:
        """The job's current message counts. See `Job.ledger`."""
        self.counts.refresh(self.engine, self.number)
        return self.counts.ledger

    @property
    def emitted(self) -> int:
        """The number of results that the route's reductions have produced. See `Job.emitted`."""
        self.counts.refresh(self.engine, self.number)
        return self.counts.emitted

    def cancel(self) -> None:
        """Cancel the job and notify its servers. See `Job.cancel`."""
        self._is_cancelled = True  # set before `number` is read; `open` does the reverse
        if self._world is not None and self.engine is not None and self.number is not None and not self.has_ended:
            engine, number = self.engine, self.number
            self._world.submit(lambda: engine.cancel(number))

    def describe(self) -> str:
        """Describe what the job is waiting for, for error messages."""
        if self.engine is None or self.number is None:
            return "the job was not submitted"
        return self.engine.describe(self.number)

    # -- ownership of the results -------------------------------------------------------------------------------------

    @property
    def has_reader(self) -> bool:
        """Whether the caller has started consuming the results."""
        return self._consumer.is_caller

    def stop(self) -> None:
        """Cancel the job and discard its remaining results. Thread-safe."""
        self._consumer.choose("caller")
        self.abandon_results()
        self.cancel()

    def fail_reading(self, error: PalmError) -> None:
        """Cancel the job, because its buffer is inconsistent. The caller's next read raises `error`."""
        self.error, self.buffer = error, self._new_buffer()
        self.stop()

    def abandon_results(self) -> None:
        """Discard the remaining results. Thread-safe and idempotent.

        If the caller had started consuming the results, the job is cancelled. Otherwise the job runs to completion.
        """
        self._choose_consumer("nobody")
        if self.is_abandoned or self.is_closed:
            return
        self.is_abandoned = True  # set before `_world` is read; `open` does the reverse
        self._is_reading = False
        if self.has_reader:
            self.report_consumed()
            self.buffer.ready.clear()
        if self.engine is None and self.has_ended:
            self._log_start_error()
        if self._world is not None:
            with suppress(ClientClosed):  # the job has already stopped
                self._world.submit(self._start_discarding)

    def _log_start_error(self) -> None:
        """Log the error of a job that never started, since no caller will see it."""
        if not (self.has_reader or self._watchers) and (error := self.take_error()) is not None:
            log_job_error(logging.getLogger("palm.client"), self.route, error)

    def disown_after_fork(self) -> None:
        """Mark the job as closed in a forked child process, because the job belongs to the parent process."""
        self.buffer = self._new_buffer()
        self.is_closed = self.has_ended = True
        self.error = ClientClosed(f"the job to {self.route[0]} belongs to the process that submitted it")

    def watch(self, watcher: Callable[[], None]) -> None:
        """Call `watcher` on the I/O thread when the job is opened, when it ends and when it is closed."""
        self._watchers.append(watcher)

    def _start_discarding(self) -> None:
        """Start discarding the job's results. This method runs on the I/O thread, and only its first call has an
        effect.
        """
        if self._failure_log is not None or self.is_closed or self.engine is None or self.number is None:
            return
        # A caller that stops iterating cancels the job on purpose, so its failures are not logged.
        should_log = not self.has_reader and self.errors != "skip"
        self._failure_log = FailureLog(self.route, logging.getLogger("palm.client") if should_log else None)
        buffer, self.buffer = self.buffer, self._new_buffer()
        if self.has_reader:
            if not self.has_ended:
                self.engine.cancel(self.number)
        else:
            for chunk in buffer.all_chunks():
                self._discard_chunk(chunk)
        if self.has_ended:
            self._close()
            self._notify()

    def _discard_chunk(self, chunk: Chunk) -> None:
        """Count the outcomes as consumed and log the failures among them."""
        assert self.engine is not None and self.number is not None and self._failure_log is not None, (
            "only an open job has results"
        )
        sequences, payloads, statuses = chunk
        count, successes, size = totals_of(chunk)
        self.engine.taken(self.number, count, successes, size)
        if statuses is not None and successes < count:
            self._failure_log.log_failures(sequences, payloads, statuses, self.engine.host.now())

    def _close(self) -> None:
        """Finish a job that has ended and whose results are being discarded. The remaining results count as
        delivered.
        """
        if self.is_closed:
            return
        self.counts.refresh(self.engine, self.number)
        self.counts.engine_ledger = self.counts.engine_ledger.all_taken()
        if self.engine is not None and self.number is not None:
            self.engine.close(self.number)
        self.is_closed = True
        self._on_closed(self)
        if self._failure_log is not None:
            self._failure_log.log_totals(self.counts.engine_ledger, None if self._watchers else self.error)

    def _claim_results(self) -> bool:
        """Make the caller the consumer of the job's results. Returns False if the caller has already abandoned the
        results.
        """
        self._choose_consumer("caller")
        if not self._consumer.is_caller:
            raise PalmError(
                f"the results of the job to {self.route[0]} were dropped because nothing was iterating over them: "
                "iterate before closing the client, and do not call job.wait() first"
            )
        self._is_reading = not self.is_abandoned
        return self._is_reading
