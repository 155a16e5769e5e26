"""Runs a message that is suspected of crashing instances (a poison message) while no other message is running.

The instance has to isolate the message, because a client can pause only its own messages and not those of other
clients. Before the suspected message's last attempt, the instance lets its running messages finish. The instance then
notifies the client that the message is about to run alone, and starts no other message for a short time. If the
instance dies, the client attributes the crash to the message only if the client has received that notification (see
`palm.core.client.resending`). A second notification says that the message has moved on to a later stage.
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
from palm.core.delivery.stage_inputs import stage_input_of
from palm.core.message import Batch, Has, StageInput
from palm.ports.host import Host
from palm.runtime.run_queue import RunQueue, WaitingGroup
from palm.wire.control import encode_control

NOTICE_DELAY_NS = 50_000_000
"""The delay between notifying a client that its suspected poison message is about to run, and running that message. The
delay lets the notification be sent before the message has a chance to crash this process.
"""

MAX_INPUT_BYTES = 15 << 20
"""The largest input that a notification carries. It must fit in a control message."""

DELAY_PER_BYTE_NS = 100
"""The further delay for sending that input, which is enough at 10 MB/s."""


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
        """The suspected poison messages that have not finished. Only the first message in this list is allowed to
        run.
        """
        self._host = host
        self._run_queues = run_queues
        self._start = start
        self._resume = resume
        self._wait_until: int | None = None
        """The time at which the next suspected poison message stops waiting for the running messages to finish."""
        self._starts_at: int | None = None
        """The time at which the next suspected poison message may start, or None if that message's client has not yet
        been notified of the start.
        """
        self._resumes_at = 0
        """The time by which the notification that a message has finished will have been sent."""

    def add(self, suspect: WaitingGroup) -> None:
        self.suspects.append(suspect)
        self.advance()

    def advance(self) -> None:
        """Start the next suspected poison message if it is ready to run, or resume ordinary messages if their pause is
        over.

        While `suspects` is not empty, call this method whenever messages have finished.
        """
        now, was_pausing = self._host.now(), self.is_pausing
        while self.suspects and self._is_done_with(self.suspects[0], now):
            self._announce_end(self.suspects.pop(0), now)
            self._wait_until = self._starts_at = None
        self.is_pausing = bool(self.suspects) and self._prepare_to_start(self.suspects[0], now)
        self.is_pausing |= now < self._resumes_at
        if self.suspects and self._starts_at is not None and now >= self._starts_at and self.suspects[0].indices:
            self._starts_at, self.is_pausing = now, True
            self._wake_at(now + CRASH_WINDOW_NS, now + MAX_ISOLATION_NS)
            self._start(self.suspects[0])
        elif was_pausing and not self.is_pausing:
            self._resume()

    def _is_done_with(self, suspect: WaitingGroup, now: int) -> bool:
        """Return whether the next suspected poison message may run, given the previous one, `suspect`.

        The next message may run once `suspect` has finished. The next message may also run once `suspect` has been
        running for a long time, because `suspect` may be waiting for that next message, which would be a deadlock.
        """
        if suspect.indices:
            return False
        is_overdue = len(self.suspects) > 1 and now >= (self._starts_at or 0) + MAX_ISOLATION_NS
        return is_overdue or not suspect.accepted.started

    def _announce_end(self, suspect: WaitingGroup, now: int) -> None:
        """Tell the client that a later crash is not this message's fault, unless it is about to get the result."""
        accepted, header = suspect.accepted, suspect.accepted.invoke.batch.header
        # A reduction keeps what it has absorbed, and may still crash when it merges that.
        moves_on = header.stage + 1 < len(header.route) and not accepted.run_queue.capacity.reduces
        if moves_on and self._starts_at is not None and not accepted.unfinished:
            self._notify(suspect, has_ended=True)
            self._resumes_at = now + NOTICE_DELAY_NS
            self._wake_at(self._resumes_at)

    def _prepare_to_start(self, suspect: WaitingGroup, now: int) -> bool:
        """Notify the client that its suspected poison message is about to run, if the message is ready to run.

        The message is ready once all other running messages have finished, or the wait for them has timed out. Returns
        whether other messages must stay paused.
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
        self._notify(suspect, has_ended=False)
        self._starts_at = now + NOTICE_DELAY_NS + DELAY_PER_BYTE_NS * self._send_input(suspect)
        self._wake_at(self._starts_at)
        return True

    def _send_input(self, suspect: WaitingGroup) -> int:
        """Send the client the input for the message's dead letter, and return its size.

        It has a notification of its own, so that the crash counts even if the input does not arrive in time.
        """
        batch = suspect.accepted.invoke.batch
        stage_input = stage_input_of(batch, 0) if len(batch) == 1 and len(batch.header.route) > 1 else None
        if stage_input is None or len(stage_input.payload) > MAX_INPUT_BYTES:
            return 0
        self._notify(suspect, has_ended=False, stage_input=stage_input)
        return len(stage_input.payload)

    def _notify(self, suspect: WaitingGroup, *, has_ended: bool, stage_input: StageInput | None = None) -> None:
        batch = suspect.accepted.invoke.batch
        job, sequences = batch.header.job, tuple(dict.fromkeys(map(int, batch.sequences)))
        notice = Has(job.incarnation, job.number, sequences, alone=True, ended=has_ended, stage_input=stage_input)
        self._host.transport.send(job.client, (encode_control(notice),))

    def _wake_at(self, *times: int) -> None:
        for when in times:
            # A real timer may fire a little early.
            self._host.call_at(when + 1_000_000, self.advance)
