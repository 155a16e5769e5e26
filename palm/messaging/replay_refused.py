"""The refusal that the replays of tasks and of dead letters share."""

from __future__ import annotations

from palm.errors import BadRequest


class ReplayRefused(BadRequest):
    """A replay could repeat an effect, so it needs a decision.

    Attributes:
        reason: The risks, as a clause.
        command: The shell command that forces the replay.
        resume: The value of `resume` that forces it.
        safe: The value of `safe` that forces it.
    """

    def __init__(self, *, subject: str, reason: str, command: str, resume: bool, safe: bool) -> None:
        super().__init__(f"{subject} was not replayed: {reason}. To force it, run `{command}`")
        self.reason = reason
        self.command = command
        self.resume = resume
        self.safe = safe
