"""Decides the order in which an instance runs its messages.

The server's state machine passes messages to the scheduler as they arrive. The messages wait in fair queues until a
thread, coroutine or child process is free, and are then passed to the `Invoker`. While messages are waiting, an
interactive call can overtake a batch job, and a message can still be returned to its sender. The scheduler also
enforces rate limits. See docs/internals/scheduling.md.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from math import ceil, inf
from typing import Callable, Mapping, Sequence

from palm.core.effect import Abandon, Invoke, Withdraw
from palm.core.event import Event, Finished, InstanceDown, InstanceUp, Yielded
from palm.core.message import (
    Header,
    Instance,
    JobId,
    Payload,
    Peer,
    Retry,
    Status,
    TaskKind,
    select_items,
    select_messages,
)
from palm.core.overload import encode_overloaded
from palm.core.scheduling.fair_queue import FairQueue
from palm.ports.host import Host
from palm.runtime.isolation import Isolation, must_run_alone
from palm.runtime.lane import Admission, Cost, Lane, Slice
from palm.runtime.user_code.capacity import Capacity
from palm.runtime.user_code.functions import called
from palm.runtime.user_code.invoke import Invoker

MAX_RATE_WAIT_NS = 1_000_000_000
"""The longest time that a message should wait for the rate limit of a function with unlimited concurrency.

