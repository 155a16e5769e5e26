"""Finds the stage at which a task waits, runs or has failed, and the input of a failed stage.

The journal keeps the input of a task's last claim. That is the failed stage's own, unless the claim covered several.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from palm.core.route import Branching, Route, Stage
from palm.errors import DeadlineExpired, DependencyFailed, HandlerFailed, JobCancelled
from palm.ports.journal import Row
from palm.tasks.records import decode_error, parse_queue

STAGE_COLUMNS = "queue, error, payload, resume_stage, resume_payload, is_split"
FUNCTION_COLUMNS = "state, name, queue, resume_stage, error"


class FailedStage(NamedTuple):
    """A stage, its position in the route, and its input, which has several parts if an earlier stage has split it."""

    position: int
    stage: Stage
    payloads: list[bytes]


class MissingInput(NamedTuple):
    reason: str


def current_stage(route: Route, position: int, error: Exception | None) -> Stage:
    """Return the stage of a task that is not done. Its last or next claim begins at `position`."""
    if isinstance(error, HandlerFailed) and (raiser := Stage(error.server, error.function)) in route[position:]:
        return raiser
    return route[position]


def is_at_function(function: str, row: Row) -> bool:
    """Whether a task whose route or name has `function` is done, or at that stage. `row` has `FUNCTION_COLUMNS`."""
    state, name, queue, position, error = row
    route = parse_queue(queue).route
    if not function or len(route) == 1 or state == "done":
        return True
    stage = current_stage(route, position, error and decode_error(error))
    return function in (name, str(stage), stage.function)


def can_reproduce(error: Exception | None) -> bool:
    """Whether a task's error has come from running it."""
    return error is not None and not isinstance(error, JobCancelled | DependencyFailed | DeadlineExpired)


def failed_stage_of(row: Row) -> FailedStage | MissingInput:
    """Convert the `STAGE_COLUMNS` of a failed task."""
    queue, stored_error, payload, position, stage_input, is_split = row
    route, error = parse_queue(queue).route, decode_error(stored_error)
    if missing := missing_input(route, error, position, is_split=is_split, is_stored=stage_input is not None):
        return missing
    if not position:
        return FailedStage(0, route[0], [bytes(payload)])
    payloads = msgspec.msgpack.decode(stage_input) if is_split else [bytes(stage_input)]
    return FailedStage(position, route[position], payloads)


def missing_input(
    route: Route, error: Exception, position: int, *, is_split: int, is_stored: bool
) -> MissingInput | None:
    """Say why the journal lacks the failed stage's input, if it does. The task's last claim began at `position`."""
    stage = route[position]
    is_split = is_split and position > 0  # a replay does not reset the column
    suspects = route[position:] if is_split or isinstance(route, Branching) else (stage,)
    if isinstance(error, HandlerFailed) and (raiser := Stage(error.server, error.function)) in route:
        if raiser != stage:
            return MissingInput(f"{raiser} got its input directly from the stage before it, not through the journal")
        suspects = tuple(suspect for suspect in suspects if suspect == raiser)
    if len(suspects) > 1:
        return MissingInput(f"the stages from {stage} on were sent together, and any of them may have failed")
    if position and not is_stored:
        return MissingInput(f"the input of {stage} is unknown, because its worker did not store it")
    return None
