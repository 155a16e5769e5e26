"""Runs rows on the thread of the server's plain functions, without the scheduler's cost for each message.

The rows take turns with the server's other work, in slices of a few milliseconds.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from math import inf
from typing import Any, Callable, NamedTuple, Sequence, TypeVar

from palm.core.effect import Invoke
from palm.core.message import Failure, Status, count_answers
from palm.direct.worker.forked_slices import stop_in_children
from palm.direct.worker.outcomes import SUCCESS_CLASSES, Outcome, classes_of, outcome_of_call
from palm.direct.worker.ranges import Rows
from palm.direct.worker.row_messages import RowMessages
from palm.direct.worker.turn import POLL_S, Turn
from palm.ports.host import Signal
from palm.runtime.server_instance import ServerInstance
from palm.runtime.user_code.queues.invocation import Invocation
from palm.runtime.user_code.results.outcomes import Outcomes

Value = TypeVar("Value")

SLICE_NS = 20_000_000
"""How long a split keeps the functions' thread. Calls wait for at most this long."""


class _Counts(NamedTuple):
    rows: int
    failures: list[Failure]
    took_ns: int


class Bypass:
    """Runs the rows of one attempt, and counts them in the statistics of `function`.

    Attributes:
        is_slice_over: Tells the work on the functions' thread to return.
        slice_ends_at: Completes `SliceLimit`. A timer ends the slices of a split.
    """

    def __init__(
        self, instance: ServerInstance, function: str, turn: Turn, messages: RowMessages, signal: Signal
    ) -> None:
        self.instance = instance
        self.turn = turn
        self.is_slice_over = False
        self.slice_ends_at = inf
        stop_in_children(self)
        self._is_closed = False
        self._host = instance.host
        self._function = function
        self._messages = messages
        self._signal = signal
        self._uncounted: deque[_Counts] = deque()
        """The rows that the statistics lack. Waking the event loop only to count them would be slow."""

    def invocation_for(self, rows: Rows) -> Invocation:
        """Return the record of a block's messages, which `self.message` needs."""
        invoke = self._messages.create(rows, 0, rows.records)
        return BypassInvocation(invoke, self.instance.invoker.outcomes, self.is_cancelled)

    def run_in_slices(
        self, rows: Rows, count: int, run_slice: Callable[[list[Any]], None], *, may_give_up: bool = False
    ) -> list[Outcome]:
        """Run `count` rows of a block, unless the turn ends. `run_slice` appends outcomes like those of `Runner` to a
        list, until `is_slice_over`. With `may_give_up`, it may still be in a slow row when this returns.
        """
        outcomes: list[Outcome] = []
        while True:
            returned: list[Any] = []
            call = _Call(partial(run_slice, returned), self._host.now, returned)
            self._run(call, may_give_up=may_give_up)
            outcomes += self._record_slice(returned.copy(), self._host.now() - call.began)
            if len(outcomes) == count or self.turn.must_end(rows):
                return outcomes + [None] * (count - len(outcomes))

    def _record_slice(self, returned: list[Any], took_ns: int) -> list[Outcome]:
        """Count the rows of a slice, and convert their outcomes."""
        if not returned:
            return []
        self.turn.note_progress()
        failures = []
        if not classes_of(returned) <= SUCCESS_CLASSES:
            failures = [outcome for outcome in returned if type(outcome) is Failure]
            returned = list(map(outcome_of_call, returned))
        self._uncounted.append(_Counts(len(returned), failures, took_ns))
        return returned

    def on_main_thread(self, work: Callable[[], Value]) -> Value:
        """Call `work` on the thread of the server's plain functions, in turn with them, and wait for it."""
        return self._run(_Call(work, self._host.now), may_give_up=False)  # type: ignore[no-any-return]  # from `work`

    def _run(self, call: _Call, *, may_give_up: bool) -> Any:
        self._host.submit(partial(self._start, call))
        while not call.has_ended:
            if may_give_up and self.turn.is_out_of_patience:
                return None
            self._signal.wait(POLL_S)
        if call.error is not None:
            raise call.error
        return call.value

    def is_cancelled(self) -> bool:
        """Whether a running row is no longer needed, because its split was cancelled or has answered without it."""
        return self._is_closed or self.turn.message.is_cancelled(0)

    def close(self) -> None:
        self._is_closed = True
        self._host.submit(self._count)

    # -- on the event loop --------------------------------------------------------------------------------------------

    def _start(self, call: _Call) -> None:
        self._count()
        # The simulator gives each item of an executor the time of one message, so a slice has one row there.
        self.is_slice_over = self.instance.invoker.context.begins is not None
        timer = self._host.call_at(self._host.now() + SLICE_NS, self._end_slice)
        stats = self.instance.invoker.stats_of[self._function]
        stats.in_flight += 1

        def on_end(_: list[Any]) -> None:
            timer.cancel()
            stats.in_flight -= 1
            call.has_ended = True
            self._signal.set()

        self.instance.invoker.executor.execute(self._function, _Call.run, [call], on_end)

    def _end_slice(self) -> None:
        self.is_slice_over = True

    def _count(self) -> None:
        while self._uncounted:
            count_rows(self.instance, self._function, *self._uncounted.popleft())


class _Call:
    """Work for an executor, which must not raise. `began` leaves out its wait behind other messages."""

    def __init__(self, work: Callable[[], Any], now: Callable[[], int], outcomes: Sequence[Any] = ()) -> None:
        self.began = now()
        self.value: Any = None
        self.error: Exception | None = None
        self.has_ended = False
        self._work = work
        self._now = now
        self._outcomes = outcomes

    def run(self) -> Any:
        """Return the last of the work's `outcomes`, with which the executor ends a child that a row has forked."""
        self.began = self._now()
        try:
            self.value = self._work()
        except Exception as error:  # raised again on the split's thread
            self.error = error
        return self._outcomes[-1] if self._outcomes else None


class BypassInvocation(Invocation):
    """Messages that no queue knows."""

    __slots__ = ("_is_cancelled",)

    def __init__(self, effect: Invoke, outcomes: Outcomes, is_cancelled: Callable[[], bool]) -> None:
        super().__init__(effect, outcomes)
        self._is_cancelled = is_cancelled

    def is_cancelled(self, index: int) -> bool:
        return self._is_cancelled()


def count_rows(instance: ServerInstance, function: str, rows: int, failures: list[Failure], took_ns: int) -> None:
    """Add rows that have bypassed the scheduler to the statistics. Call this on the event loop."""
    stats, now = instance.invoker.stats_of[function], instance.host.now()
    instance.count_rows(rows, len(failures) - count_answers(failures))
    stats.in_flight += rows
    stats.run_time_ns += took_ns
    stats.max_latency_ns = max(stats.max_latency_ns, took_ns)  # the mean would hide one slow row
    stats.record_ends(failures, [Status.FAILED] * len(failures), took_ns // rows, now)
    stats.record_ends([b""] * (rows - len(failures)), None, took_ns // rows, now)
