"""Runs one function of a server object for one message or for a batch, and makes outcomes of what it did.

Queues and timers are not known here. They belong to `palm.runtime.user_code.function_queue`, which may be in another
process.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Sequence
from typing import Any

from palm.core.effect import Invoke
from palm.core.message import Failure, Header, Status
from palm.observe.log_ring import RING, LogRing
from palm.ports.host import Timer
from palm.runtime.user_code.envelope import CURRENT, Work
from palm.runtime.user_code.options import Options
from palm.runtime.user_code.outcomes import Outcomes
from palm.runtime.user_code.results import RefusedResult, ResultRouter
from palm.runtime.user_code.type_hints import TAKE

Begins = Callable[[Header, int, int], None]


class Invocation:
    """One `Invoke` with messages that have not ended."""

    __slots__ = ("effect", "left", "abandoned", "unwanted", "outlets", "began")

    def __init__(self, effect: Invoke, outlets: ResultRouter, began: int) -> None:
        self.effect = effect
        self.left = len(effect.batch)
        """Number of messages that have not ended."""
        self.abandoned: Collection[int] = ()
        """Places in the batch whose job was cancelled or given up. They need not run."""
        self.unwanted: Collection[int] = ()
        """Places whose result nobody waits for, also if they have begun."""
        self.outlets = outlets
        self.began = began

    def attempt(self, place: int) -> int:
        attempts = self.effect.batch.attempts
        return 1 if attempts is None else attempts[place]


class OwnInvocation(Invocation):
    """Calls that the instance makes for itself, and not for one message each."""

    __slots__ = ("done", "_outcomes")

    def __init__(self, effect: Invoke, outlets: ResultRouter, began: int, done: Callable[[list[Any]], None]) -> None:
        """`done` gets the outcomes once all calls have ended."""
        super().__init__(effect, outlets, began)
        self.done = done
        self._outcomes: list[Any] = [None] * self.left

    def ended(self, places: Sequence[int], outcomes: Sequence[Any]) -> None:
        for place, outcome in zip(places, outcomes, strict=True):
            self._outcomes[place] = outcome
        self.left -= len(outcomes)
        if not self.left:
            self.done(self._outcomes)


class RunningMessage:
    """One message, through all its tries."""

    __slots__ = ("invocation", "index", "tries")

    def __init__(self, invocation: Invocation, index: int, tries: int = 0) -> None:
        self.invocation = invocation
        self.index = index
        self.tries = tries

    @property
    def attempt(self) -> int:
        return self.invocation.attempt(self.index)

    @property
    def payload(self) -> Any:
        return self.invocation.effect.batch.payloads[self.index]

    @property
    def is_abandoned(self) -> bool:
        return self.index in self.invocation.abandoned


class FunctionCall:
    """The messages of one call of the function. `over`: their end was reported, so the call's own outcome does not
    matter any more."""

    __slots__ = ("items", "timer", "begun", "over", "ran")

    def __init__(self, items: list[RunningMessage]) -> None:
        self.items = items
        self.timer: Timer | None = None
        """Rings when the function's timeout has passed. None: without a timeout."""
        self.begun = False
        """Set by the thread that runs it, before it looks whether the messages were abandoned."""
        self.over = False
        self.ran = 0
        """How long the function ran (ns)."""


class Raised:
    """The outcome of a message whose function raised something that it may be run again for."""

    __slots__ = ("failure",)

    def __init__(self, failure: Failure) -> None:
        self.failure = failure


