"""The groups of messages (work units) that a leader assigns to workers, and the queue in which they wait.

Messages with the same route, pipeline stage and priority form a *flow*. Each flow of messages has its own queue, so
that a worker that has reached its limit for one flow can still take messages from another. This module does not track
workers.
"""

from __future__ import annotations

from collections import defaultdict, deque
from itertools import count
from typing import Collection, Iterator, Sequence

from msgspec import structs

from palm.core.message import Batch, Header, Peer, TaskKind, metadata_for, select_messages
from palm.core.scheduling.fair_queue import FairQueue

CONTINUATIONS = (TaskKind.PART, TaskKind.GATHER)
"""The kinds of task that a worker runs for a message after the message has been split into parts for scatter-gather
processing.
"""


class WorkUnit:
    """A group of messages that is assigned to a worker as a whole, together with its scheduling state.

    All messages of a work unit come from the same `Invoke` effect (a request to run the user's function on a batch),
    but a unit may hold only part of that batch. `worker` is None while the work unit is still queued.
    """

    __slots__ = (
        "invoke_id",
        "messages",
        "header",
        "flow",
        "expires",
        "worker",
        "unfinished",
        "queued_at",
        "assigned_at",
        "is_wanted",
        "deaths",
        "order",
        "avoid",
    )

    def __init__(self, invoke_id: int, batch: Batch, expires: int | None) -> None:
        self.invoke_id = invoke_id
        self.messages = batch
        """The unit's messages. Other objects may share this batch, so assign a new batch instead of modifying it in
        place.
        """
        self.header = batch.header
        self.flow = batch.header.flow
        self.expires = expires
        self.worker: Peer | None = None
        self.unfinished = len(batch)
        """The number of messages in this unit that have not ended."""
        self.queued_at = 0
        """The time at which a client's messages reached the leader's queue."""
        self.assigned_at = 0
        """The time at which this unit was assigned to its worker."""
        self.is_wanted = True
        """Whether the results are still needed, which is false once the messages are cancelled. Cancelled messages
        still count towards their worker's limit of messages in progress.
        """
        self.deaths = 0
        """The highest number of worker crashes that any message in this unit was involved in."""
        self.order = 0
        """A number that orders the work units in the leader's queue. Units with lower numbers are assigned first."""
        self.avoid: Peer | None = None
        """The worker on which the function last raised an exception for these messages. The retry is assigned to a
        different worker if one is available.
        """

    def split(self, indices: Sequence[int]) -> WorkUnit:
        """Remove the messages at these indices, and return them as a new unit."""
        unit = self.subset(indices)
        self.messages = select_messages(self.messages, sorted(set(range(len(self.messages))).difference(indices)))
        self.unfinished -= len(indices)
        return unit

    def subset(self, indices: Sequence[int]) -> WorkUnit:
        """Return a new, unassigned work unit with the messages at these indices, leaving this unit unchanged."""
        unit = WorkUnit(self.invoke_id, select_messages(self.messages, indices), self.expires)
        unit.deaths, unit.order, unit.avoid = self.deaths, self.order, self.avoid
        unit.queued_at = self.queued_at
        return unit

    def discard(self) -> None:
        """Mark the messages as no longer wanted, and free their payloads."""
        self.is_wanted = False
        self.messages = structs.replace(self.messages, payloads=[b""] * len(self.messages))

    def outgoing_batch(self, now: int) -> Batch:
        """Return a new batch to send to the worker, with the client's header."""
        messages = self.messages
        return Batch(
            self.header,
            messages.watermark,
            messages.sequences[:],
            list(messages.payloads),
            None if self.expires is None else max(0, self.expires - now),
            None if messages.attempts is None else list(messages.attempts),
            tries=messages.tries,
            metadata=metadata_for(messages.metadata, messages.sequences),
        )


class Backlog:
    """The work units that are waiting for a worker, with a separate queue for each route, pipeline stage and priority.

    Each queue is shared fairly among jobs, and queues with a higher priority are served first. In a scatter-gather
    server, tasks for a message that has already been split come before tasks that split a new message, so that few
    messages are in progress at a time.
    """

    def __init__(self) -> None:
        self.count = 0
        """The number of messages in all queues."""
        self.counts: dict[int, int] = {}
        """The number of messages in each non-empty queue, indexed by the queue's ID (`Header.flow`)."""
        self._queues: dict[int, FairQueue[WorkUnit]] = defaultdict(FairQueue)
        self._orders = count(1)
        """The source of `WorkUnit.order`. The next number puts a unit at the back, and its negative at the front."""

    def __iter__(self) -> Iterator[WorkUnit]:
        return (unit for queue in self._queues.values() for unit in queue)

    def append(self, unit: WorkUnit) -> None:
        unit.order = next(self._orders)
        self._deque_for(unit).append(unit)

    def appendleft(self, unit: WorkUnit) -> None:
        unit.order = -next(self._orders)
        self._deque_for(unit).appendleft(unit)

    def put_back(self, rest: WorkUnit) -> None:
        """After a work unit has been split, return the unit's remaining messages to the front of their queue."""
        self._deque_for(rest).appendleft(rest)

    def _deque_for(self, unit: WorkUnit) -> deque[WorkUnit]:
        """Add a work unit's messages to the counts of queued messages, and return the deque into which the caller must
        insert the unit.
        """
        self.count += unit.unfinished
        self.counts[unit.flow] = self.counts.get(unit.flow, 0) + unit.unfinished
        return self._queues[unit.flow].queue_for(unit.header)

    def heads(self) -> list[WorkUnit]:
        """Return the first work unit of each queue, in the order in which the queues are served."""
        deques = (queue.next_queue() for queue in self._queues.values())
        return sorted((units[0] for units in deques if units is not None), key=_service_order)

    def head(self, skipped_flows: Collection[int] = ()) -> WorkUnit | None:
        """Return the next work unit, skipping the queues listed in `skipped_flows`."""
        return next((unit for unit in self.heads() if unit.flow not in skipped_flows), None)

    def units_of(self, header: Header) -> Sequence[WorkUnit]:
        """Return the waiting units of the header's job and stage, in order."""
        return self._queues[header.flow].queue_for(header) if header.flow in self._queues else ()

    def sort(self, header: Header) -> None:
        """Put the waiting units of the header's job and stage in the order of their messages."""
        units = self._queues[header.flow].queue_for(header)
        in_order = sorted(units, key=lambda unit: unit.messages.sequences[0])
        units.clear()
        units.extend(in_order)

    def popleft(self, header: Header, count: int = 1) -> WorkUnit:
        """Remove and return the first work unit of the header's job and stage.

        `count` is the number of messages that are being dequeued. The queue adds `count` to the job's usage, so that
        every job gets a fair share.
        """
        flow, queue = header.flow, self._queues[header.flow]
        unit = queue.queue_for(header).popleft()
        queue.record_served(unit.header, count)
        self.count -= unit.unfinished
        self.counts[flow] -= unit.unfinished
        if not self.counts[flow]:
            del self.counts[flow], self._queues[flow]
        return unit

    def remove(self, units: Collection[WorkUnit]) -> None:
        for flow, queue in list(self._queues.items()):
            queue.remove(units.__contains__)
            self.counts[flow] = sum(unit.unfinished for unit in queue)
            if not self.counts[flow]:
                del self.counts[flow], self._queues[flow]
        self.count = sum(self.counts.values())


def _service_order(unit: WorkUnit) -> tuple[int, bool, int]:
    return -unit.header.effective_priority, unit.header.task not in CONTINUATIONS, unit.order
