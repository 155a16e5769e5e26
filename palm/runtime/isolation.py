"""Runs a message that is suspected of crashing instances (a poison message) while no other message is running.

A client can hold back its own messages, but not those of other clients, so the instance has to isolate the message.
Before the message's last attempt, the instance lets its running messages finish, notifies the client that the message
is about to run alone, and briefly starts nothing else. If the instance dies, the client blames the message only if it
has received that notification (see `palm.core.client.resending`).
"""

from __future__ import annotations

from typing import Callable, Collection

from palm.core.delivery.quarantine import (
    CRASH_WINDOW_NS,
    MAX_CLEARING_NS,
    MAX_ISOLATION_NS,
    dead_instances_at_target,
    needs_isolation,
)
from palm.core.message import Batch, Has
from palm.ports.host import Host
from palm.runtime.run_queue import RunQueue, WaitingGroup
from palm.wire.control import encode_control

NOTICE_DELAY_NS = 50_000_000
"""The delay between notifying the client and starting a suspected poison message. The delay lets the notification leave
the process before the message can crash it.
"""


def must_run_alone(batch: Batch) -> bool:
    return needs_isolation(dead_instances_at_target(batch.header, batch.deaths))


class Isolation:
    """Runs suspected poison messages one at a time, pausing all other messages meanwhile.

    The `start` callback passes a suspected message to user code. The `resume` callback is called whenever other
    messages may start again.
    """

    def __init__(
        self,
        host: Host,
        run_queues: Collection[RunQueue],
        start: Callable[[WaitingGroup], None],
        resume: Callable[[], None],
    ) -> None:
        self.is_pausing = False
        """Whether ordinary messages are paused so that a suspected poison message can run alone."""
        self.suspects: list[WaitingGroup] = []
        """The suspected poison messages that have not finished. Only the first suspected message in
        `suspects` may run.
        """
        self._host = host
        self._run_queues = run_queues
        self._start = start
        self._resume = resume
        self._wait_until: int | None = None
        """The time until which the next suspected message waits for other running messages to finish."""
        self._starts_at: int | None = None
        """The time at which the next suspected message starts, or None if its client has not been notified yet."""

    def add(self, suspect: WaitingGroup) -> None:
        self.suspects.append(suspect)
        self.advance()

    def advance(self) -> None:
        """Start the next suspected message or resume ordinary messages, if it is time to. While `suspects` is not
        empty, call this method whenever messages have finished.
        """
        now, was_pausing = self._host.now(), self.is_pausing
        while self.suspects and self._is_done_with(self.suspects[0], now):
            del self.suspects[0]
            self._wait_until = self._starts_at = None
        self.is_pausing = bool(self.suspects) and self._prepare_to_start(self.suspects[0], now)
        if self.suspects and self._starts_at is not None and now >= self._starts_at and self.suspects[0].indices:
            self._starts_at, self.is_pausing = now, True
            self._wake_at(now + CRASH_WINDOW_NS, now + MAX_ISOLATION_NS)
            self._start(self.suspects[0])
        elif was_pausing and not self.is_pausing:
            self._resume()

    def _is_done_with(self, suspect: WaitingGroup, now: int) -> bool:
        """Return whether `suspect` no longer prevents the next suspected poison message from running. The next message
        may run once `suspect` has finished, or has run for so long that it may be deadlocked waiting for that next
        message.
        """
        if suspect.indices:
            return False
        return not suspect.accepted.started or now >= (self._starts_at or 0) + MAX_ISOLATION_NS

    def _prepare_to_start(self, suspect: WaitingGroup, now: int) -> bool:
        """Once the other messages have finished or the wait for them has timed out, notify the client that its
        suspected message is about to run. Returns whether other messages must stay paused.
        """
        if self._starts_at is not None:
            return now < self._starts_at + CRASH_WINDOW_NS
        if self._wait_until is None:
            self._wait_until = now + MAX_CLEARING_NS
            self._wake_at(self._wait_until)
        if now < self._wait_until and any(run_queue.running for run_queue in self._run_queues):
            return True
        if suspect.accepted.run_queue.is_full:
            return False
        batch = suspect.accepted.invoke.batch
        job, sequences = batch.header.job, tuple(dict.fromkeys(map(int, batch.sequences)))
        self._host.transport.send(job.client, (encode_control(Has(job.incarnation, job.number, sequences, True)),))
        self._starts_at = now + NOTICE_DELAY_NS
        self._wake_at(self._starts_at)
        return True

    def _wake_at(self, *times: int) -> None:
        for when in times:
            # A real timer may fire a little early.
            self._host.call_at(when + 1_000_000, self.advance)
