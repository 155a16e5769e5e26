"""Tracks *suspects* for a parallel server's leader: messages that a worker held when it died, and that may have crashed
it.

The rules for retrying messages that may have crashed a worker are defined in `palm.core.delivery.quarantine`. A
suspected message gets a worker to itself only for a limited time, because the message may run for minutes or may wait
for another message.
"""

from __future__ import annotations

from typing import Callable, Collection, Iterator, Mapping

from palm.core.delivery.quarantine import (
    CRASH_WINDOW_NS,
    ISOLATE_AT_DEATHS,
    MAX_CLEARING_NS,
    MAX_ISOLATION_NS,
    suspect_room,
)
from palm.core.message import Header, Peer
from palm.core.parallel.work_queue import Backlog, WorkUnit
from palm.core.parallel.worker_state import Worker


class Suspects:
    """Queues the messages that are suspected of crashing a worker, and chooses the workers that retry them.

    Each suspected message is queued as a separate work unit.
    """

    def __init__(self) -> None:
        self.deaths: dict[tuple[Header, int], list[Peer]] = {}
        """For each suspected message, the workers that crashed while holding it."""
        self.must_yield = False
        """Whether the next message to be assigned must be one that is not suspected of causing a crash. If there is
        only one worker, ordinary and suspected messages take turns, so that neither kind is starved.
        """
        self._to_group = Backlog()
        self._to_isolate = Backlog()
        self._quarantine_worker: Peer | None = None
        """The worker that is set aside for messages suspected of causing a crash, so that the other workers can safely
        process ordinary messages.
        """

    def __bool__(self) -> bool:
        """Whether any suspected message is waiting to be retried."""
        return bool(self._to_group.count or self._to_isolate.count)

    def __iter__(self) -> Iterator[WorkUnit]:
        return iter([*self._to_group, *self._to_isolate])

    def append(self, unit: WorkUnit) -> None:
        (self._to_group if unit.deaths < ISOLATE_AT_DEATHS else self._to_isolate).append(unit)

    def remove(self, units: Collection[WorkUnit]) -> None:
        self._to_group.remove(units)
        self._to_isolate.remove(units)

    def assign(
        self,
        workers: Mapping[Peer, Worker],
        now: int,
        *,
        others_wait: bool,
        assign_unit: Callable[[Peer, WorkUnit], None],
        fill: Callable[[Peer, Backlog, int], None],
    ) -> set[Peer]:
        """Assign to workers the suspected messages that may be retried now, and return the workers that must not be
        given ordinary messages yet.

        One worker is set aside for messages that are suspected of causing a crash. Workers that are not set aside retry
        suspected messages only if no ordinary messages are waiting, that is, if `others_wait` is false. `fill(worker,
        backlog, count)` is a callback that assigns up to `count` queued messages to a worker, within its flow control
        limits.
        """
        crash_window, isolation = now - CRASH_WINDOW_NS, now - MAX_ISOLATION_NS
        running = {peer: [unit for unit in worker.units if unit.deaths] for peer, worker in workers.items()}
        closed = {peer for peer, units in running.items() if _has_isolated(units, crash_window)}
        free = {
            peer: worker
            for peer, worker in workers.items()
            if worker.takes_suspects and not _has_isolated(running[peer], isolation)
        }
        chosen = self._quarantine_worker
        if chosen not in free or not (self or _deaths_since(running[chosen], crash_window)):
            chosen = self._quarantine_worker = min(free, key=lambda peer: free[peer].has) if self and free else None
        is_only_worker = len(workers) == 1
        for peer, worker in free.items():
            if peer != chosen and others_wait:
                continue
            has_turn = not (is_only_worker and self.must_yield and others_wait)
            may_isolate = has_turn and suspect_room(ISOLATE_AT_DEATHS, _deaths_since(running[peer], isolation))
            if may_isolate and (head := self._to_isolate.head()) is not None:
                closed.add(peer)
                # Wait longer for a worker that holds several messages: some of them may not have started yet, and one
                # of those could also crash the worker.
                if worker.is_calm(now - MAX_CLEARING_NS if worker.has > 1 else crash_window):
                    assign_unit(peer, self._to_isolate.popleft(head.flow))
                    self.must_yield = True
            elif running[peer] or is_only_worker or worker.is_calm(crash_window):
                fill(peer, self._to_group, suspect_room(1, _deaths_since(running[peer], crash_window)))
        if chosen is not None and not is_only_worker:
            closed.add(chosen)
        return closed


def _deaths_since(units: list[WorkUnit], since: int) -> list[int]:
    """For each message that was assigned after the time `since`, return the number of worker crashes that it was
    involved in.
    """
    return [unit.deaths for unit in units if unit.since > since for _ in range(unit.left)]


def _has_isolated(units: list[WorkUnit], since: int) -> bool:
    """Whether any of the work units was assigned after the time `since` and has been involved in so many crashes that
    it must run alone.
    """
    return any(unit.deaths >= ISOLATE_AT_DEATHS and unit.since > since for unit in units)