class Runner:
    def __init__(
        self,
        outcomes: Outcomes,
        name: str,
        options: Options,
        *,
        awaits: bool = False,
        begins: Begins | None = None,
        ring: LogRing | None = None,
    ) -> None:
        """`awaits`: the function is a coroutine function."""
        self._outcomes = outcomes
        self._name = name
        self._function: Callable[[Any], Any] = outcomes.function(name)
        self._options = options
        self._batched = options.batch is not None
        self._take: Callable[[Any], Any] = getattr(self._function, TAKE, _same)
        self._awaits = awaits
        self._begins = begins
        self._ring = ring

    def run(self, given: list[RunningMessage]) -> list[Any]:
        """Run the function for these messages, and return the outcome of each."""
        if not self._batched:
            return [self._run_one(given[0])]
        items, payloads, ended = self._begin(given)
        if not items:
            return ended
        try:
            answer = self._function(payloads if self._batched else payloads[0])
            return _settled(ended, self._collected(items, answer))
        except KeyboardInterrupt:  # the process's, not the message's
            raise
        except BaseException as error:  # whatever user code raises is the message's outcome: CancelledError, SystemExit
            return _settled(ended, [self._raised(item, error) for item in items])

    def _run_one(self, item: RunningMessage) -> Any:
        """As `run`, for a single message: faster, as it makes no lists."""
        if (skip := self.skips(item)) is not None:
            return skip
        try:
            payload = self._take(item.payload)
            effect = item.invocation.effect
            if self._begins is not None:
                self._begins(effect.batch.header, effect.batch.sequences[item.index], item.attempt)
            CURRENT.set(self._work(item))
            RING.set(self._ring)
            return self._judged(item, self._function(payload))
        except KeyboardInterrupt:  # the process's, not the message's
            raise
        except BaseException as error:  # whatever user code raises is the message's outcome: CancelledError, SystemExit
            return self._raised(item, error)

    async def run_async(self, call: FunctionCall) -> list[Any]:
        items, payloads, ended = self._begin(call.items)
        if not items:
            return ended
        try:
            answer: Any = self._function(payloads if self._batched else payloads[0])
            if isinstance(answer, AsyncIterator):
                invocation = items[0].invocation
                outcome = await invocation.outlets.collect_async(answer)
                collected = [self._outcomes.judged(invocation.effect, outcome, invocation.outlets)]
            else:
                collected = self._collected(items, await answer)
            return _settled(ended, collected)
        except KeyboardInterrupt:  # the process's, not the message's
            raise
        except BaseException as error:  # whatever user code raises is the message's outcome: CancelledError, SystemExit
            if call.over and not isinstance(error, Exception):
                return []  # cancelled because its time was over: its end has been told
            return _settled(ended, [self._raised(item, error) for item in items])

    def skips(self, item: RunningMessage) -> Status | None:
        """Return the status of a message that need not run any more, or None."""
        if item.is_abandoned:
            return Status.CANCELLED
        return Status.EXPIRED if self._outcomes.has_passed(item.invocation.effect.expires) else None

    def _begin(self, given: list[RunningMessage]) -> tuple[list[RunningMessage], list[Any], list[Any]]:
        """Return the messages to run, their payloads, and a list with the outcome of each given message: None for those
        that are to run."""
        items: list[RunningMessage] = []
        payloads: list[Any] = []
        ended: list[Any] = []
        for item in given:
            outcome: Any = self.skips(item)
            if outcome is None:
                try:
                    payloads.append(self._take(item.payload))
                    items.append(item)
                except RefusedResult as refused:
                    outcome = self._outcomes.raised(self._name, refused, item.attempt)
            ended.append(outcome)
        works: list[Work] = []
        for item in items:
            effect = item.invocation.effect
            if self._begins is not None:
                self._begins(effect.batch.header, effect.batch.sequences[item.index], item.attempt)
            works.append(self._work(item))
        for work in works:
            work.together = works
        if works:
            CURRENT.set(works[0])
            RING.set(self._ring)
        return items, payloads, ended

    def _work(self, item: RunningMessage) -> Work:
        effect, now = item.invocation.effect, self._outcomes.now
        return Work(effect.batch, effect.expires, now, item.index, self._awaits, item.tries, (), item.invocation)

    def _collected(self, items: list[RunningMessage], answer: Any) -> list[Any]:
        if not self._batched:
            return [self._judged(items[0], answer)]
        if not isinstance(answer, list | tuple) or len(answer) != len(items):
            what = f"{len(answer)} results" if isinstance(answer, list | tuple) else type(answer).__name__
            raise RefusedResult(
                "BAD_RESULT",
                "TypeError" if isinstance(what, str) and not what.endswith("results") else "ValueError",
                f"returned {what} for a batch of {len(items)}, a list of {len(items)} is needed: one for each message",
            )
        return [self._one_of_batch(item, each) for item, each in zip(items, answer, strict=True)]

    def _one_of_batch(self, item: RunningMessage, each: Any) -> Any:
        if isinstance(each, BaseException):
            return self._raised(item, each)
        try:
            return self._judged(item, iter(each) if isinstance(each, list) else each)
        except RefusedResult as refused:
            return self._raised(item, refused)

    def _judged(self, item: RunningMessage, result: Any) -> Any:
        invocation = item.invocation
        if type(result) is bytes and len(result) <= invocation.outlets.most_plain:
            return result
        return self._outcomes.judged(invocation.effect, invocation.outlets.collect(result), invocation.outlets)

    def _raised(self, item: RunningMessage, error: BaseException) -> Any:
        if self._awaits and self._outcomes.has_gone_on(item.invocation.effect):
            return Status.EXPIRED
        options = self._options
        may = options.retries and isinstance(error, options.retry_on) and not isinstance(error, RefusedResult)
        tries = (item.tries, options.retries + 1) if may else ()
        failure = self._outcomes.raised(self._name, error, item.attempt, *tries)
        return Raised(failure) if may else failure


def _settled(ended: list[Any], ran: list[Any]) -> list[Any]:
    """Fill the places that are None in `ended` with the outcomes in `ran`."""
    if len(ended) == len(ran):
        return ran
    those = iter(ran)
    return [next(those) if outcome is None else outcome for outcome in ended]


def _same(payload: Any) -> Any:
    return payload
