"""The queue for a function that has the `retries`, `timeout`, `concurrency` or `batch` option and does not run in a
child process.

Each call of the function takes one message or one batch of messages from the queue. The queue never blocks or sleeps.
Timeouts are implemented with event loop timers. The queue does not wait for a retry delay either: it reports the failed
message with a status that means "run this message again later".
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import Any

from palm.core.effect import Invoke
from palm.core.message import Failure, Status
from palm.ports.host import Timer
from palm.runtime.user_code.declarations.options import Options
from palm.runtime.user_code.log_fields import task_id_of
from palm.runtime.user_code.queues.context import CallContext
from palm.runtime.user_code.queues.invocation import Invocation
from palm.runtime.user_code.queues.overdue import CANCELLATION_NS, OverdueCalls
from palm.runtime.user_code.queues.reruns import Reruns
from palm.runtime.user_code.queues.retries import Retries
from palm.runtime.user_code.runner import Raised, Rerun, Runner, RunningMessage

UNLIMITED = 1 << 62

MAX_STARTS_AT_ONCE = 256
"""The maximum number of coroutines that are started in one event loop iteration. Starting a coroutine takes about 30
us, so starting thousands at once would stall the event loop.
"""


@dataclass(eq=False, slots=True)
class _Call:
    """One call of the function."""

    items: list[RunningMessage]
    timer: Timer | None = None
    has_started: bool = False
    """Whether the call has started. To avoid a race with cancellation, the thread that runs the function sets this
    flag before it checks whether the messages were cancelled.
    """
    is_reported: bool = False
    """Whether an outcome has already been reported for the call's messages. Once an outcome has been reported, the
    function's return value is ignored.
    """
    is_overdue: bool = False
    """Whether the call's timeout was reported while the function was still running."""
    timeouts: Sequence[Failure] = ()
    """The failure to report for each message of the call. Set when the call exceeds its timeout."""
    run_time_ns: int = 0
    """How long the function ran (ns)."""


