"""Decides which queued messages a parallel server's leader sends to which worker.

`palm.core.scheduling.balancer` chooses the worker. A flow control window limits how many messages of the same route,
stage, priority and task may be in progress at each worker. Queued messages are divided among the workers so
that the workers finish at about the same time. Messages that may have crashed a worker are scheduled separately, by
`palm.core.parallel.suspects`.
"""

from __future__ import annotations

from functools import partial
from typing import Collection, Mapping, NamedTuple

from palm.core.limits import MAX_IN_FLIGHT
from palm.core.message import Header, Peer, TaskKind
from palm.core.parallel.span_planner import SpanPlanner
from palm.core.parallel.unit_table import RemovedMessages, UnitTable
from palm.core.parallel.work_queue import CONTINUATIONS, Backlog, WorkUnit
from palm.core.parallel.worker_state import Worker
from palm.core.scheduling.balancer import Balancer
from palm.core.scheduling.send_window import SendWindow

LARGE_SHARE = 256
"""A worker's share of at least this many queued messages is rounded up to a quarter of its send window, or about 25 ms
of work. Dividing less work than that would only make the frames smaller.
"""

_HOOK_OF_TASK: dict[int, str] = {TaskKind.SCATTER: "scatter", TaskKind.GATHER: "gather"}


class Assigned(NamedTuple):
    """The assignment of a group of messages (`unit`) to a worker."""

    worker: Peer
    unit: WorkUnit


class Assignments(NamedTuple):
    """The result of one round of assigning: the new assignments, and the queued messages whose deadline had passed."""

    assigned: list[Assigned]
    expired: list[RemovedMessages]


