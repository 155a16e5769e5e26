"""Shows a run queue to `SlotHints`, so that clients can move their queued calls to an instance with a free slot.

It does nothing while an instance has only one sender, which knows its own queue, or while its functions are quick.
"""

from __future__ import annotations

from itertools import takewhile
from typing import Callable, Container

from palm.core.control import WatchSlots
from palm.core.event import HintDue
from palm.core.message import Peer
from palm.core.node import earliest
from palm.core.server.slot_hints import MIN_WAIT_NS, CallId, SlotHints
from palm.ports.host import Host, Timer
from palm.runtime.run_queue import AcceptedBatch, RunQueue

SHARED_NS = 10_000_000_000
"""How long a queue counts as shared after a call has had to wait for another client's message."""

MAX_OBSERVED = 64
"""The most batches of calls that are observed at once, because each update visits them all."""

MAX_IGNORED, SAMPLE_EVERY = 6, 32
"""Once this many calls have queued without any client's trying to move one, only a sample is observed. Clients move
nothing on a starved machine, where the hints' CPU time would only add to the latency.
"""

MAX_FAILURES = 3
"""After this many failures in a row, no slots are offered. An instance that fails every call is always free."""


class QueueObserver:
    """Observes one run queue. `post` passes a hint to the server's state machine."""

    def __init__(self, host: Host, run_queue: RunQueue, post: Callable[[HintDue], None]) -> None:
        self._host = host
        self._run_queue = run_queue
        self._post = post
        self._hints = SlotHints()
        self._batches: list[AcceptedBatch] = []
        self._shared_until = 0
        self._ignored = 0
        self._timer: Timer | None = None
        self._is_update_due = False

    def on_queued(self, accepted: AcceptedBatch, now: int) -> None:
        """Observe new calls that could not all begin at once."""
        client = accepted.invoke.batch.header.job.client
        if 0 < self._run_time_ns() < MIN_WAIT_NS or len(self._batches) >= MAX_OBSERVED:
            return
        if any(other.invoke.batch.header.job.client != client for other in self._run_queue.running):
            self._shared_until = now + SHARED_NS
        if now >= self._shared_until:
            return
        self._ignored += 1
        if self._ignored <= MAX_IGNORED or self._hints.watchers or not self._ignored % SAMPLE_EVERY:
            self._batches.append(accepted)
            self._update_soon()

    def on_recalled(self) -> None:
        """Record that a client is moving a reported call."""
        self._ignored = 0

    def watch(self, client: Peer, request: WatchSlots) -> None:
        self._ignored = 0
        self._hints.watch(client, request)
        self._update_soon()

    def _update_soon(self) -> None:
        """Update once the scheduler has finished its step, in which a free slot may be filled again."""
        if not self._is_update_due:
            self._is_update_due = True
            self._run_queue.on_slot_freed = self._update_soon
            self._host.call_soon(self._update)

    def _update(self) -> None:
        self._is_update_due = False
        run_queue, now = self._run_queue, self._host.now()
        wait_ns = max(self._run_time_ns() // run_queue.capacity.calls, now - run_queue.progress_at)
        can_offer = not run_queue.waiting and run_queue.failures < MAX_FAILURES
        hints = self._hints.report(self._survey_calls(), wait_ns)
        hints += self._hints.offer(run_queue.free_slots(now) if can_offer else 0, now)
        for hint in hints:
            self._post(hint)

        run_queue.on_slot_freed = self._update_soon if self._batches or self._hints.watchers else None
        stalls_at = run_queue.progress_at + MIN_WAIT_NS if self._batches and wait_ns < MIN_WAIT_NS else None
        due = earliest((stalls_at, self._hints.deadline))
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if due is None else self._host.call_at(due, self._update)

    def _run_time_ns(self) -> int:
        """Return the usual run time of the oldest running message's function, or 0 if it is unknown."""
        oldest = next(iter(self._run_queue.running), None)
        return 0 if oldest is None else self._run_queue.mean_run_ns.get(oldest.function, 0)

    def _survey_calls(self) -> dict[CallId, bool]:
        """Return whether each observed call is queued, and stop observing the batches in which none is."""
        is_queued = {}
        batches, self._batches = [accepted for accepted in self._batches if accepted.unfinished], []
        for accepted in batches:
            batch, queued = accepted.invoke.batch, _queued_indices(accepted)
            for index, sequence in enumerate(batch.sequences):
                is_queued[CallId(batch.header.job.client, batch.header.job.number, sequence)] = index in queued
            if queued:
                self._batches.append(accepted)
        return is_queued


def _queued_indices(accepted: AcceptedBatch) -> Container[int]:
    """Return the calls that `Scheduler.withdraw` could return one by one."""
    run_queue = accepted.run_queue
    if accepted.started and len(accepted.invoke.batch) == 1 and not run_queue.capacity.batch:
        # A short message is passed to its thread while the previous one is still running.
        ahead = takewhile(lambda other: other is not accepted, run_queue.running)
        return {0} if sum(other.started for other in ahead) >= run_queue.capacity.calls else set()
    return {index for group in accepted.waiting for index in group.indices}
