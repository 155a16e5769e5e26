"""Tells from a failed task's row whether its replay could repeat an effect. `compensations` looks at its successors."""

from __future__ import annotations

from typing import NamedTuple

from palm.core.route import Stage
from palm.errors import ApplicationError, FateUnknown, HandlerFailed
from palm.tasks.cancelled_runs import Note, is_half_done
from palm.tasks.failed_stage import missing_input
from palm.tasks.records import NOWHERE, decode_error, parse_queue

_REPEATS_NOTHING = f"(started_at IS NULL AND resume_stage = 0) OR result_count IS NOT NULL OR {Note.NEW_STAGE.is_set}"

FAILED_TASK_COLUMNS = (
    f"number, id, queue, error, resume_stage, resume_payload IS NOT NULL, is_split, replay_from, {_REPEATS_NOTHING}"
)
"""The columns of a `FailedTask`. They leave out the payloads, so that thousands of tasks can be read at once."""


class FailedTask(NamedTuple):
    """A failed or cancelled task. `position` is the index of the stage at which it would resume."""

    number: int
    id: str
    queue: str
    error: str
    position: int
    has_stage_input: bool
    is_split: int
    replay_from: str | None
    repeats_nothing: bool
    """Whether its stage has never started, or its last one has succeeded after a cancellation."""

    @property
    def stage(self) -> Stage:
        return parse_queue(self.queue).route[self.position]

    def obstacle_to_resuming(self) -> str:
        """Say why the task cannot start at its failed stage, or return ""."""
        if not (reason := self._why_input_is_missing()) and self.replay_from != NOWHERE:
            return ""
        reason = reason or "it was sent together with others"
        return f"it would repeat earlier stages, because the input of its failed stage is missing ({reason})"

    def risk_of_repeat(self, *, resume: bool) -> str:
        """Say why the replay may repeat work that has succeeded, or return "". Without `resume`, that is intended,
        unless the work is at-most-once.
        """
        if self.replay_from == NOWHERE:
            return "an at_most_once stage that has finished would run again"
        if resume and self.is_split and self.position and not self.repeats_nothing:
            return f"{self.stage} would run again for all its inputs, some of which may have succeeded"
        return ""

    def risk_of_unknown_fate(self) -> str:
        """Say why the stage may have had its effect although the task has failed, or return ""."""
        error = decode_error(self.error)
        if is_half_done(error):
            return f"it was cancelled while {self.stage} was running, which may be half done"
        if isinstance(error, FateUnknown):
            return "it is at_most_once, and may have succeeded before its process stopped"
        if not isinstance(error, HandlerFailed) or not _may_hide_success(error):
            return ""
        if error._is_at_most_once:
            return f"it is at_most_once, and may have succeeded despite its {error.kind}"
        if error._is_at_most_once is None and error.kind == "TimeoutError" and not error.definite:
            return "it may have succeeded after its timeout, and it is unknown whether it is at_most_once"
        return ""

    def _why_input_is_missing(self) -> str:
        route = parse_queue(self.queue).route
        if len(route) == 1 or self.repeats_nothing:
            return ""
        error = decode_error(self.error)
        missing = missing_input(route, error, self.position, is_split=self.is_split, is_stored=self.has_stage_input)
        return "" if missing is None else missing.reason


def _may_hide_success(error: HandlerFailed) -> bool:
    """Whether the function has started, and the error is PALM's own, such as a timeout, and not the function's."""
    return not (error.remote_traceback or isinstance(error, ApplicationError) or error.kind == "BadPayload")