class Assigner:
    """Assigns the messages that are queued in `table` to the workers that have spare capacity.

    `slots` maps each function name to the number of messages that a worker needs in order to stay busy. If a function
    is not listed in `slots`, only the worker's overall capacity and flow control limit how many of its messages a
    worker gets. `is_concurrent` is true if a worker's functions run concurrently and may wait for one another. When
    functions run concurrently, the worker's capacity limit applies to each function separately rather than to all
    functions together. With `max_span_ns`, the server is a map-reduce, and only idle workers get messages.
    """

    def __init__(
        self,
        table: UnitTable,
        workers: Mapping[Peer, Worker],
        slots: Mapping[str, int],
        *,
        is_concurrent: bool,
        max_span_ns: int,
    ) -> None:
        self.balancer = Balancer(
            lambda header: [self._window(worker, header) for worker in workers.values() if not worker.paused]
        )
        self.preferred_worker: Peer | None = None
        """The worker that most recently ran a step of a scatter-gather call. A step either splits the call into parts
        or processes one of the parts. The leader prefers to give the call's next step to the same worker.
        """
        self.planner = SpanPlanner(table.queue, workers.values(), max_span_ns) if max_span_ns else None
        self.next_span_at: int | None = None
        """When to call `assign` again, because it has left messages waiting for a longer span."""
        self._table = table
        self._workers = workers
        self._slots = {} if self.planner else slots  # the planner limits the workers' messages instead
        self._is_concurrent = is_concurrent

    def assign(self, now: int) -> Assignments:
        """Assign as many queued messages as the workers' flow control windows allow."""
        result, queue, suspects = Assignments([], []), self._table.queue, self._table.suspects
        workers = {peer: worker for peer, worker in self._workers.items() if worker.is_active}
        if self._table.delayed:
            self._table.requeue_due(now)
        reserved: set[Peer] = set()
        if suspects.deaths:
            reserved = suspects.assign(
                workers,
                now,
                others_are_waiting=bool(queue.count),
                assign_unit=partial(self.assign_unit, result=result, now=now),
                fill=partial(self._fill, result=result, now=now),
            )
        open_workers = [worker for peer, worker in workers.items() if peer not in reserved]
        shares = {flow: -(-count // max(1, len(workers))) for flow, count in queue.counts.items()}
        full_flows: set[int] = set()
        self.next_span_at = None
        while open_workers and (head := self._next_unit(full_flows)) is not None:
            if self.planner is not None and (ready_at := self.planner.ready_at(head)) > now:
                self.next_span_at = min(ready_at, self.next_span_at or ready_at)
                full_flows.add(head.flow)
                continue
            windows = [self._window(worker, head.header) for worker in open_workers]
            if head.header.task in CONTINUATIONS and head.header.is_call and head.avoid is None:
                preferred = (window for window in windows if window.destination.peer == self.preferred_worker)
                windows = [
                    window for window in preferred if window.free_slots(now) and not window.health.failures
                ] or windows
                self.preferred_worker = None
            for window in windows if self.planner else ():
                window.limit = MAX_IN_FLIGHT  # recalled messages count as rejected, which must not shorten later spans
                if window.in_flight:
                    window.ceiling = 0
            chosen = self.balancer.choose(head.header, windows, now, head.avoid)
            if chosen is None:
                full_flows.add(head.flow)
                continue
            suspects.must_yield = False
            (window, room), share = chosen, shares[head.flow]
            if self.planner is not None:
                self._assign_span(self.planner, head, room, window.destination.peer, result, now)
                continue
            if share >= LARGE_SHARE and window.slots:
                share = max(share, window.limit // 4)
            self._assign_from(queue, head, min(room, share), window.destination.peer, result, now)
        return result

    def _window(self, worker: Worker, header: Header) -> SendWindow:
        slots = self._slots.get(_HOOK_OF_TASK.get(header.task) or header.target.function, 0)
        return worker.window(header, slots, is_concurrent=self._is_concurrent)

    def _next_unit(self, full_flows: Collection[int]) -> WorkUnit | None:
        """Return the next group of queued messages to assign, skipping the queues listed in `full_flows`.

        In a scatter-gather server, no new message is split while the parts of an earlier message are still waiting for
        a worker.
        """
        heads = self._table.queue.heads()
        in_progress = {
            (head.header.target, head.header.effective_priority) for head in heads if head.header.task in CONTINUATIONS
        }
        for head in heads:
            header = head.header
            if head.flow not in full_flows and (
                header.task in CONTINUATIONS or (header.target, header.effective_priority) not in in_progress
            ):
                return head
        return None

    def _assign_span(
        self, planner: SpanPlanner, head: WorkUnit, room: int, peer: Peer, result: Assignments, now: int
    ) -> None:
        """Assign a span of at most `room` messages to a worker, from `head` and the next units of the same job."""
        queue = self._table.queue
        queue.sort(head.header)  # recalled messages return to the front one by one, and each would get its own table
        count = min(room, planner.start_span(self._workers[peer], head, now))
        while count > 0 and (units := queue.units_of(head.header)):
            count -= self._assign_from(queue, units[0], count, peer, result, now)

    def _fill(self, peer: Peer, backlog: Backlog, max_count: int, result: Assignments, now: int) -> None:
        """Assign up to `max_count` messages from `backlog` to a worker, within the worker's flow control limits."""
        full_flows: set[int] = set()
        while max_count > 0 and (head := backlog.head(full_flows)) is not None:
            capacity = self._window(self._workers[peer], head.header).free_slots(now)
            if capacity:
                max_count -= self._assign_from(backlog, head, min(max_count, capacity), peer, result, now)
            else:
                full_flows.add(head.flow)

    def _assign_from(
        self, backlog: Backlog, head: WorkUnit, max_count: int, peer: Peer, result: Assignments, now: int
    ) -> int:
        """Assign up to `max_count` messages of the work unit `head` to a worker, and return how many were assigned. If
        the unit's deadline has passed, all of its messages are removed instead.
        """
        if head.expires is not None and head.expires <= now:
            backlog.popleft(head.header, min(max_count, head.unfinished))
            result.expired.append(self._table.remove_messages(head, range(len(head.messages))))
            return 0
        unit = self._table.dequeue(backlog, head, max_count)
        self.assign_unit(peer, unit, result, now)
        return unit.unfinished

    def assign_unit(self, peer: Peer, unit: WorkUnit, result: Assignments, now: int) -> None:
        worker = self._workers[peer]
        unit.worker = peer
        unit.assigned_at = now
        worker.record_assigned(unit, self._window(worker, unit.header), now)
        result.assigned.append(Assigned(peer, unit))
