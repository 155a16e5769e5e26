"""Jobs whose source and caller are elsewhere: at a client in another language, which `palm.gateway.stream` hears.

They go through the gateway's own client as any other job does. How much a source may send, and what its caller has
taken, are messages, so that neither end is ever sent more than it has asked for.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import aclosing
from typing import Any, Callable, Iterator, NamedTuple

from msgspec import structs

from palm.client.aclient import AsyncClient
from palm.client.aresults import AsyncSignal, perform
from palm.client.job_runner import JobRunner
from palm.client.jobs import runner_of
from palm.client.result_buffer import Outcome
from palm.client.result_wait import ResultWait
from palm.core.effect import Deliver
from palm.core.message import Status
from palm.core.route import Route
from palm.errors import BadRequest, FateUnknown, MessageFailed, PalmError
from palm.runtime.client.world import Offer
from palm.wire.gateway import Begin, Several, demand, outcomes

AT_ONCE = 2_048
GATHERED_BYTES = 1 << 18
"""Outcomes in one message."""

MOST_AGAIN = 1 << 16
"""Messages of a job that were under way at a lost gateway: some windows."""


class RemoteClient(AsyncClient):
    """The gateway's, whose engine is on the gateway's own loop."""

    def open(self, number: int, begin: Begin, say: Callable[[bytes], None]) -> RemoteJob:
        """Start the job that its caller knows by that number, and hears of by `say`."""
        if len(begin.again) > MOST_AGAIN:
            raise BadRequest(f"again has {len(begin.again)} places; at most {MOST_AGAIN} can be under way")
        job = self._core.new_runner(
            (),
            begin.route,
            ordered=begin.ordered,
            errors="yield",
            deadline=begin.deadline_s,
            at_most_once=begin.at_most_once,
            window=None,
            trace=begin.trace,
            session=begin.session,
            kind=RemoteJob,
        )
        job.remote, job.say, job.again, job.next = number, say, begin.again, begin.next
        job.results = ResultWait(self._core, job, begin.timeout_s)
        job.was_submitted = True
        self._core.start(job, job.bell.set, job.feed)
        return job

    async def answer(self, begin: Begin, payload: bytes) -> bytes:
        """The result of a call. Raises what became of it instead."""
        if not (begin.again or begin.at_most_once):
            return await self.call(
                begin.route, payload, timeout=begin.timeout_s, deadline=begin.deadline_s, trace=begin.trace
            )

        def source() -> Iterator[bytes]:
            """Read once the route is there, and its functions are known."""
            assert runner.engine is not None and runner.number is not None, "it was opened"
            if begin.again and runner.engine.forbids_repeats(runner.number):
                raise fate_unknown(runner.route, 0)
            yield payload

        job = self.job(
            source(), begin.route, deadline=begin.deadline_s, at_most_once=begin.at_most_once, trace=begin.trace
        )
        runner = runner_of(job)
        async with aclosing(self.submit(job, timeout=begin.timeout_s)) as coming:
            results = [result async for result in coming]
        if len(results) != 1:
            raise MessageFailed(f"call to {runner.route[-1]}: {len(results)} results, and a call has one: use a job")
        return results[0]


class Feed(NamedTuple):
    """A `palm.runtime.client.world.Feed`."""

    demand: Callable[[int, int], None]
    stop: Callable[[], None] = lambda: None


class RemoteJob(JobRunner):
    remote: int
    say: Callable[[bytes], None]
    again: list[int]
    next: int
    results: ResultWait

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.bell = AsyncSignal(asyncio.get_running_loop())
        self._offer_on: Offer = lambda payloads, withheld: None
        self._demanded = self._offered = self._popped = 0
        self._reduces = self._source_is_over = False
        self._rests = False
        """`run` waits for the caller, without a time-out."""
        self._untaken: deque[tuple[int, int, int]] = deque()
        """What each message to the caller had, as long as not all of it was taken."""

    # -- what its caller says -----------------------------------------------------------------------------------------

    def offer(self, payloads: list[bytes], withheld: int, size: int) -> None:
        """No payload is larger than `size`."""
        first = self._offered
        self._offered += len(payloads)
        self._demanded -= withheld
        if self._offered > self._demanded:
            raise BadRequest(f"job {self.remote}: more payloads came, or were withheld, than were demanded")
        try:
            if size > self.max_payload_bytes:
                for sequence, payload in enumerate(payloads, first):
                    self.encode(self._place(sequence), payload)
        except PalmError as error:
            self.end(error)
        else:
            self._post(lambda: self._offer_on(payloads, withheld))
            self._look()

    def end(self, error: PalmError | None = None) -> None:
        """Its source has no more, or nothing that can be sent."""
        self._source_is_over = True
        if not self._demanded:
            raise BadRequest(f"job {self.remote}: its source ended before anything was demanded")
        self._post(lambda: self._source_ended(error))

    def take(self, messages: int) -> None:
        """The caller has taken all that was in so many messages more."""
        if messages > len(self._untaken):
            raise BadRequest(f"job {self.remote}: more was taken than was sent")
        taken = [self._untaken.popleft() for _ in range(messages)]
        self.report(*(sum(column) for column in zip(*taken, strict=True)))
        self._look()

    def _look(self) -> None:
        """The cluster may be late from now on."""
        if self._rests:
            self.bell.set()

    # -- what its caller hears ----------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Until it is over. Raises why it failed as a whole."""
        while True:
            outcome = self.pop()
            if outcome is None and self._waits_for_caller:
                self._rests = True
                await self.bell.wait(None)
                self._rests = False
                continue
            outcome = outcome or await perform(self.results.wait, self.bell)
            if outcome is None:
                break
            places, values = self._gathered(outcome)
            self._untaken.append(self.buffer.count())
            self.say(outcomes(self.remote, places, values))
            await asyncio.sleep(0)  # others have their turn
        error = self.results.take_error()
        if error is not None:
            raise error

    @property
    def _waits_for_caller(self) -> bool:
        """To send more, or to take what there is: however long that takes, the cluster is not late."""
        waits_for_more = not self._source_is_over if self._reduces else self._offered == self._popped
        return self.is_ready and not self.has_ended and (bool(self._untaken) or waits_for_more)

    def _gathered(self, first: Outcome) -> tuple[list[int], list[bytes | PalmError]]:
        """Places of messages, and what became of each."""
        outcome: Outcome | None = first
        places: list[int] = []
        values: list[bytes | PalmError] = []
        size = 0
        while outcome is not None:
            places.append(outcome[0])
            values.append(outcome[1])
            size += len(outcome[1]) if isinstance(outcome[1], bytes) else 0
            if len(places) < AT_ONCE and size < GATHERED_BYTES:
                more, results, more_bytes = self.buffer.pop_results(AT_ONCE - len(places), GATHERED_BYTES - size)
                places += more
                values += results
                size += more_bytes
            outcome = self.pop() if len(places) < AT_ONCE and size < GATHERED_BYTES else None
        self._popped += len(places)
        return places, values

    def report_taken(self) -> None:
        """What was popped is only on its way to the caller."""

    def _demand(self, count: int, until_bytes: int) -> None:
        self._demanded += count
        self.say(demand(self.remote, count, until_bytes, reduces=self._reduces))

    def _lose(self, places: list[int]) -> None:
        self._untaken.append((0, 0, 0))
        self.say(outcomes(self.remote, places, [fate_unknown(self.route, place) for place in places]))

    # -- what its engine says -----------------------------------------------------------------------------------------

    def feed(self, offer: Offer, ended: Callable[[BaseException | None], None]) -> Feed:
        """Asked for once the route is there, and its functions are known."""
        assert self.engine is not None and self.number is not None, "it was opened"
        self._reduces = self.engine.reduces(self.number)
        if self._reduces and (self.again or self.next):
            refusal = BadRequest(f"{self.route[-1]}: a job with a reduction cannot go on at another gateway")
            self._post(lambda: ended(refusal))
            return Feed(lambda count, until_bytes: None)
        if self.again and self.engine.forbids_repeats(self.number):
            lost, self.again = self.again, []
            self._lose(lost)
        self.buffer.next_sequence = self._place(0)
        self._offer_on = offer
        return Feed(self._demand)

    def deliver(self, outcomes: Deliver) -> None:
        """A message ends at one moment, with all its results: else another gateway would give some of them again."""
        payloads, statuses = outcomes.payloads, outcomes.statuses
        if statuses is not None and Status.MANY in statuses:
            payloads = [
                Several.of(payload) if status == Status.MANY else payload  # type: ignore[arg-type]  # they are Results
                for payload, status in zip(payloads, statuses, strict=True)
            ]
            statuses = [Status.OK if status == Status.MANY else status for status in statuses]
        sequences = outcomes.sequences
        if self.again or self.next:
            sequences = [self._place(one) for one in sequences]
        super().deliver(structs.replace(outcomes, sequences=sequences, payloads=payloads, statuses=statuses))

    def _place(self, sequence: int) -> int:
        """In the job as its caller knows it, which may have begun at another gateway."""
        again = len(self.again)
        return self.again[sequence] if sequence < again else self.next + sequence - again

    def _post(self, callback: Callable[[], None]) -> None:
        assert self._world is not None, "it was opened"
        self._world.submit(callback)


def fate_unknown(route: Route, place: int) -> FateUnknown:
    error = FateUnknown(
        f"message {place} to {' -> '.join(map(str, route))}: a gateway was lost, and the job or a function of its "
        "route is at_most_once, so it may or may not have run"
    )
    error.sequence = place
    return error