Messages that would wait longer are returned to their sender. Without this limit, senders could build up an arbitrarily
long queue at the instance, because the function has no concurrency limit to stop them.
"""

_NOT_RUN = (Status.CANCELLED, Status.EXPIRED)


class Scheduler:
    """Queues the messages that one instance has accepted, and starts them in fair order as capacity becomes free.

    `capacities` must contain the limits of every function and hook. The `post` callback receives events for the
    server's state machine. If `in_order` is true, the messages of a job are never reordered. Before submitting the
    first message, set the `invoker` attribute to an `Invoker` that reports its results to `on_reported`.
    """

    invoker: Invoker

    def __init__(
        self, host: Host, server: str, capacities: Mapping[str, Capacity], post: Callable[..., None], *, in_order: bool
    ) -> None:
        self._host = host
        self._server = server
        self._post = post
        plain = Lane(Capacity(calls=1, batch=0, rate=0, is_plain=True), in_order=in_order)
        self._lanes = {
            name: plain if one.is_plain else Lane(one, in_order=in_order) for name, one in capacities.items()
        }
        self._admissions: dict[int, Admission] = {}
        """The accepted batches that have unfinished messages, by `Invoke.invoke_id`."""
        self._of_job: dict[JobId, dict[Admission, None]] = {}
        self._costs: dict[JobId, dict[tuple[int, int], Cost]] = {}
        """The run time estimates, by job and then by (index in the route, kind of task)."""
        self._pumping: set[Lane] = set()
        self._sleeping: set[Lane] = set()
        """The queues that have a timer set, because they are waiting for a rate limit or for a thread reservation to
        end.
        """
        self._siblings: dict[Peer, Instance] = {}
        self._in_order = in_order
        self._isolation = Isolation(host, self._lanes.values(), self._start_alone, self._pump_all)

    # -- from the node ------------------------------------------------------------------------------------------------

    def submit(self, invoke: Invoke) -> None:
        header, count = invoke.batch.header, len(invoke.batch.sequences)
        function = called(header)
        lane = self._lanes.get(function)
        if lane is None:  # built-in functions never wait
            self.invoker.invoke(invoke)
            return
        now = self._host.now()
        admission = self._admit(invoke, function, now)
        if invoke.batch.deaths and not self._in_order and must_run_alone(invoke.batch):
            admission.waiting.append(Slice(admission, range(count), invoke.batch.tries))
            self._count_waiting(admission, count)
            self._isolation.add(admission.waiting[0])
            return
        must_queue = lane.waiting or lane.capacity.batch or self._isolation.is_pausing
        if not must_queue and lane.room(admission, now) >= count:
            lane.start(admission, count, count, now)
            self.invoker.invoke(invoke)
            return
        for one in lane.overtaken_by(header.effective_priority):
            self._preempt(one)
        self._enqueue(Slice(admission, range(count), invoke.batch.tries))
        self._pump(lane)
        if lane.interval and not lane.capacity.calls and invoke.returnable:
            excess = lane.waiting - ceil(MAX_RATE_WAIT_NS / lane.interval)
            if excess > 0:
                self._withdraw_waiting(admission, excess)

    def _admit(self, invoke: Invoke, function: str, now: int) -> Admission:
        header, count = invoke.batch.header, len(invoke.batch.sequences)
        costs = self._costs.get(header.job) or self._costs.setdefault(header.job, {})
        cost = costs.get((header.stage, header.task)) or costs.setdefault((header.stage, header.task), Cost())
        admission = self._admissions[invoke.invoke_id] = Admission(
            invoke, function, self._lanes[function], cost, now, count
        )
        self._of_job.setdefault(header.job, {})[admission] = None
        return admission

    def idle_lane(self, header: Header) -> tuple[Lane, Cost] | None:
        """Return the queue and the run time estimate for a message with this header, if the instance is idle and the
        message could start immediately on the main thread. Otherwise return None.
        """
        lane, cost = (
            self._lanes[header.target.function],
            self._costs.get(header.job, {}).get((header.stage, header.task)),
        )
        return None if self._admissions or cost is None or not lane.capacity.is_plain else (lane, cost)

    def adopt(self, invoke: Invoke, began: int) -> None:
        """Start tracking a message that bypassed the scheduler and has been running on the main thread since the time
        `began`.
        """
        admission = self._admit(invoke, invoke.batch.header.target.function, began)
        admission.lane.start(admission, 1, 1, began)

    def abandon(self, effect: Abandon) -> None:
        for admission in list(self._of_job.get(effect.job, ())):
            items = admission.invoke.batch.sequences
            gone = {item for item in items if effect.sequences is None or int(item) in effect.sequences}
            admission.abandoned |= gone
            for one in admission.waiting if gone else ():
                indices = [index for index in one.indices if items[index] in gone]
                if indices:
                    self._drop(
                        one, indices, [index for index in one.indices if items[index] not in gone], Status.CANCELLED
                    )
        if effect.is_over and effect.sequences is None:
            self._costs.pop(effect.job, None)
        self.invoker.abandon(effect.job, effect.sequences, is_over=effect.is_over)

    def withdraw(self, effect: Withdraw) -> None:
        admission = self._admissions.get(effect.invoke_id)
        if admission is None or (effect.if_blocked and not admission.lane.is_blocked(self._host.now())):
            return
        self._withdraw_waiting(admission, admission.left - effect.keep)
        if admission.started and not effect.keep and admission.lane.capacity.calls:
            admission.is_withdrawn = True
            self._preempt(admission)

    def _withdraw_waiting(self, admission: Admission, count: int) -> None:
        """Send up to `count` of a batch's waiting messages back to their sender, starting with the newest."""
        for one in admission.waiting[::-1]:
            if count > 0 and one.indices:
                indices = one.indices[-count:]
                self._drop(one, indices, one.indices[:-count], Status.BUSY)
                count -= len(indices)

    def on_registry_event(self, event: Event) -> None:
        """Recompute this instance's share of each rate limit when an instance of the same server appears or leaves."""
        if isinstance(event, InstanceUp) and event.instance.server == self._server:
            self._siblings[event.instance.peer] = event.instance
        elif isinstance(event, InstanceDown) and event.server == self._server:
            self._siblings.pop(event.peer, None)
        else:
            return
        workers = [one for one in self._siblings.values() if not one.draining and one.role != "leader"]
        for name, lane in self._lanes.items():
            if lane.capacity.rate:
                instances = sum(name in one.functions for one in workers) or len(workers) or 1
                lane.interval = 1e9 * instances / lane.capacity.rate

    @property
    def has_rate_limits(self) -> bool:
        return any(lane.capacity.rate for lane in self._lanes.values())

    # -- to user code -------------------------------------------------------------------------------------------------

    def _enqueue(self, one: Slice, *, first: bool = False) -> None:
        admission = one.admission
        line = admission.lane.queue.line(admission.invoke.batch.header)
        if first:
            # Insert before messages that arrived later, but after older messages that were also queued again.
            older = (
                other.admission.arrived_at <= admission.arrived_at and other.admission is not admission
                for other in line
            )
            line.insert(next((index for index, is_older in enumerate(older) if not is_older), len(line)), one)
        else:
            line.append(one)
        admission.waiting.append(one)
        self._count_waiting(admission, len(one.indices))

    def _count_waiting(self, admission: Admission, change: int) -> None:
        admission.lane.waiting += change
        self.invoker.stats_of[admission.function].in_flight += change

    def _pump(self, lane: Lane) -> None:
        """Start as many of a queue's waiting messages as its threads, coroutines or child processes have capacity
        for.
        """
        if lane in self._pumping:  # a fast function can finish before `invoke` returns
            return
        self._pumping.add(lane)
        try:
            # Choose the next job as late as possible, so that a job does not lose its turn while its next message is in
            # transit.
            while not (lane.is_full or self._isolation.is_pausing) and (first := self._first(lane)) is not None:
                now = self._host.now()
                room = lane.room(first.admission, now)
                if not room:
                    self._sleep(lane, max(lane.next_call_at, lane.reserved_until(first.admission)), now)
                    break
                self._start(lane, room, now)
        finally:
            self._pumping.discard(lane)
        if not lane.waiting:
            lane.queue = FairQueue()  # drop the emptied slices

    def _pump_all(self) -> None:
        for lane in self._lanes.values():
            self._pump(lane)

    def _start_alone(self, one: Slice) -> None:
        admission, now = one.admission, self._host.now()
        indices, one.indices, invoke = one.indices, (), admission.invoke
        self._count_waiting(admission, -len(indices))
        admission.lane.start(admission, len(indices), 1 if admission.lane.capacity.batch else len(indices), now)
        batch = select_messages(invoke.batch, indices)
        self.invoker.invoke(Invoke(invoke.invoke_id, batch, invoke.expires, queued=now - admission.arrived_at))

    def _first(self, lane: Lane) -> Slice | None:
        """Return the next group of waiting messages to run, after dropping messages that can no longer meet their
        deadline.
        """
        while (line := lane.queue.first()) is not None:
            one = line[0]
            if one.indices and one.admission.invoke.expires is not None:
                self._drop_if_late(one, one.admission.invoke.expires - self._host.now())
            if one.indices:
                return one
            line.popleft()
        return None

    def _drop_if_late(self, one: Slice, remaining: int) -> None:
        admission = one.admission
        lane, needed = admission.lane, admission.lane.time_needed(admission)
        others_wait = lane.waiting > len(one.indices)
        if remaining <= 0:
            self._drop(one, one.indices, (), Status.EXPIRED)
        elif (
            remaining < needed and others_wait and not one.tries and admission.invoke.batch.header.task == TaskKind.RUN
        ):
            # Otherwise an overloaded server would spend all its time on messages that expire while they run.
            wait = self._host.now() - admission.arrived_at + needed
            self._drop(one, one.indices, (), Status.EXPIRED, encode_overloaded(self._server, wait))

    def _start(self, lane: Lane, room: int, now: int) -> None:
        """Pass up to `room` waiting messages to user code. The messages come from a single job, unless the function
        takes batches, in which case one batch can mix several jobs.
        """
        batch = lane.capacity.batch
        taken: list[tuple[Slice, Sequence[int]]] = []
        while room and (one := self._first(lane)) is not None:
            # Several slots can be free at once, and other jobs may be waiting for them too.
            most = room if batch or lane.waiting == len(one.indices) else ceil(room / max(1, lane.capacity.calls))
            indices, one.indices = one.indices[:most], one.indices[most:]
            taken.append((one, indices))
            self._count_waiting(one.admission, -len(indices))
            lane.queue.served(one.admission.invoke.batch.header, len(indices) * one.admission.cost.each)
            room = room - len(indices) if batch else 0
        total = sum(len(indices) for _, indices in taken)
        for one, indices in taken:
            lane.start(one.admission, len(indices), len(indices) / total if batch else len(indices), now)
        for one, indices in taken:
            admission, invoke = one.admission, one.admission.invoke
            part = select_messages(invoke.batch, indices)
            if part.tries != one.tries:
                part = replace(part, tries=one.tries)
            self.invoker.invoke(Invoke(invoke.invoke_id, part, invoke.expires, queued=now - admission.arrived_at))

    def _sleep(self, lane: Lane, until: float, now: int) -> None:
        if now < until < inf and lane not in self._sleeping:
            self._sleeping.add(lane)
            self._host.call_at(ceil(until), partial(self._wake, lane))

    def _wake(self, lane: Lane) -> None:
        self._sleeping.discard(lane)
        self._pump(lane)

    def _preempt(self, admission: Admission) -> None:
        admission.is_preempted = True
        self.invoker.withdraw(admission.invoke.batch.header.job, admission.invoke.invoke_id)

    # -- back to the node ---------------------------------------------------------------------------------------------

    def on_reported(self, *events: Finished | Yielded) -> None:
        """Forward the results from user code to the server's state machine. Messages that this instance will run again
        later are queued instead of being forwarded.
        """
        lanes: dict[Lane, None] = {}
        passed: list[Finished | Yielded] = []
        for event in events:
            admission = self._admissions.get(event.invoke_id) if isinstance(event, Finished) else None
            if admission is None or not isinstance(event, Finished):
                passed.append(event)
                continue
            lanes[admission.lane] = None
            event = self._finished(admission, event)
            if event.sequences:
                passed.append(event)
        if passed:
            self._post(*passed)
        if self._isolation.suspects:
            self._isolation.advance()
        for lane in lanes:
            if lane.waiting:
                self._pump(lane)

    def _finished(self, admission: Admission, event: Finished) -> Finished:
        lane, count, statuses = admission.lane, len(event.sequences), event.statuses
        ran = count if statuses is None else count - sum(map(statuses.count, _NOT_RUN))
        if lane.finish(admission, count, ran, self._host.now(), is_only_job=len(self._of_job) == 1):
            for one in list(lane.running):
                self._preempt(one)
        if statuses is not None and (Status.BUSY in statuses or (admission.is_preempted and ran < count)):
            event = self._keep_for_later(admission, event, statuses)
        self._ended(admission, len(event.sequences))
        return event

    def _keep_for_later(self, admission: Admission, event: Finished, statuses: list[int]) -> Finished:
        """Queue again the messages in `event` that were preempted or will be retried on this instance. Returns an event
        with the outcomes of the remaining messages.
        """
        invoke = admission.invoke
        index_of = {item: index for index, item in enumerate(invoke.batch.sequences)}
        preempted: list[int] = []
        kept: list[int] = []
        for place, (item, payload) in enumerate(zip(event.sequences, event.payloads, strict=True)):
            if isinstance(payload, Retry) and item in admission.abandoned:
                event.payloads[place], statuses[place] = b"", Status.CANCELLED
            elif isinstance(payload, Retry) and not invoke.returnable:
                self._retry_later(Slice(admission, [index_of[item]], payload.tries), payload.delay)
                continue
            elif statuses[place] == Status.CANCELLED and admission.is_preempted and item not in admission.abandoned:
                if not admission.is_withdrawn:
                    preempted.append(index_of[item])
                    continue
                statuses[place] = Status.BUSY
            kept.append(place)
        if preempted:
            self._enqueue(Slice(admission, preempted, invoke.batch.tries), first=True)
        return Finished(
            event.invoke_id,
            select_items(event.sequences, kept),
            select_items(event.payloads, kept),
            select_items(statuses, kept),
        )

    def _retry_later(self, one: Slice, delay: int) -> None:
        admission = one.admission
        stats = self.invoker.stats_of[admission.function]
        stats.in_flight += 1

        def retry() -> None:
            stats.in_flight -= 1
            self._enqueue(one, first=True)
            if admission.invoke.batch.sequences[one.indices[0]] in admission.abandoned:
                self._drop(one, one.indices, (), Status.CANCELLED)
            self._pump(admission.lane)

        self._host.call_at(self._host.now() + delay, retry)

    def _drop(
        self, one: Slice, indices: Sequence[int], rest: Sequence[int], status: Status, payload: Payload = b""
    ) -> None:
        """Finish the waiting messages at `indices` with the given status, without running them. The messages at the
        indices in `rest` keep waiting.
        """
        admission, count = one.admission, len(indices)
        one.indices = rest
        self._count_waiting(admission, -count)
        if not admission.lane.waiting:
            admission.lane.queue = FairQueue()  # drop the emptied slices
        if status == Status.EXPIRED:
            stats, now = self.invoker.stats_of[admission.function], self._host.now()
            stats.in_flight += count
            stats.record_ends([payload] * count, [status] * count, now - admission.arrived_at, now)
        self._ended(admission, count)
        if self._isolation.suspects:
            self._host.call_soon(self._isolation.advance)
        items = select_items(admission.invoke.batch.sequences, indices)
        self._host.call_soon(
            partial(self._post, Finished(admission.invoke.invoke_id, items, [payload] * count, [status] * count))
        )

    def _ended(self, admission: Admission, count: int) -> None:
        admission.left -= count
        if count and not admission.left:
            del self._admissions[admission.invoke.invoke_id]
            admission.waiting = []
            job = admission.invoke.batch.header.job
            del self._of_job[job][admission]
            if not self._of_job[job]:
                del self._of_job[job]
