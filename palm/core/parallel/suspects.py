"""A leader's bookkeeping for *suspects*: messages that a worker held when it died, and that may have crashed it.

Suspects are retried under the rule in `palm.core.delivery.quarantine`. A suspect may run for minutes or wait for
another message, so it runs alone only for a limited time.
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
    """Queues a leader's suspected poison messages, one per work unit, and chooses the workers that retry them."""

    def __init__(self) -> None:
        self.deaths: dict[tuple[Header, int], list[Peer]] = {}
        """The workers that died holding each message."""
        self.must_yield = False
        """Whether an ordinary message must be assigned next. A single worker alternates between ordinary messages and
        suspected ones.
        """
        self._to_group = Backlog()
        self._to_isolate = Backlog()
        self._quarantine_worker: Peer | None = None
        """The worker that runs the suspected messages, so that the others can run everything else."""

    def __bool__(self) -> bool:
        """Whether any message is waiting here."""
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
        """Assign the messages that may run now, and return the workers that must not get ordinary messages yet.

        One worker is set aside for suspected messages. The other workers run them only if no ordinary messages are
        waiting (`others_wait`). `fill` assigns up to a number of messages from a backlog, within the send windows.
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
                # Of several messages, some may not have started, and one of those may be another poison message.
                if worker.is_calm(now - MAX_CLEARING_NS if worker.has > 1 else crash_window):
                    assign_unit(peer, self._to_isolate.popleft(head.flow))
                    self.must_yield = True
            elif running[peer] or is_only_worker or worker.is_calm(crash_window):
                fill(peer, self._to_group, suspect_room(1, _deaths_since(running[peer], crash_window)))
        if chosen is not None and not is_only_worker:
            closed.add(chosen)
        return closed


def _deaths_since(units: list[WorkUnit], since: int) -> list[int]:
    """For each message that was assigned after `since`, return how many worker crashes it was involved in."""
    return [unit.deaths for unit in units if unit.since > since for _ in range(unit.left)]


def _has_isolated(units: list[WorkUnit], since: int) -> bool:
    """Whether one of the units has to run alone and was assigned after `since`."""
    return any(unit.deaths >= ISOLATE_AT_DEATHS and unit.since > since for unit in units)
