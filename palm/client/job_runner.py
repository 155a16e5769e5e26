"""A job as its caller sees it: an iterator of results with a ledger.

`Job` stands between the host's thread, which delivers results, and the caller's, which takes them. `palm.client.client`
opens it.
"""

from __future__ import annotations

import logging
from collections import deque
from typing import Any, AsyncIterable, Callable, Iterable, Iterator

from palm.client.dead_letters import DeadLetter, DeadLetterStore
from palm.client.given_results import GivenResults
from palm.client.list_feed import ListFeed
from palm.client.options import Errors
from palm.client.outcomes import dead_letters_of, named
from palm.client.payloads import Values, encoded_payload
from palm.client.result_buffer import Chunk, Outcome, ResultBuffer
from palm.client.unattended_log import UnattendedLog, log_reason
from palm.core.client.window import WINDOW
from palm.core.effect import Deliver
from palm.core.limits import MAX_PAYLOAD_BYTES, WINDOW_BYTES
from palm.core.message import Early, Status, results_bytes
from palm.core.route import Route, RouteText
from palm.errors import ClientClosed, PalmError
from palm.observe.ledger import Ledger
from palm.runtime.client.engine import ClientEngine
from palm.runtime.client.world import ClientWorld, Feed, Offer

CALLER, NOBODY = "caller", "nobody"
"""Who takes the results of a job."""

MAX_DEAD_LETTERS = 1_000
"""How many dead letters a job keeps for its caller."""

FeedMaker = Callable[[Offer, Callable[["BaseException | None"], None]], Feed]
"""Makes the feed of a job. Gets two callbacks, for payloads and for the end of the source. Called on the host's
thread."""


