"""The queue for a function that has no options, which passes whole batches of messages straight to the executor.

This queue is optimized for functions that take microseconds. For a `def` function, the queue creates no objects per
message.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from msgspec.structs import replace

from palm.core.effect import Invoke
from palm.core.message import Status
from palm.ports.host import CancelItems
from palm.runtime.user_code.envelope import Work
from palm.runtime.user_code.queues.context import CallContext
from palm.runtime.user_code.queues.invocation import Invocation
from palm.runtime.user_code.runner import Runner


@dataclass(eq=False)
class PlainQueue:
    """A `CallQueue` that passes whole batches of messages to the executor."""

    context: CallContext
    name: str
    runner: Runner

    def submit(self, effect: Invoke) -> None:
        context, indices = self.context, range(len(effect.batch.sequences))
        call = PlainCall(self, effect)
        context.reporter.add(self.name, call)
        if self.runner.awaits:
            limit = context.time_limit(effect)
            call.work.invocation = None  # each coroutine has a `Work` of its own
            call.cancel = context.executor.execute_async(call.run_async, indices, call.done_async, limit)
        else:
            outcomes = self.runner.run_each(call, call.work, indices)
            context.executor.execute(self.name, next, [outcomes] * len(indices), call.done)

    def withdraw(self, invocations: Sequence[Invocation]) -> None:
        for call in invocations:
            assert isinstance(call, PlainCall), "this queue has no other invocations"
            if not self.runner.awaits:
                call.withdraw()
            elif call.cancel is not None:  # coroutines all begin at once
                call.cancel(partial(call.take_interrupt, self.runner.cancellable))

    def cancel_unstarted(self, invocation: Invocation) -> None:
        invocation.abandoned = range(len(invocation.effect.batch))
        self.withdraw([invocation])


class PlainCall(Invocation):
    """One batch of messages that a `PlainQueue` has passed to the executor."""

    __slots__ = ("queue", "work", "cancel", "_reported", "_withdrawn")

    def __init__(self, queue: PlainQueue, effect: Invoke) -> None:
        outcomes = queue.context.outcomes
        super().__init__(effect, outcomes)
        self.queue = queue
        self.work = Work(effect.batch, effect.expires, outcomes.now, -1, False, 1, (), self)
        """The `Work` object that all messages of the batch share if the function is synchronous. `Work.index` is the
        position of the last message that has started.
        """
        self.cancel: CancelItems | None = None
        """Cancels the coroutines of an `async def` function, until all of them have returned."""
        self._reported = 0
        """The number of messages whose outcome the executor has returned."""
        self._withdrawn: Collection[int] = ()
        """The messages that were reported as cancelled before the executor had started to run them."""

    def withdraw(self) -> None:
        # The runner sets the index before it checks `abandoned`, so it skips every message that is withdrawn here.
        waiting = range(self.work.index + 1, len(self.effect.batch))
        indices = [index for index in waiting if index in self.abandoned and index not in self._withdrawn]
        if indices:
            self._withdrawn = {*self._withdrawn, *indices}
            self.queue.context.reporter.finish_soon(self, indices, [Status.CANCELLED] * len(indices))

    def done(self, outcomes: list[Any]) -> None:
        reporter, first = self.queue.context.reporter, self._reported
        reporter.record_serial_time(self.queue.name, max(self.started_at, self.work.first_called_at))
        self._reported += len(outcomes)
        if not self._withdrawn:
            reporter.finish(self, first, outcomes)
        elif ended := {index: value for index, value in enumerate(outcomes, first) if index not in self._withdrawn}:
            reporter.finish_soon(self, [*ended], [*ended.values()])
        # The cycle would keep large payloads until the garbage collector runs, which few objects delay.
        if not (self.unfinished or self.abandoned or self.unwanted or self.requested):
            self.work.invocation = None
        elif self._reported == len(self.effect.batch):
            self.work = replace(self.work, invocation=None)  # the function's threads may still poll the original

    def done_async(self, index: int, outcome: Any) -> None:
        self._reported += 1
        if self._reported == len(self.effect.batch.sequences):
            self.cancel = None  # it refers to this object, so only the garbage collector would free the payloads
        self.queue.context.reporter.finish_returned(self, index, outcome)

    # -- where user code runs -----------------------------------------------------------------------------------------

    async def run_async(self, index: int) -> Any:
        now = self.work.now
        began = now()
        outcome = await self.queue.runner.run_one_async(self, index, 1)
        self.queue.context.reporter.stats_of[self.queue.name].run_time_ns += now() - began
        return outcome