class FunctionQueue:
    """Queues the messages of one function, and applies its retry, timeout, concurrency and batch options.

    `colocated` lists the functions that run on the same thread or event loop as this function, including this function
    itself. Implements `palm.runtime.user_code.queues.context.CallQueue`.
    """

    def __init__(
        self, context: CallContext, name: str, runner: Runner, options: Options, colocated: Collection[str]
    ) -> None:
        self.late_results = 0
        """The number of results that were discarded because they came after the timeout."""
        self._context = context
        self._host = context.host
        self._name = name
        self._runner = runner
        self._options = options
        self._is_threaded = not runner.awaits and options.has_own_threads
        self._is_batched = options.batch is not None
        self._max_messages = options.batch or 1
        self._max_calls = options.concurrency or (1 if self._is_batched else UNLIMITED)
        if not (runner.awaits or self._is_threaded or self._is_batched):
            self._max_calls = UNLIMITED  # the executor runs them one at a time
        self._stats = context.reporter.stats_of[name]
        self._retries = Retries(context.host, name, options, self._stats)
        self._overdue = OverdueCalls(
            context,
            name,
            options.timeout_ns or 0,
            blocked=colocated,
            slots=self._max_calls if self._is_threaded else 1,
            delay_ns=CANCELLATION_NS if runner.awaits else 0,
        )
        self._waiting: deque[RunningMessage] = deque()
        self._reruns: Reruns[RunningMessage] = Reruns(context, name, options, self._report_if_unwanted, self._dispatch)
        self._submitted: deque[deque[_Call]] = deque()
        """The calls that were submitted to the executor and have not returned. The executor runs these calls one after
        another.
        """
        self._coroutines: dict[_Call, Callable[[], None]] = {}
        """For each running coroutine, a function that cancels the abandoned ones among those that started with it."""
        self._live_calls: dict[Invocation, _Call] = {}
        """Those of them that are live generators. Thousands may be cancelled one by one, each without a search."""
        self._running = 0
        self._is_dispatching = False
        self._is_dispatch_scheduled = False

    def submit(self, effect: Invoke) -> None:
        invocation = Invocation(effect, self._context.outcomes)
        self._context.reporter.add(self._name, invocation)
        tries = effect.batch.tries + 1
        self._waiting.extend(RunningMessage(invocation, index, tries) for index in range(invocation.unfinished))
        if self._is_batched:
            self._dispatch_soon()  # a batch can be made of several invocations that arrive together
        else:
            self._dispatch()

    def cancel_unstarted(self, invocation: Invocation) -> None:
        invocation.abandoned = range(len(invocation.effect.batch))
        self.withdraw([invocation])

    def withdraw(self, invocations: Sequence[Invocation]) -> None:
        cancelled = [item for item in self._waiting if item.is_abandoned]
        if cancelled:
            self._waiting = deque(item for item in self._waiting if not item.is_abandoned)
        for call in (call for calls in self._submitted for call in calls):
            # If only a part of a batch is abandoned, the runner skips that part.
            if not call.has_started and not call.is_reported and all(item.is_abandoned for item in call.items):
                call.is_reported = True
                cancelled += call.items
        for item in cancelled:
            self._report(item, Status.CANCELLED)
        self._reruns.drop_unwanted()
        candidates: Iterable[_Call] = self._coroutines
        if self._options.live:
            candidates = filter(None, map(self._live_calls.get, invocations))
        affected = (call for call in candidates if any(item.is_abandoned or item.is_requested for item in call.items))
        for interrupt in dict.fromkeys(map(self._coroutines.__getitem__, affected)):
            interrupt()

    # -- starting calls -----------------------------------------------------------------------------------------------

    def _dispatch(self) -> None:
        if self._is_dispatching:
            return  # re-entered by a call that ended immediately; the running loop starts the next call
        self._is_dispatching = True
        try:
            while (
                self._waiting
                and (free_slots := self._max_calls - self._running) > 0
                and not self._is_dispatch_scheduled
            ):
                if self._runner.awaits and min(free_slots, len(self._waiting)) > MAX_STARTS_AT_ONCE:
                    free_slots = MAX_STARTS_AT_ONCE
                    self._dispatch_soon()
                calls: list[_Call] = []
                while self._waiting and len(calls) < free_slots:
                    if items := self._next_items():
                        calls.append(_Call(items))
                if calls:
                    self._start(calls)
            if self._reruns.parts:
                self._start_reruns()
        finally:
            self._is_dispatching = False

    def _start_reruns(self) -> None:
        # The waiting messages go first, because the rate limit has already counted their call.
        while self._running < self._max_calls and not self._waiting and (items := self._reruns.pop()):
            self._start([_Call(items)])

    def _dispatch_soon(self) -> None:
        def dispatch() -> None:
            self._is_dispatch_scheduled = False
            self._dispatch()

        if not self._is_dispatch_scheduled:
            self._is_dispatch_scheduled = True
            self._host.call_soon(dispatch)

    def _next_items(self) -> list[RunningMessage]:
        """Dequeue the messages for one call. Messages that no longer need to run are reported and skipped."""
        invocation = self._waiting[0].invocation
        if self._max_messages == 1 and invocation.effect.expires is None and not invocation.abandoned:
            return [self._waiting.popleft()]
        items: list[RunningMessage] = []
        while self._waiting and len(items) < self._max_messages:
            if items and (items[0].tries > 1 or self._waiting[0].tries > 1):
                break  # a message that may have failed a whole batch is retried alone
            item = self._waiting.popleft()
            status = self._runner.skip_status(item.invocation, item.index)
            if status is None:
                items.append(item)
            else:
                self._report(item, status)
        return items

    def _report_if_unwanted(self, item: RunningMessage) -> bool:
        status = self._runner.batch_skip_status(item)
        if status is not None:
            self._report(item, status)
        return status is not None

    def _start(self, calls: list[_Call]) -> None:
        executor = self._context.executor
        self._running += len(calls)
        if self._runner.awaits:
            # A timeout cancels all the coroutines that were started together, so a call that has one starts alone.
            is_alone = self._options.timeout_ns is not None
            for _, together in groupby(calls, lambda call: call if is_alone else call.items[0].invocation):
                self._start_coroutines(list(together))
        elif self._is_threaded:
            executor.execute_in_threads(self._run, calls, partial(self._on_return, calls))
        else:
            self._submitted.append(deque(calls))
            executor.execute(self._name, self._run, calls, partial(self._on_returns_in_order, self._submitted[-1]))

    def _start_coroutines(self, calls: list[_Call]) -> None:
        def take_interrupt(index: int, task: object) -> bool:
            items = calls[index].items if calls[index] in self._coroutines else ()
            return any(item.invocation.take_interrupt(self._options.cancellable, item.index, task) for item in items)

        limit = None if self._is_batched else self._context.time_limit(calls[0].items[0].invocation.effect)
        cancel = self._context.executor.execute_async(self._run_async, calls, partial(self._on_return, calls), limit)
        self._coroutines.update(dict.fromkeys(calls, partial(cancel, take_interrupt)))
        if self._options.live:
            self._live_calls[calls[0].items[0].invocation] = calls[0]
        self._start_timer(calls[0], cancel)

    # -- timeouts -----------------------------------------------------------------------------------------------------

    def _start_timer(self, call: _Call, cancel: Callable[[], None] | None = None) -> None:
        timeout_ns = self._options.timeout_ns
        if timeout_ns is not None and not call.is_reported:
            on_timeout = partial(self._on_timeout, call, timeout_ns, cancel)
            call.timer = self._host.call_at(self._host.now() + timeout_ns, on_timeout)

    def _on_timeout(self, call: _Call, timeout_ns: int, cancel: Callable[[], None] | None) -> None:
        if call.is_reported:
            return
        self._stats.run_time_ns += timeout_ns * len(call.items)
        for item in call.items:
            item.invocation.mark_unwanted([item.index])
            item.invocation.timed_out = {*item.invocation.timed_out, item.index}
        call.timeouts = [
            self._context.outcomes.timeout_failure(
                self._name, timeout_ns, item.attempt, task=task_id_of(item.invocation.effect.batch, item.index)
            )
            for item in call.items
        ]
        self._overdue.add(call, partial(self._on_hang, call))
        # A retry is reported only after this try has returned, so that the two never overlap.
        if not self._options.retries_timeouts or call.items[0].tries > self._options.retries:
            self._set_overdue(call, True)
            self._report_timeouts(call)
        if cancel is not None:
            cancel()

    def _report_timeouts(self, call: _Call) -> None:
        call.is_reported = True
        for item, failure in zip(call.items, call.timeouts, strict=True):
            self._report(item, Raised(failure) if self._options.retries_timeouts else failure)

    def _set_overdue(self, call: _Call, is_overdue: bool) -> None:
        call.is_overdue = is_overdue
        for item in call.items:
            self._context.reporter.on_overdue(item.invocation.effect, [item.index], is_overdue)

    def _on_hang(self, call: _Call) -> None:
        if not call.is_reported:
            self._set_overdue(call, True)
            call.is_reported = True
            for item, failure in zip(call.items, call.timeouts, strict=True):
                self._report(item, failure._replace(text=f"{failure.text}; not retried, because it is still running"))

    # -- outcomes -----------------------------------------------------------------------------------------------------

    def _on_returns_in_order(self, calls: deque[_Call], outcomes: list[Any]) -> None:
        returned = [calls.popleft() for _ in outcomes]
        if not calls:
            self._submitted.popleft()
        self._on_returns(zip(returned, outcomes, strict=True))

    def _on_return(self, calls: list[_Call], index: int, outcomes: Sequence[Any]) -> None:
        self._coroutines.pop(calls[index], None)
        if self._live_calls:
            self._live_calls.pop(calls[index].items[0].invocation, None)
        self._on_returns([(calls[index], outcomes)])

    def _on_returns(self, returned: Iterable[tuple[_Call, Sequence[Any]]]) -> None:
        for call, outcomes in returned:
            self._running -= 1
            if call.timer is not None:
                call.timer.cancel()
            if call.timeouts:
                self.late_results += not self._runner.awaits and outcomes[0] is not Status.CANCELLED
                self._overdue.remove(call)
                if call.is_overdue:
                    self._set_overdue(call, False)
                if not call.is_reported:
                    self._report_timeouts(call)
            elif not call.is_reported:
                call.is_reported = True
                self._report_returns(call, outcomes)
        self._dispatch()

    def _report_returns(self, call: _Call, outcomes: Sequence[Any]) -> None:
        self._stats.run_time_ns += call.run_time_ns * len(call.items)
        shares_frame = len(call.items) > 1
        reruns = []
        for item, outcome in zip(call.items, outcomes, strict=True):
            if type(outcome) is Rerun:
                item.is_rerun = True
                reruns.append(item)
                continue
            if item.tally is not None:
                self._reruns.advice.on_outcome(item.tally, outcome)
            if shares_frame or isinstance(outcome, Raised):
                self._report(item, outcome)
            else:
                self._context.reporter.finish_returned(item.invocation, item.index, outcome)
        if reruns:
            self._reruns.add(reruns)

    def _report(self, item: RunningMessage, outcome: Any) -> None:
        if isinstance(outcome, Raised):
            outcome = self._retries.decide(item.tries, outcome, item.invocation.effect, item.index)
        self._context.reporter.finish_soon(item.invocation, (item.index,), (outcome,))

    # -- where user code runs -----------------------------------------------------------------------------------------

    def _run(self, call: _Call) -> list[Any]:
        call.has_started = True
        if self._options.timeout_ns is not None:
            self._host.submit(partial(self._start_timer, call))
        began = self._host.now()
        outcomes = self._runner.run(call.items)
        call.run_time_ns = self._host.now() - began
        return outcomes

    async def _run_async(self, call: _Call) -> list[Any]:
        began = self._host.now()
        outcomes = await self._runner.run_async(call.items)
        call.run_time_ns = self._host.now() - began
        return outcomes