class JobRunner:
    """A job: its options, its ledger and its end. Made by `Client.job`, and started by `Client.submit`.

    `errors` says what happens to messages that end without a result. "raise": the error is raised from `next`, and a
    later `next` goes on with the rest. "yield": the error object comes in place of the result. "skip": only the ledger
    counts them.

    Results wait, up to a window of them, for whoever holds the iterator that `submit` returned. From its first `next`
    on the results belong to that iterator: to stop then, by `break`, `close` or dropping it, cancels the job. If nobody
    has begun to iterate, the job runs to its end without a caller as soon as the iterator is dropped, `wait` is called,
    the client is closed, or the program ends.
    """

    def __init__(
        self,
        source: Iterable[bytes] | AsyncIterable[bytes],
        route: Route,
        *,
        ordered: bool = False,
        errors: Errors = "raise",
        deadline_s: float | None = None,
        at_most_once: bool = False,
        window: int = WINDOW,
        window_bytes: int = WINDOW_BYTES,
        max_payload_bytes: int = MAX_PAYLOAD_BYTES,
        letters: DeadLetterStore | None = None,
        route_text: RouteText | None = None,
        trace: bytes = b"",
        session: str = "",
        values: Values | None = None,
    ) -> None:
        if errors not in ("raise", "yield", "skip"):
            raise ValueError(f"errors is {errors!r}; it takes 'raise', 'yield' or 'skip'")
        self.source = source
        self.route = route
        self.ordered = ordered
        self.errors: Errors = errors
        self.deadline_s = deadline_s
        self.at_most_once = at_most_once
        self.window = window
        self.window_bytes = window_bytes
        self.max_payload_bytes = max_payload_bytes
        self.trace = trace
        self.session = session
        self.values = values
        self._route_text = route_text or [str(stage) for stage in route]
        self._letters = letters
        self._dead: deque[DeadLetter] = deque(maxlen=MAX_DEAD_LETTERS)
        self.number: int | None = None
        self.was_submitted = False
        self.is_ready = False
        self.has_ended = False
        self.is_over = False
        """The job has ended, and nobody will take any more results."""
        self.error: BaseException | None = None
        """Why the whole job failed: it was refused, or its source raised. Raised after the last result."""

        self.engine: ClientEngine | None = None
        self._world: ClientWorld | None = None
        self._feed: Feed | None = None
        self._make_feed: FeedMaker | None = None
        self._wake: Callable[[], None] = lambda: None
        self._watchers: list[Callable[[], None]] = []
        self._forget: Callable[[JobRunner], None] = lambda job: None
        self._consumer: dict[str, str] = {}  # of one entry: `setdefault` decides it for all threads
        self._source_has_ended = False
        self._lost_source: PalmError | None = None
        self._is_taking = False
        self.is_abandoned = False
        """Nobody will take any more results."""
        self._is_cancelled = False
        self._unattended: UnattendedLog | None = None
        self._given: GivenResults | None = None
        self._piece = max(1, window >> 2)
        self.buffer = self._new_buffer()
        self._last_ledger = Ledger()
        self._emitted = 0

    # -- for whoever opens it -----------------------------------------------------------------------------------------

    def stream_results(self) -> None:
        """Give the results of its one message while the function goes on. They are the caller's from the beginning, so
        dropping them cancels the job. Called before the job is submitted."""
        self._given = GivenResults()
        self._consumer["is"] = CALLER

    def attach(
        self, wake: Callable[[], None], forget: Callable[[JobRunner], None], make_feed: FeedMaker | None = None
    ) -> None:
        """Called before the job is opened. `wake` is called when there is something new; for outcomes, only after `pop`
        found none. `forget` is called when the job is over and nobody has taken its results. `make_feed` reads the
        source if the world's own feed cannot."""
        self._wake, self._forget, self._make_feed = wake, forget, make_feed

    def open(self, world: ClientWorld, engine: ClientEngine) -> None:
        """Open the job, on the host's thread."""
        self._world, self.engine = world, engine  # before the looks at what was asked for meanwhile
        self.number = engine.new_number()
        engine.open(
            self.number,
            self,
            self.route,
            window=self.window,
            window_bytes=self.window_bytes,
            deadline=None if self.deadline_s is None else int(self.deadline_s * 1e9),
            at_most_once=self.at_most_once,
            trace=self.trace,
            session=self.session,
            early=None if self._given is None else self._deliver_early,
        )
        if self._is_cancelled:
            engine.cancel(self.number)
        if self._lost_source is not None:
            self._source_ended(self._lost_source)
        if self.is_abandoned:
            self._drop_results()
        self._notify()

    def pop(self) -> Outcome | None:
        """The next outcome, in the wanted order; None if there is none now."""
        if not self._is_taking and not self._claim_results():
            return None
        buffer = self.buffer
        outcome = buffer.pop()
        if buffer.taken >= self._piece:
            self.report_taken()
        return outcome

    def _new_buffer(self) -> ResultBuffer:
        return ResultBuffer(self.route, ordered=self.ordered, piece=self._piece)

    def report_taken(self) -> None:
        """Report what was taken. Called before the caller waits, and from time to time."""
        self.report(*self.buffer.count())

    def report(self, outcomes: int, results: int, payload_bytes: int) -> None:
        """The caller has taken this many outcomes. `results` of them are results, with `payload_bytes`."""
        if not outcomes or self._world is None or self.engine is None or self.number is None:
            return
        engine, number = self.engine, self.number

        def report() -> None:
            engine.taken(number, outcomes, results, payload_bytes)
            self._refresh_ledger()
            job = engine.node.jobs.get(number)
            if job is not None:
                self._piece = self.buffer.piece = max(1, job.window.size >> 2)

        try:
            self._world.submit(report)
        except ClientClosed:
            pass  # its window does not matter any more

    # -- JobSink: on the host's thread --------------------------------------------------------------------------------

    def ready(self) -> None:
        self.is_ready = True
        self._wake()

    def demand(self, count: int, until_bytes: int) -> None:
        if self.has_ended:
            return
        if self._feed is None:
            assert self._world is not None
            if self._make_feed is not None:
                self._feed = self._make_feed(self._offer, self._source_ended)
            elif self._is_source_in_memory and self.engine is not None:
                soon = self.engine.host.call_soon
                self._feed = ListFeed(self._encoded_payloads(), self._offer, self._source_ended, soon)
            else:
                self._feed = self._world.feed(self._encoded_payloads(), self._offer, self._source_ended)
        self._feed.demand(count, until_bytes)

    def deliver(self, outcomes: Deliver) -> None:
        sequences, payloads, statuses = outcomes.sequences, outcomes.payloads, outcomes.statuses
        dead = dead_letters_of(sequences, payloads, statuses, self._route_text)
        if dead:
            self._dead.extend(dead)
            if self._letters is not None and self.engine is not None and self.number is not None:
                self._letters.keep(self.engine.node.peer, self.number, dead)
        if self._unattended is not None:
            self._drop((sequences, payloads, statuses))
            return
        keys = outcomes.keys
        if keys and statuses is not None:
            payloads = [
                named(payload, keys.get(sequence)) for sequence, payload in zip(sequences, payloads, strict=True)
            ]
        chunk: Chunk = (sequences, payloads, statuses)
        if self._given is not None:
            chunk, error = self._given.rest(chunk, self.route)
            self.error = self.error or error
        self._put(chunk, outcomes.in_order)

    def _deliver_early(self, results: Early) -> None:
        chunk = None if self._given is None else self._given.next(results)
        if chunk is not None and self._unattended is None:
            self._put(chunk)

    def _put(self, chunk: Chunk, in_order: bool = True) -> None:
        if self.buffer.put(chunk, in_order) and self.engine is not None:
            # Soon, not now: a caller that wakes while this thread has work only gets into its way.
            self.engine.host.call_soon(self._wake)

    def ended(self, error: PalmError | None) -> None:
        if self.error is None:
            self.error = error
        if self._feed is not None:
            self._feed.stop()
            self._feed = None  # it holds us: who lets go of a job waits for no garbage collector
        self._refresh_ledger()
        self.has_ended = True
        if self._unattended is not None:
            self._close()
        elif self.engine is None and self.is_abandoned:
            self._log_start_error()
        self._notify()

    def _notify(self) -> None:
        self._wake()
        for watcher in self._watchers:
            watcher()

    def _offer(self, payloads: list[bytes], withheld: int) -> None:
        if self.engine is not None and self.number is not None:
            self.engine.offer(self.number, payloads, withheld=withheld)

    def _source_ended(self, error: BaseException | None) -> None:
        if self._source_has_ended:
            return
        self._source_has_ended = True
        if self.engine is not None and self.number is not None:
            if error is not None and not self.has_ended:
                self.error = error
            self.engine.source_ended(self.number)

    def _refresh_ledger(self) -> None:
        if self.engine is not None and self.number is not None:
            self._last_ledger = self.engine.ledger(self.number) or self._last_ledger
            self._emitted = max(self._emitted, self.engine.emitted(self.number))

    # -- for callers --------------------------------------------------------------------------------------------------

    @property
    def ledger(self) -> Ledger:
        """The counts now. Results that were taken a moment ago, up to a quarter of a window, still count as in
        flight."""
        self._refresh_ledger()
        return self._last_ledger

    @property
    def emitted(self) -> int:
        """How many results reductions have given so far, in all stages."""
        self._refresh_ledger()
        return self._emitted

    @property
    def dead_letters(self) -> list[DeadLetter]:
        """The last 1,000 dead letters of the job, each with payload, route and evidence. `palm dlq` has all of them."""
        return list(self._dead)

    def cancel(self) -> None:
        """Cancel the job: messages in flight end as failed (`JobCancelled`), and the servers are told."""
        self._is_cancelled = True  # before the look: who opens it looks at this after it
        if self._world is not None and self.engine is not None and self.number is not None and not self.has_ended:
            engine, number = self.engine, self.number
            self._world.submit(lambda: engine.cancel(number))

    def fail_source(self, error: PalmError) -> None:
        """The source can give nothing more, because of `error`."""
        self._lost_source = error  # before the look: who opens it looks at this after it
        if self._world is not None:
            self._world.submit(lambda: self._source_ended(error))

    def stop_source(self) -> None:
        if self._feed is not None:
            self._feed.stop()

    def describe(self) -> str:
        """What the job waits for, in words."""
        if self.engine is None or self.number is None:
            return "the job was not submitted"
        return self.engine.describe(self.number)

    # -- who takes the results ----------------------------------------------------------------------------------------

    @property
    def is_taken(self) -> bool:
        """Whether somebody has begun to take the results."""
        return self._consumer.get("is") == CALLER

    def stop(self) -> None:
        """Cancel the job: nobody wants more results. From any thread."""
        self._consumer.setdefault("is", CALLER)
        self.abandon_results()
        self.cancel()

    def abandon_results(self) -> None:
        """Nobody will take any more results. Cancels the job if its results were being taken; otherwise it runs to its
        end. From any thread; may be called again."""
        self._consumer.setdefault("is", NOBODY)
        if self.is_abandoned or self.is_over:
            return
        self.is_abandoned = True  # before the look: who opens it looks at this after it
        self._is_taking = False
        if self.is_taken:
            self.report_taken()
            self.buffer.ready.clear()
        if self.engine is None and self.has_ended:
            self._log_start_error()
        try:
            if self._world is not None:
                self._world.submit(self._drop_results)
        except ClientClosed:
            pass  # nothing of it runs any more

    def _log_start_error(self) -> None:
        """Log the error of a job that never began, as nobody will ask for it."""
        if self.error is not None and not (self.is_taken or self._watchers):
            error, self.error = self.error, None
            log_reason(logging.getLogger("palm.client"), self.route, error)

    def disown_after_fork(self) -> None:
        """This process is a fork, and the job belongs to its parent."""
        self.buffer = self._new_buffer()
        self.is_over = self.has_ended = True
        self.error = ClientClosed(f"the job to {self.route[0]} belongs to the process that submitted it")

    def watch(self, watcher: Callable[[], None]) -> None:
        """Call `watcher` on the host's thread when the job was opened, and when it has ended."""
        self._watchers.append(watcher)

    def _drop_results(self) -> None:
        """On the host's thread, once."""
        if self._unattended is not None or self.is_over or self.engine is None or self.number is None:
            return
        # Who has taken some and stops knows what that costs, and is told of no failures.
        told = not self.is_taken and self.errors != "skip"
        self._unattended = UnattendedLog(self.route, logging.getLogger("palm.client") if told else None)
        buffer, self.buffer = self.buffer, self._new_buffer()
        if self.is_taken:
            if not self.has_ended:
                self.engine.cancel(self.number)
        else:
            for chunk in buffer.untouched():
                self._drop(chunk)
        if self.has_ended:
            self._close()

    def _drop(self, chunk: Chunk) -> None:
        """Count outcomes as taken, and log failures."""
        assert self.engine is not None and self.number is not None and self._unattended is not None, "it was opened"
        sequences, payloads, statuses = chunk
        if statuses is None:
            self.engine.taken(self.number, len(sequences), len(sequences), sum(map(len, payloads)))
            return
        good = sum(status in (Status.OK, Status.MANY) for status in statuses)
        self.engine.taken(self.number, len(sequences), good, sum(map(results_bytes, payloads, statuses)))
        if good < len(sequences):
            self._unattended.failures(sequences, payloads, statuses, self.engine.host.now())

    def _close(self) -> None:
        """The job has ended and nobody takes its results. They count as delivered."""
        if self.is_over:
            return
        ledger = self.ledger
        self._last_ledger = ledger.all_taken()
        if self.engine is not None and self.number is not None:
            self.engine.close(self.number)
        self.is_over = True
        self._forget(self)
        if self._unattended is not None:
            self._unattended.end(self._last_ledger, None if self._watchers else self.error)

    # -- taking -------------------------------------------------------------------------------------------------------

    def _claim_results(self) -> bool:
        """Called at the first look for a result, and after the last one. Returns whether the caller takes the
        results."""
        if self._consumer.setdefault("is", CALLER) != CALLER:
            raise PalmError(
                f"the results of the job to {self.route[0]} were dropped, as nobody had begun to take them: iterate "
                "before the client is closed, and instead of job.wait()"
            )
        self._is_taking = not self.is_abandoned
        return self._is_taking

    @property
    def _is_source_in_memory(self) -> bool:
        """Whether reading the source takes neither time nor memory: a single payload, or a list of bytes. The first one
        tells what the others are."""
        source: Any = self.source
        return type(source) in (list, tuple) and (len(source) < 2 or type(source[0]) is bytes)

    def _encoded_payloads(self) -> Iterator[bytes]:
        """The source, with every payload checked before it is PALM's."""
        limit = self.max_payload_bytes
        assert isinstance(self.source, Iterable), "the feed of any other is its client's"
        for place, payload in enumerate(self.source):
            if type(payload) is not bytes or len(payload) > limit:  # `encode` costs a call
                payload = self.encode(place, payload)
            yield payload

    def encode(self, place: int, payload: object) -> bytes:
        """Message `place` of the job as bytes. Raises TypeError or PayloadTooLarge if it cannot be sent."""
        what = f"message {place} of the job to {self.route[0]}"
        return encoded_payload(payload, self.max_payload_bytes, what)


def closed() -> ClientClosed:
    return ClientClosed("the client is closed: make a new one, or use it inside its `with` block")
