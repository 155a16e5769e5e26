"""Runs functions that have options: again after an error, for a limited time, several beside each other, or in batches.

A queue belongs to one function. What is ready waits there and leaves in units: one message, or as many as the
function takes at once. Nothing here waits: the end of a function's time is a timer of the host, and a retry is
reported as an outcome. Functions without options never come here; they are run by `palm.runtime.user_code.invoke`
alone.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from palm.core.message import Status
from palm.ports.host import Executor, Host
from palm.runtime.user_code.options import Options
from palm.runtime.user_code.retries import Retries
from palm.runtime.user_code.runner import FunctionCall, Invocation, Raised, Runner, RunningMessage

if TYPE_CHECKING:
    from palm.runtime.user_code.invoke import Invoker

NEVER = 1 << 62

AT_ONCE = 256
"""Coroutines that start in one step: each takes some 30 microseconds, and a client may send thousands of messages."""


class FunctionQueue:
    def __init__(
        self, invoker: Invoker, host: Host, executor: Executor, name: str, options: Options, *, awaits: bool
    ) -> None:
        self._invoker = invoker
        self._host = host
        self._executor = executor
        self._name = name
        self._runner = Runner(invoker.outcomes, name, options, awaits=awaits, begins=invoker.begins, ring=invoker.ring)
        self._options = options
        self._awaits = awaits
        self._threads = not awaits and (options.concurrency or 1) > 1
        """Calls run beside each other, each on a thread."""
        self._batched = options.batch is not None
        self._size = options.batch or 1
        """Messages that one call takes at most."""
        # Plain functions without a batch need no bound of their own: the executor runs one at a time.
        self._most = options.concurrency or (1 if self._batched else NEVER)
        if not awaits and not self._threads and not self._batched:
            self._most = NEVER
        self.retries = Retries(host, name, options, invoker.stats_of[name])
        self._queue: deque[RunningMessage] = deque()
        """Messages that have not begun, in the order in which they will."""
        self._given: deque[deque[FunctionCall]] = deque()
        """Calls that the executor runs one after another, without those that have ended."""
        self._running = 0
        """Calls under way: 0 <= _running <= _most."""
        self._pumping = False
        """`pump` is at work."""
        self._goes_on = False
        """`pump` is to be called again in a moment."""
        self.late = 0
        """Results that came after their function's time was over, and were dropped."""

    def take(self, invocation: Invocation) -> None:
        tries = invocation.effect.batch.tries
        self._queue.extend(RunningMessage(invocation, index, tries) for index in range(invocation.left))
        if not self._batched:
            self.pump()
        elif not self._goes_on:  # a batch can be made of several invocations that arrive together
            self._goes_on = True
            self._host.call_soon(self._go_on)

    def give_back(self, invocation: Invocation) -> None:
        """Report the invocation's messages that have not begun as cancelled."""
        invocation.abandoned = range(len(invocation.effect.batch))
        self.withdraw()

    def withdraw(self) -> None:
        """End abandoned messages that have not begun."""
        gone = [item for item in self._queue if item.is_abandoned]
        if gone:
            self._queue = deque(item for item in self._queue if not item.is_abandoned)
        for call in (call for calls in self._given for call in calls):
            # What is abandoned of a batch with others is skipped when its turn comes.
            if not call.begun and not call.over and all(item.is_abandoned for item in call.items):
                call.over = True
                gone += call.items
        self._ended([(item, Status.CANCELLED) for item in gone])

    # -- on the host's thread -----------------------------------------------------------------------------------------

    def pump(self) -> None:
        """Start what can start."""
        if self._pumping:
            return  # what ends at once makes room at once
        self._pumping = True
        try:
            while self._queue and (room := self._most - self._running) > 0 and not self._goes_on:
                if self._awaits and min(room, len(self._queue)) > AT_ONCE:
                    room, self._goes_on = AT_ONCE, True
                    self._host.call_soon(self._go_on)
                units: list[FunctionCall] = []
                while self._queue and len(units) < room:
                    call = self._next_unit()
                    if call is not None:
                        units.append(call)
                if units:
                    self._start(units)
        finally:
            self._pumping = False

    def _go_on(self) -> None:
        self._goes_on = False
        self.pump()

    def _next_unit(self) -> FunctionCall | None:
        if self._size == 1:
            invocation = self._queue[0].invocation
            if invocation.effect.expires is None and not invocation.abandoned:  # nothing to ask for each message
                item = self._queue.popleft()
                item.tries += 1
                return FunctionCall([item])
        items: list[RunningMessage] = []
        ended: list[tuple[RunningMessage, Any]] = []
        while self._queue and len(items) < self._size:
            if items and (items[0].tries > 1 or self._queue[0].tries):
                break  # what may have failed a whole batch takes no other message with it
            item = self._queue.popleft()
            skip = self._runner.skips(item)
            if skip is None:
                item.tries += 1
                items.append(item)
            else:
                ended.append((item, skip))
        if ended:
            self._ended(ended)
        return FunctionCall(items) if items else None

    def _start(self, units: list[FunctionCall]) -> None:
        self._running += len(units)
        if self._awaits:
            for call in units:
                within = self._invoker.within(call.items[0].invocation.effect) if not self._batched else None
                cancel = self._executor.execute_async(self._run_async, [call], self._done_with(call), within)
                self.time(call, cancel)
        elif self._threads:
            self._executor.execute_beside(self._run, units, lambda i, outcomes: self.done([(units[i], outcomes)]))
        else:
            calls = deque(units)
            self._given.append(calls)
            self._executor.execute(self._name, self._run, units, partial(self._done_in_order, calls))

    def _done_in_order(self, calls: deque[FunctionCall], outcomes: list[Any]) -> None:
        ended = [(calls.popleft(), one) for one in outcomes]
        if not calls:
            self._given.popleft()
        self.done(ended)

    def _done_with(self, call: FunctionCall) -> Callable[[int, Any], None]:
        return lambda index, outcomes: self.done([(call, outcomes)])

    def time(self, call: FunctionCall, cancel: Any) -> None:
        """It begins now; `cancel` stops it, where that is possible."""
        timeout = self._options.timeout_ns
        if timeout is not None and not call.over:
            call.timer = self._host.call_at(self._host.now() + timeout, lambda: self._overdue(call, timeout, cancel))

    def _overdue(self, call: FunctionCall, timeout_ns: int, cancel: Any) -> None:
        call.over = True
        for item in call.items:
            item.invocation.unwanted = {*item.invocation.unwanted, item.index}
        self._invoker.stats_of[self._name].ran += timeout_ns * len(call.items)
        failures = [(item, self._invoker.outcomes.overdue(self._name, timeout_ns, item.attempt)) for item in call.items]
        self._ended(failures)
        if cancel is not None:
            cancel()

    def done(self, ended: Sequence[tuple[FunctionCall, Sequence[Any]]]) -> None:
        """Units, each with the outcomes of its messages; None for one that is in the queue again."""
        self._running -= len(ended)
        ends: list[tuple[RunningMessage, Any]] = []
        stats = self._invoker.stats_of[self._name]
        for call, outcomes in ended:
            if call.timer is not None:
                call.timer.cancel()
            if call.over:
                self.late += not self._awaits and outcomes[0] is not Status.CANCELLED
                continue
            call.over = True
            stats.ran += call.ran * len(call.items)
            for item, outcome in zip(call.items, outcomes, strict=True):
                if isinstance(outcome, Raised):
                    outcome = self.retries.decide(item.tries, outcome.failure, item.invocation.effect.expires)
                if outcome is not None:
                    ends.append((item, outcome))
        self._ended(ends)
        self.pump()

    def _ended(self, ends: Sequence[tuple[RunningMessage, Any]]) -> None:
        """Messages, each with its outcome."""
        for item, outcome in ends:
            self._invoker.finish_soon(item.invocation, (item.index,), (outcome,))

    # -- where user code runs -----------------------------------------------------------------------------------------

    def _run(self, call: FunctionCall) -> list[Any]:
        call.begun = True
        if self._options.timeout_ns is not None:
            self._host.submit(lambda: self.time(call, None))
        begin = self._host.now()
        outcomes = self._runner.run(call.items)
        call.ran = self._host.now() - begin
        return outcomes

    async def _run_async(self, call: FunctionCall) -> list[Any]:
        begin = self._host.now()
        outcomes = await self._runner.run_async(call)
        call.ran = self._host.now() - begin
        return outcomes
