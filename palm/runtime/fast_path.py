"""A server's fastest code path, used when a single message arrives while the instance is idle.

Such a message runs before the server's state machine and scheduler are told about it. If the function returns before
any other event occurs, the result is sent first and the statistics are updated afterwards. If another event occurs
while the function is running, the running message is recorded in the state machine and the scheduler before that event
is handled. From then on, the message is treated like any other accepted message. This module therefore needs no special
handling for cancellation, draining, duplicates or failures. See docs/internals/fast-calls.md.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Callable, Iterator, Sequence

from msgspec import Struct

from palm.core.delivery.dedup import DedupTable
from palm.core.effect import Invoke, Send
from palm.core.event import BatchReceived, ControlReceived, Event, Finished
from palm.core.message import Batch, Done, Header, Peer
from palm.core.server.fast_path import ServerFastPath
from palm.ports.host import Host
from palm.runtime.driver import Driver
from palm.runtime.run_queue import CostEstimate, RunQueue
from palm.runtime.scheduler import Scheduler
from palm.runtime.user_code.function_stats import FunctionStats
from palm.runtime.user_code.queues.plain_queue import PlainCall, PlainQueue


class _Plan(Struct):
    """The cached results of the lookups that are needed to run a message with a given header.

    The cache is cleared whenever the server's state machine handles an event that could make the cached results
    invalid.
    """

    table: DedupTable
    result_header: Header
    queue: PlainQueue
    run_queue: RunQueue
    cost: CostEstimate
    stats: FunctionStats
    prepared: _Prepared | None = None
    """The objects for running the next message. They are created in advance, just after the previous result has been
    sent, so that creating them adds no latency. They must not refer to the plan, because the cycle would keep the
    results in `table` until the garbage collector runs.
    """


_Prepared = tuple[PlainCall, Iterator[Any]]
"""A `PlainCall` that has no message yet, and the generator that will run the message."""


class IdleFastPath:
    """Runs a message immediately, bypassing the state machine and scheduler, if the message arrives alone at an idle
    instance.

    Only messages for `def` functions without options can bypass the scheduler. The `is_secure` callback returns whether
    callers must be authorized. While callers must be authorized, every message goes through the state machine.
    """

    def __init__(
        self, host: Host, driver: Driver, node: ServerFastPath, scheduler: Scheduler, is_secure: Callable[[], bool]
    ) -> None:
        self._now = host.now
        self._driver = driver
        self._node = node
        self._scheduler = scheduler
        self._is_secure = is_secure
        self._plans: dict[Header, _Plan] = {}
        self._unrecorded: PlainCall | None = None
        """The call that is running on the fast path, if the state machine and the scheduler have not yet been told
        about it.
        """
        self._finished: Finished | None = None
        """The `Finished` event of a call that ran on the fast path. This attribute is set only while the event is being
        passed to the state machine, and is None at all other times.
        """

    def try_handle(self, peer: Peer, batch: Batch) -> bool:
        """Start running a message. Returns False if the message must go through the state machine instead."""
        if self._unrecorded is not None or self._is_secure():
            return False
        plan = self._plans.get(batch.header) or self._plan(batch.header)
        if plan is None:
            return False
        now = self._now()
        invoke_id = self._node.begin_unrecorded(plan.table, peer, batch, now)
        if invoke_id is None:
            return False
        call, outcomes = plan.prepared or self._prepare(plan, batch.header)
        plan.prepared, self._unrecorded, work = None, call, call.work
        work.batch = batch
        work.expires = expires = None if batch.remaining is None else now + batch.remaining
        call.effect, call.started_at = Invoke(invoke_id, batch, expires), now
        if self._driver.instrument is not None:
            self._driver.instrument.step(now, BatchReceived(peer, batch), [call.effect])
        plan.stats.in_flight += 1
        plan.queue.context.executor.execute(plan.queue.name, next, (outcomes,), partial(self._done, plan, call))
        return True

    def _prepare(self, plan: _Plan, header: Header) -> _Prepared:
        call = PlainCall(plan.queue, Invoke(0, Batch(header, 0, (0,), []), None))
        return call, plan.queue.runner.run_each(call, call.work, (0,))

    def _plan(self, header: Header) -> _Plan | None:
        function, invoker = header.target.function, self._scheduler.invoker
        queue = invoker.queues.get(function)
        if not isinstance(queue, PlainQueue) or queue.runner.awaits:
            return None
        if header.early:  # a stream needs a recorded call
            return None
        known = self._node.plan_unrecorded(header)
        idle = None if known is None else self._scheduler.idle_run_queue(header)
        if known is None or idle is None:
            return None
        plan = self._plans[header] = _Plan(*known, queue, *idle, invoker.stats_of[function])
        return plan

    def _done(self, plan: _Plan, call: PlainCall, outcomes: list[Any]) -> None:
        driver, result = self._driver, outcomes[0]
        if call is not self._unrecorded or type(result) is not bytes or not driver.is_idle:
            if call is self._unrecorded:
                self.record_running()
            call.done(outcomes)
            return
        self._unrecorded = None
        batch, expires, now = call.effect.batch, call.effect.expires, self._now()
        if len(batch.header.route) > 1:
            self._finished = Finished(call.effect.invoke_id, batch.sequences, outcomes, None)
            driver.post_now(self._finished)
            self._finished = None
            if self._node.is_busy():
                self._plans.clear()
        else:
            remaining = None if expires is None else expires - now if expires > now else 0
            watermark = max(plan.table.floor, batch.watermark)
            answer = Batch(plan.result_header, watermark, batch.sequences, outcomes, remaining)
            if driver.instrument is not None:
                finished = Finished(call.effect.invoke_id, batch.sequences, outcomes, None)
                driver.instrument.step(now, finished, [Send(batch.header.job.client, answer)])
            driver.send_now(batch.header.job.client, answer)
            self._node.end_unrecorded(plan.table, batch, result, now)
            plan.prepared = self._prepare(plan, batch.header)
        # The result has been sent, so the following bookkeeping does not delay it.
        plan.queue.context.reporter.record_serial_time(plan.queue.name, max(call.started_at, call.work.first_called_at))
        plan.stats.record_ends(outcomes, None, now - call.started_at, now)
        plan.run_queue.record_direct_run(plan.queue.name, plan.cost, now - call.started_at, now)
        call.work.invocation = None  # the cycle would keep the payload until the garbage collector runs

    def record_running(self, events: Sequence[Event] = ()) -> None:
        """Tell the state machine and the scheduler about a running message that bypassed them, if there is one.

        `events` are the events that the state machine is about to handle. Nothing is recorded if the state machine can
        handle `events` without knowing about the running message.
        """
        if len(events) == 1:
            event = events[0]
            if event is self._finished or (type(event) is ControlReceived and type(event.control) is Done):
                return
        self._plans.clear()
        call, self._unrecorded = self._unrecorded, None
        if call is not None:
            self._scheduler.track_running(self._node.record_running(), call.started_at)
            call.queue.context.reporter.stats_of[call.queue.name].in_flight -= 1
            call.queue.context.reporter.add(call.queue.name, call)
