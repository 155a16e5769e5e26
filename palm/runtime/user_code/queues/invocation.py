"""The state of one batch of messages while user code is processing it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Any

from palm.core.effect import Invoke
from palm.core.message import Split, Status
from palm.runtime.user_code.declarations.functions import method_name_for
from palm.runtime.user_code.declarations.options import options_of
from palm.runtime.user_code.envelope import Work
from palm.runtime.user_code.results.early_results import EarlyResults
from palm.runtime.user_code.results.outcomes import Outcomes
from palm.runtime.user_code.results.routing import ResultRouter


class Invocation:
    """Tracks one batch of messages while user code processes it. Each message is identified by its index in the
    batch.
    """

    __slots__ = (
        "effect",
        "started_at",
        "unfinished",
        "abandoned",
        "unwanted",
        "requested",
        "seen",
        "timed_out",
        "coroutines",
        "streams",
        "disconnected_at",
        "max_plain_bytes",
        "_outcomes",
        "_router",
    )

    def __init__(self, effect: Invoke, outcomes: Outcomes) -> None:
        self.effect = effect
        self.started_at = outcomes.now()
        self.unfinished = len(effect.batch.sequences)
        """The number of messages in the batch that have not finished."""
        self.abandoned: Collection[int] = ()
        """Messages that must not start, because they were cancelled or returned to their sender."""
        self.unwanted: Collection[int] = ()
        """Messages whose result is no longer needed, even if they have started."""
        self.requested: Collection[int] = ()
        """Messages whose caller has asked their function to stop, but is still waiting for it."""
        self.seen: Collection[int] = ()
        """Those of them whose function has learned of the request, and so may return a partial result."""
        self.timed_out: Collection[int] = ()
        """Messages whose function has exceeded its timeout."""
        self.coroutines: dict[int, Work] = {}
        """The messages for which a coroutine is running."""
        self.streams: dict[int, EarlyResults] = {}
        """The results that generators have yielded, by message id, if the client streams them."""
        self.disconnected_at: int | None = None
        """When the client was lost, unless it has returned to read its streams."""
        self.max_plain_bytes = (
            outcomes.config.max_payload_bytes if outcomes.passes_bytes_through(effect.batch.header) else -1
        )
        """The maximum size of a `bytes` result that may be forwarded without further checks. The value is -1 if every
        result must go through the `ResultRouter`.
        """
        self._outcomes = outcomes
        self._router: ResultRouter | None = None

    @property
    def router(self) -> ResultRouter:
        """The `ResultRouter` that decides where this batch's results are sent. The router is created on first use,
        because most batches do not need one.
        """
        if self._router is None:
            self._router = self._outcomes.router_for(self.effect)
        return self._router

    def report_progress(self, fence: bytes, stage: int, value: bytes) -> None:
        self._outcomes.on_progress(fence, stage, value)

    def report_task_wait(self, index: int, route: str, change: int) -> None:
        self._outcomes.on_task_wait(self.effect.batch.sequences[index], route, change)

    def report_converted(self, result: Any) -> None:
        self._outcomes.lost_types.examine(self.effect, result)

    def validate(self, outcome: bytes | Status | Split) -> None:
        """Raise RefusedResult if this kind of server does not allow the outcome."""
        self._outcomes.validate_result(self.effect, outcome, self.router)

    def attempt(self, index: int) -> int:
        attempts = self.effect.batch.attempts
        return 1 if attempts is None else attempts[index]

    def mark_unwanted(self, indices: Collection[int]) -> None:
        self.unwanted = {*indices, *self.unwanted} if self.unwanted else indices

    def is_cancelled(self, index: int) -> bool:
        """Whether the result of this message is no longer needed. Called on the thread that runs user code."""
        return index in self.unwanted

    def is_requested(self, index: int) -> bool:
        """Whether this message is in `requested`. Called on the thread that runs user code."""
        return index in self.requested

    def mark_seen(self, index: int) -> None:
        """Add this message to `seen`, if there is a request for it. Called on the thread that runs user code."""
        if self.is_requested(index):
            assert isinstance(self.seen, set), "created before the request, because threads may race here"
            self.seen.add(index)

    def postpone_kill(self, index: int) -> bool:
        """Restart the time for cleaning up, and return True, if the function runs in a child process."""
        return False

    def mark_requested(self, indices: Collection[int]) -> None:
        """Ask the functions of these messages to stop. That cancels the messages of a `cancellable` function, and by
        default a live stream, which might never end.
        """
        if not self.requested:
            self.seen = set()
        self.requested = {*indices, *self.requested}
        options = options_of(self._outcomes.function(method_name_for(self.effect.batch.header)))
        if options.cancellable or (options.live and options.cancellable is None):
            self.abandoned = {*indices, *self.abandoned}
            self.mark_unwanted(indices)

    def outcome_after_request(self, index: int, outcome: Any) -> Any:
        """Return the outcome, or a failure instead if a request to stop has had an effect on it."""
        if self.effect.batch.header.is_claimed_task:
            return Status.UNKNOWN_FATE if index in self.seen and index not in self.timed_out else outcome
        is_dropped = outcome in (Status.CANCELLED, Status.UNKNOWN_FATE) and index in self.unwanted
        if index in self.seen or (is_dropped and index in self.requested):
            return self._outcomes.stopped_failure(method_name_for(self.effect.batch.header), self.attempt(index))
        return outcome

    def take_interrupt(self, cancellable: bool | None, index: int, task: object) -> bool:
        """See `Work.take_interrupt`. Called on the thread that runs coroutines."""
        work = self.coroutines.get(index)
        return work is not None and work.take_interrupt(task, cancellable)


class LabelledInvocation(Invocation):
    """A batch for a function with `Options.name_of`, whose messages are counted under their own labels."""

    __slots__ = ("labels",)

    def __init__(self, effect: Invoke, outcomes: Outcomes) -> None:
        super().__init__(effect, outcomes)
        self.labels: list[str] = []
        """The `Options.label` of each message whose options are known."""


class OwnInvocation(Invocation):
    """A batch of function calls that PALM makes for its own purposes, such as the steps of a reduction. The `done`
    callback receives the outcomes once all the calls have finished.
    """

    __slots__ = ("done", "_results")

    def __init__(self, effect: Invoke, outcomes: Outcomes, done: Callable[[list[Any]], None]) -> None:
        super().__init__(effect, outcomes)
        self.done = done
        self._results: list[Any] = [None] * self.unfinished

    def ended(self, indices: Sequence[int], outcomes: Sequence[Any]) -> None:
        for index, outcome in zip(indices, outcomes, strict=True):
            self._results[index] = outcome
        self.unfinished -= len(outcomes)
        if not self.unfinished:
            self.done(self._results)
