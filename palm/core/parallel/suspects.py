"""Tracks *suspects* for a parallel server's leader. A suspect is a message that was assigned to a worker when the
worker died, and that may therefore have caused the crash.

The rules for retrying messages that may have crashed a worker are defined in `palm.core.delivery.quarantine`. A suspect
is retried on a worker that runs nothing else. The worker is reserved only for a limited time, because the suspect may
run for minutes or may wait for another message.
"""

from __future__ import annotations

from typing import Callable, Collection, Iterable, Iterator, Mapping, Sequence

from palm.core.delivery.quarantine import (
    CRASH_WINDOW_NS,
    ISOLATE_AT_DEATHS,
    MAX_CLEARING_NS,
    MAX_ISOLATION_NS,
    dead_instances_at_target,
    suspect_room,
)
from palm.core.message import Death, Header, Peer
from palm.core.parallel.work_queue import Backlog, WorkUnit
from palm.core.parallel.worker_state import Worker


class Suspects:
    """Counts the worker crashes of each message, queues the suspected messages, and chooses workers to retry them.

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

    def record_death(self, header: Header, sequence: int, worker: Peer) -> list[Peer]:
        """Record that `worker` crashed while holding a message. Return all workers that have crashed while holding that
        message.
        """
        workers = self.deaths.setdefault((header, sequence), [])
        workers.append(worker)
        return workers

    def record_reported_deaths(self, header: Header, sequences: Iterable[int], deaths: Sequence[Death]) -> None:
        """Add the crashes that a client has reported for these messages to the messages' crash records."""
        instances = dead_instances_at_target(header, deaths)
        for sequence in sequences if instances else ():
            known = self.deaths.setdefault((header, sequence), [])
            known += [instance for instance in instances if instance not in known]

    def max_deaths(self, unit: WorkUnit) -> int:
        """Return the highest number of worker crashes that any message of `unit` was involved in."""
        return max(len(self.deaths.get((unit.header, sequence), ())) for sequence in unit.messages.sequences)

    def deaths_of(self, unit: WorkUnit) -> tuple[Death, ...]:
        """Return the workers that crashed while holding the first message of `unit`."""
        workers = self.deaths.get((unit.header, unit.messages.sequences[0]), ())
        return tuple(Death(unit.header.target.server, worker) for worker in workers)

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
        others_are_waiting: bool,
        assign_unit: Callable[[Peer, WorkUnit], None],
        fill: Callable[[Peer, Backlog, int], None],
    ) -> set[Peer]:
        """Assign suspected poison messages to workers, if the messages may be retried now. Return the workers that must
        not be given ordinary messages yet.

        One worker is set aside for messages that are suspected of causing a crash. Workers that are not set aside retry
        suspected messages only if no ordinary messages are waiting, that is, if `others_are_waiting` is false.
        `fill(worker, backlog, count)` is a callback that assigns up to `count` queued messages to a worker, within its
        flow control limits.
        """
        crash_window_start, isolation_start = now - CRASH_WINDOW_NS, now - MAX_ISOLATION_NS
        running = {peer: [unit for unit in worker.units if unit.deaths] for peer, worker in workers.items()}
        reserved = {peer for peer, units in running.items() if _has_isolated(units, crash_window_start)}
        available = {
            peer: worker
            for peer, worker in workers.items()
            if worker.accepts_suspects and not _has_isolated(running[peer], isolation_start)
        }
        chosen = self._quarantine_worker
        if chosen not in available or not (self or _deaths_since(running[chosen], crash_window_start)):
            chosen = self._quarantine_worker = (
                min(available, key=lambda peer: available[peer].unfinished) if self and available else None
            )
        is_only_worker = len(workers) == 1
        for peer, worker in available.items():
            if peer != chosen and others_are_waiting:
                continue
            may_run = not (is_only_worker and self.must_yield and others_are_waiting)
            may_isolate = may_run and suspect_room(ISOLATE_AT_DEATHS, _deaths_since(running[peer], isolation_start))
            if may_isolate and (head := self._to_isolate.head()) is not None:
                reserved.add(peer)
                # Wait longer for a worker that holds several messages: some of them may not have started yet, and one
                # of those could also crash the worker.
                if worker.is_settled_since(now - MAX_CLEARING_NS if worker.unfinished > 1 else crash_window_start):
                    assign_unit(peer, self._to_isolate.popleft(head.header))
                    self.must_yield = True
            elif running[peer] or is_only_worker or worker.is_settled_since(crash_window_start):
                fill(peer, self._to_group, suspect_room(1, _deaths_since(running[peer], crash_window_start)))
        if chosen is not None and not is_only_worker:
            reserved.add(chosen)
        return reserved


def _deaths_since(units: list[WorkUnit], since: int) -> list[int]:
    """For each message that was assigned after the time `since`, return how many workers have crashed while holding
    that message.
    """
    return [unit.deaths for unit in units if unit.assigned_at > since for _ in range(unit.unfinished)]


def _has_isolated(units: list[WorkUnit], since: int) -> bool:
    """Whether any of the work units must run alone on a worker and was assigned after the time `since`. A unit must run
    alone once it has been involved in too many worker crashes.
    """
    return any(unit.deaths >= ISOLATE_AT_DEATHS and unit.assigned_at > since for unit in units)
