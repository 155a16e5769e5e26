"""Decides when a worker stops running a split, and answers with the rest."""

from __future__ import annotations

from palm.direct.messages import SplitRequest
from palm.direct.worker.ranges import Rows
from palm.errors import JobCancelled
from palm.runtime.server_instance import ServerInstance
from palm.runtime.user_code.queues.invocation import Invocation

POLL_S = 0.25
"""How often a waiting split checks whether it must end."""


class Turn:
    """The time that one attempt has for the rows of its split.

    Attributes:
        message: The split's own message.
        has_progress: Whether a row has ended.
        is_full: Set this to end the turn, because the answer is large.
    """

    def __init__(self, instance: ServerInstance, message: Invocation, request: SplitRequest) -> None:
        self.message = message
        self.has_progress = False
        self.is_full = False
        self._instance = instance
        self._functions = request.functions
        self._ends_at = instance.host.now() + int(request.run_s * 1e9)

    @property
    def is_late(self) -> bool:
        # Without progress, a split that waits behind other messages would never run.
        return self.has_progress and self._instance.host.now() >= self._ends_at

    def must_end(self, rows: Rows) -> bool:
        """Whether to start no more of these rows. Raises JobCancelled if the client no longer needs the split."""
        self.check_cancelled()
        if rows.is_placeholder or self.is_late and not rows.runs_to_end:
            return True
        return self.is_full or not all(map(self._instance.can_run, self._functions))

    def check_cancelled(self) -> None:
        if self.message.is_cancelled(0):
            raise JobCancelled("the job has been cancelled")
