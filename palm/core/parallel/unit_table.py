"""Tracks every unfinished message of a parallel server's leader, and queues the messages that have no worker yet."""

from __future__ import annotations

from collections import defaultdict
from heapq import heapify, heappop, heappush
from itertools import count, islice
from typing import Collection, Iterable, Iterator, NamedTuple, Sequence

from palm.core.delivery.quarantine import dead_instances_at_target
from palm.core.message import Batch, Death, Header, Peer, TaskKind, select_messages
from palm.core.parallel.suspects import Suspects
from palm.core.parallel.work_queue import CONTINUATIONS, Backlog, WorkUnit

MAX_UNIT_MESSAGES = 2_048
"""The maximum number of messages in one `WorkUnit`. Splitting a unit copies the remainder, so units are kept small."""


class RemovedMessages(NamedTuple):
    """A group of messages that have been removed from the leader's queue and that workers no longer need to process.

    `invoke_id` is the ID of the `Invoke` effect with which the messages were queued.
    """

    invoke_id: int
    header: Header
    sequences: list[int]
    attempts: list[int] | None = None
    """The latest attempt number of each at-most-once message. A message's attempt number increases each time a worker
    hands the message back to the leader.
    """
    tries: int = 0
    """How many times the function has raised for these messages."""


class UnitTable:
    """Maps each unfinished message to the `WorkUnit` that contains it, and holds the units that wait for a worker.

    A waiting unit is in one of three places: the ordinary `queue`, the queues of `suspects`, or a heap of retries whose
    delay has not passed. A unit that has a worker is listed in that worker's `Worker.units` instead.
    """

    def __init__(self) -> None:
        self._unit_of: dict[Header, dict[int, WorkUnit]] = {}
        self._unit_starting_at: dict[tuple[Header, int], WorkUnit] = {}
        """The units whose messages have no entries in `_unit_of` yet, by header and first message. Workers usually
        answer in order, so most units end without ever being indexed. All messages of these units are unfinished.
        """
        self.queue = Backlog()
        """The waiting messages that are not suspected of crashing a worker."""
        self.suspects = Suspects()
        self.delayed: list[tuple[int, int, WorkUnit]] = []
        """A heap of the failed messages that are waiting for their retry delay to pass."""
        self._tie_breakers = count()

    @property
    def unit_of(self) -> dict[Header, dict[int, WorkUnit]]:
        """The `WorkUnit` of each unfinished message, indexed by the message's header and id."""
        if self._unit_starting_at:
            units, self._unit_starting_at = self._unit_starting_at, {}
            for unit in units.values():
                self.index(unit)
        return self._unit_of

    def waiting_units(self) -> list[WorkUnit]:
        return [*self.queue, *self.suspects, *(unit for _, _, unit in self.delayed)]

    def unfinished_indices(self, unit: WorkUnit) -> list[int]:
        """Return the indices of the messages in `unit` that have neither ended nor moved to another unit."""
        unit_of = self.unit_of.get(unit.header, {})
        return [i for i, sequence in enumerate(unit.messages.sequences) if unit_of.get(sequence) is unit]

    def add(self, invoke_id: int, batch: Batch, expires: int | None, now: int = 0) -> None:
        """Queue a batch of new messages, which belong to the `Invoke` effect with the ID `invoke_id`."""
        whole = WorkUnit(invoke_id, batch, expires)
        whole.queued_at = now
        for first in range(0, len(batch), MAX_UNIT_MESSAGES):
            indices = range(first, min(len(batch), first + MAX_UNIT_MESSAGES))
            self._add_unit(whole if len(batch) <= MAX_UNIT_MESSAGES else whole.subset(indices), batch)

    def _add_unit(self, unit: WorkUnit, batch: Batch) -> None:
        if batch.deaths and batch.header.task not in CONTINUATIONS:
            unit.deaths = len(dead_instances_at_target(batch.header, batch.deaths))
        if unit.deaths:
            self.suspects.append(unit)
        elif batch.header.task == TaskKind.GATHER:
            # A gather task completes its message, so it is queued ahead of the parts of other messages.
            self.queue.appendleft(unit)
        else:
            self.queue.append(unit)
        self._index_lazily(unit)
        if batch.deaths:
            self.record_deaths(batch.header, unit.messages.sequences, batch.deaths)

    def index(self, unit: WorkUnit) -> None:
        """Record that the messages in `unit` now belong to it."""
        self.unit_of.setdefault(unit.header, {}).update(dict.fromkeys(unit.messages.sequences, unit))

    def _index_lazily(self, unit: WorkUnit) -> None:
        if self._unit_starting_at.setdefault(_start_of(unit), unit) is not unit:
            self.index(unit)

    def pop_answered(
        self, worker: Peer, header: Header, items: Sequence[int]
    ) -> Iterator[tuple[WorkUnit, Sequence[int]]]:
        """Stop tracking those of the messages that are assigned to the worker. Yield their units, each with the indices
        of its messages in `items`. The caller must update `WorkUnit.unfinished` before it takes the next unit.
        """
        start = 0
        while start < len(items):
            first = items[start : start + 1][0]  # an index other than 0 would expand a range of parts
            unit = self._unit_starting_at.get((header, first))
            if unit is not None and unit.worker == worker and (count := self._pop_leading(unit, items, start)):
                yield unit, range(start, start + count)
            else:
                # Use the existing entries if possible. Otherwise one indexed unit would cause the next to be indexed.
                unit_of = self._unit_of if first in self._unit_of.get(header, ()) else self.unit_of
                count, indices_by_unit = _pop_indexed(unit_of.get(header, {}), worker, items, start)
                if not unit_of.get(header, True):
                    del unit_of[header]
                yield from indices_by_unit.items()
            start += max(1, count)

    def _pop_leading(self, unit: WorkUnit, items: Sequence[int], start: int) -> int:
        """Remove the first messages of an unindexed unit if `items[start:]` has the same, and return their number."""
        answered = items[start : start + unit.unfinished]
        count, leading = len(answered), unit.messages.sequences[: len(answered)]
        if answered != leading and list(answered) != list(leading):
            return 0
        del self._unit_starting_at[_start_of(unit)]
        if count < unit.unfinished:
            unit.messages = select_messages(unit.messages, range(count, unit.unfinished))
            self._index_lazily(unit)
        return count

    def record_deaths(self, header: Header, sequences: Iterable[int], deaths: Sequence[Death]) -> None:
        """Record the worker crashes that the client has reported for these messages. The client may know of crashes
        that happened under an earlier leader.
        """
        unfinished = filter(self.unit_of.get(header, {}).__contains__, sequences)
        self.suspects.record_reported_deaths(header, unfinished, deaths)

    def requeue(self, unit: WorkUnit) -> None:
        """Put a work unit back at the front of the ordinary queue. If the unit may have crashed a worker, put the unit
        in the separate queue of crash suspects instead.
        """
        self.index(unit)
        unit.deaths = self.suspects.max_deaths(unit)
        if unit.deaths:
            self.suspects.append(unit)
        else:
            self.queue.appendleft(unit)

    def requeue_at(self, unit: WorkUnit, time: int) -> None:
        """Delay the retry of a work unit until `time`. The first call of `requeue_due` at or after that time puts the
        unit back into the queue.
        """
        self.index(unit)
        heappush(self.delayed, (time, next(self._tie_breakers), unit))

    def requeue_due(self, now: int) -> None:
        while self.delayed and self.delayed[0][0] <= now:
            self.requeue(heappop(self.delayed)[2])

    def dequeue(self, backlog: Backlog, head: WorkUnit, max_count: int) -> WorkUnit:
        """Remove up to `max_count` messages of `head`, a unit at the front of `backlog`, and return them as a unit."""
        backlog.popleft(head.header, min(max_count, head.unfinished))
        if head.unfinished <= max_count:
            return head
        unit = head.subset(range(max_count))
        head.messages = select_messages(head.messages, range(max_count, head.unfinished))
        head.unfinished -= max_count
        if self._unit_starting_at.get(start := _start_of(unit)) is head:
            self._unit_starting_at[start] = unit
            self._index_lazily(head)
        else:
            self.index(unit)
        backlog.put_back(head)
        return unit

    def remove_waiting(self, units: Collection[WorkUnit]) -> None:
        """Remove these units from whichever queue they are waiting in."""
        self.queue.remove(units)
        self.suspects.remove(units)
        self.delayed = [entry for entry in self.delayed if entry[2] not in units]
        heapify(self.delayed)

    def remove_messages(self, unit: WorkUnit, indices: Sequence[int]) -> RemovedMessages:
        """Stop tracking the messages at these indices of `unit`, and return a description of them."""
        batch = select_messages(unit.messages, indices)
        attempts = batch.attempts if unit.header.at_most_once else None
        self.forget(unit.header, batch.sequences)
        return RemovedMessages(unit.invoke_id, unit.header, list(batch.sequences), attempts, batch.tries)

    def forget(self, header: Header, sequences: Iterable[int]) -> None:
        unit_of = self.unit_of[header]
        for sequence in sequences:
            del unit_of[sequence]
            self.suspects.deaths.pop((header, sequence), None)
        if not unit_of:
            del self.unit_of[header]


def _pop_indexed(
    unit_of: dict[int, WorkUnit], worker: Peer, items: Sequence[int], start: int
) -> tuple[int, dict[WorkUnit, list[int]]]:
    """Remove the entries of `items[start:]`, up to the first item that is not assigned to the worker. Return the number
    of entries removed, and the indices of their items by unit.
    """
    indices_by_unit: dict[WorkUnit, list[int]] = defaultdict(list)
    for index, item in enumerate(islice(items, start, None), start):
        unit = unit_of.get(item)
        if unit is None or unit.worker != worker:
            return index - start, indices_by_unit
        del unit_of[item]
        indices_by_unit[unit].append(index)
    return len(items) - start, indices_by_unit


def _start_of(unit: WorkUnit) -> tuple[Header, int]:
    return unit.header, unit.messages.sequences[0]
