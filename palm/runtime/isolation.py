"""Runs a suspected poison message alone at its instance, whichever clients the instance's other messages belong to.

A client can keep only its own messages apart. So before a message's last attempt, the instance lets its running
messages finish, tells the client that the message is about to run alone, and starts nothing else for a moment. Without
that notice, the client does not blame the message if the instance dies (see `palm.core.client.resending`).
"""

from __future__ import annotations

from typing import Callable, Collection

from palm.core.delivery.quarantine import CRASH_WINDOW_NS, ISOLATE_AT_DEATHS, MAX_CLEARING_NS, MAX_ISOLATION_NS
from palm.core.message import Batch, Has
from palm.ports.host import Host
from palm.runtime.lane import Lane, Slice
from palm.wire.control import encode_control

NOTICE_NS = 50_000_000
"""The time between the notice and the start of the message, so that the notice leaves the process before any crash."""


def must_run_alone(batch: Batch) -> bool:
    return sum(death.server == batch.header.target.server for death in batch.deaths) >= ISOLATE_AT_DEATHS


class Isolation:
    """Gives suspected poison messages their turns. `start` passes one to user code, and `resume` is called whenever
    other messages may start again.
    """

    def __init__(
        self, host: Host, lanes: Collection[Lane], start: Callable[[Slice], None], resume: Callable[[], None]
    ) -> None:
        self.is_pausing = False
        """Whether other messages must not be started."""
        self.suspects: list[Slice] = []
        """The unfinished suspected messages. Only the first can have its turn."""
        self._host = host
        self._lanes = lanes
        self._start = start
        self._resume = resume
        self._clear_until: int | None = None
        """How long the first message waits for the running messages."""
        self._starts_at: int | None = None
        """When the first message starts. None until its client has been notified."""

    def add(self, suspect: Slice) -> None:
        self.suspects.append(suspect)
        self.advance()

    def advance(self) -> None:
        """Take the next step. Call this whenever messages have ended, as long as there are `suspects`."""
        now, was_pausing = self._host.now(), self.is_pausing
        while self.suspects and self._is_over(self.suspects[0], now):
            del self.suspects[0]
            self._clear_until = self._starts_at = None
        self.is_pausing = bool(self.suspects) and self._take_turn(self.suspects[0], now)
        if self.suspects and self._starts_at is not None and now >= self._starts_at and self.suspects[0].indices:
            self._starts_at, self.is_pausing = now, True
            self._wake_at(now + CRASH_WINDOW_NS, now + MAX_ISOLATION_NS)
            self._start(self.suspects[0])
        elif was_pausing and not self.is_pausing:
            self._resume()

    def _is_over(self, suspect: Slice, now: int) -> bool:
        """Whether the message has ended, or has run for so long that it may be waiting for the next suspect."""
        if suspect.indices:
            return False
        return not suspect.admission.started or now >= (self._starts_at or 0) + MAX_ISOLATION_NS

    def _take_turn(self, suspect: Slice, now: int) -> bool:
        """Notify the client once the instance is clear. Returns whether other messages have to wait."""
        if self._starts_at is not None:
            return now < self._starts_at + CRASH_WINDOW_NS
        if self._clear_until is None:
            self._clear_until = now + MAX_CLEARING_NS
            self._wake_at(self._clear_until)
        if now < self._clear_until and any(lane.running for lane in self._lanes):
            return True
        if suspect.admission.lane.is_full:
            return False
        batch = suspect.admission.invoke.batch
        job, sequences = batch.header.job, tuple(dict.fromkeys(map(int, batch.sequences)))
        self._host.transport.send(job.client, (encode_control(Has(job.incarnation, job.number, sequences, True)),))
        self._starts_at = now + NOTICE_NS
        self._wake_at(self._starts_at)
        return True

    def _wake_at(self, *times: int) -> None:
        for when in times:
            # A real timer may fire a little early.
            self._host.call_at(when + 1_000_000, self.advance)
