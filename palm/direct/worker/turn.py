"""Decides when a worker stops running a split, and answers with the rest."""

from __future__ import annotations

from typing import Collection

from palm.core.effect import Invoke
from palm.direct.messages import SplitRequest
from palm.direct.worker.ranges import Rows
from palm.errors import JobCancelled
from palm.runtime.server_instance import ServerInstance
from palm.runtime.user_code.queues.invocation import Invocation
from palm.runtime.user_code.results.outcomes import Outcomes

POLL_S = 0.25
"""How often a waiting split checks whether it must end."""


STOP_PATIENCE_NS = 2_000_000_000
"""How long a split that was asked to stop waits for its running rows. The client does not wait much longer."""

LATER_STAGES_PATIENCE_NS = 3_000_000_000
"""The same for the later functions of a route, which get the rows behind a slow one only once that is given up."""


class SplitMessage(Invocation):
    """The message that has brought a split. A request to stop it asks for an early answer, and discards nothing."""

    __slots__ = ("stop_requested_at",)

    def __init__(self, effect: Invoke, outcomes: Outcomes) -> None:
        super().__init__(effect, outcomes)
        self.stop_requested_at: int | None = None

    def mark_requested(self, indices: Collection[int]) -> None:
        if self.stop_requested_at is None:
            self.stop_requested_at = self._outcomes.now()


class Turn:
    """The time that one attempt has for the rows of its split.

    Attributes:
        message: The split's own message.
        is_full: Set this to end the turn, because the answer is large.
    """

    def __init__(self, instance: ServerInstance, message: SplitMessage, request: SplitRequest) -> None:
        self.message = message
        self._has_progress = False
        self.is_full = False
        self._instance = instance
        self._functions = request.functions
        self._began_at = instance.host.now()
        self.set_run_time(request.run_s)

    def set_run_time(self, run_s: float) -> None:
        self._ends_at = self._began_at + int(run_s * 1e9)

    @property
    def is_late(self) -> bool:
        # Without progress, a split that waits behind other messages would never run.
        return self._has_progress and self._instance.host.now() >= self._ends_at

    @property
    def is_out_of_patience(self) -> bool:
        """Whether to answer now, and leave the rows that are still running to the next attempt."""
        return self.must_give_up(0)

    def must_give_up(self, stage: int) -> bool:
        """Like `is_out_of_patience`, for the rows at this stage of the route."""
        patience_ns = LATER_STAGES_PATIENCE_NS if stage else STOP_PATIENCE_NS
        requested_at = self.message.stop_requested_at
        return requested_at is not None and self._instance.host.now() >= requested_at + patience_ns

    def note_progress(self) -> None:
        """Record that a row has ended. Any thread may call this."""
        self._has_progress = True
        self._instance.note_split_progress(self._functions[0])

    def must_end(self, rows: Rows) -> bool:
        """Whether to start no more of these rows. Raises JobCancelled if the client no longer needs the split."""
        self.check_cancelled()
        if rows.is_placeholder or self.message.stop_requested_at is not None:
            return True
        if self.is_late and not rows.runs_to_end:
            return True
        return self.is_full or not all(map(self._instance.can_run, self._functions))

    def check_cancelled(self) -> None:
        if self.message.is_cancelled(0):
            raise JobCancelled("the job has been cancelled")
