"""Converts the status of a failed message into the exception that the caller sees."""

from __future__ import annotations

from typing import Any, Mapping, Sequence

from palm import errors
from palm.core.application_errors import check_status, decode_details, received_error
from palm.core.client.side_effects import LiveCut, Marked, NeverStarted, Repeated
from palm.core.message import STOPPED, DeadLetterPayload, Failure, Payload, StageInput, Status
from palm.core.overload import decode_overloaded
from palm.core.route import Route, RouteText
from palm.errors import (
    DeadLettered,
    DeadlineExpired,
    FateUnknown,
    Forbidden,
    HandlerFailed,
    JobCancelled,
    MessageFailed,
    NoSuchFunction,
    Overloaded,
    OverloadedDeadline,
    PalmError,
    with_definite,
)
from palm.messaging.dead_letters.file_store import DeadLetter
from palm.wire.failure import decode_failure


def error_of(sequence: int, status: int, payload: Any, route: Route) -> PalmError:
    """Return the exception for a message that ended without a result."""
    error: PalmError
    route_text = "" if status == Status.FAILED else " -> ".join(map(str, route))
    if status == Status.FAILED:
        error = _error_of_failure(payload, route)
    elif status == Status.EXPIRED:
        error = _expiry_error(f"message {sequence} to {route_text}", payload)
    elif status == Status.DEAD_LETTERED:
        evidence = evidence_of(payload)
        error = DeadLettered(f"message {sequence} to {route_text}: no attempts are left ({evidence})")
        error.evidence = evidence
    elif status == Status.CANCELLED:
        error = JobCancelled(f"message {sequence} to {route_text}: the job was cancelled while it was in flight")
        error.definite = isinstance(payload, NeverStarted)
    elif isinstance(payload, LiveCut):
        error = FateUnknown(
            f"the live stream of {route_text} was cut, because its instance stopped or could not be reached: start a "
            "new stream, from the position of the last result"
        )
    else:
        error = FateUnknown(
            f"message {sequence} to {route_text}: an instance was lost or did not answer, and the job or a function "
            "of its route is at_most_once, so it may or may not have run"
        )
    if isinstance(payload, Marked) and payload.cause:
        error.args = (f"{error}: {payload.cause}",)
    if isinstance(error, MessageFailed):
        error.sequence = sequence
    return error


def _error_of_failure(payload: Failure | bytes, route: Route) -> PalmError:
    failure = payload if isinstance(payload, Failure) else decode_failure(payload)
    error: PalmError
    if failure.kind == STOPPED:
        return with_definite(JobCancelled(failure.text), False)
    if failure.reason == "NO_FUNCTION":
        error = NoSuchFunction(failure.text)
    elif failure.reason == "BAD_REQUEST":
        error = (Forbidden if failure.kind == "Forbidden" else MessageFailed)(failure.text)
    else:
        error = HandlerFailed(
            kind=failure.kind,
            text=failure.text,
            remote_traceback=failure.remote_traceback,
            server=failure.server,
            function=failure.function,
            instance=failure.instance,
            attempt=failure.attempt,
        )
        error.cause, error._ran_at_most_once = failure.cause or None, failure.ran_at_most_once
        if failure.cause == "Overloaded":
            error.__cause__ = overloaded = Overloaded(failure.text)
            error.retry_after = overloaded.retry_after = failure.retry_after_ms / 1000
        elif failure.cause == "Forbidden":
            error.__cause__ = Forbidden(failure.text)
        elif failure.status:
            error = _as_application_error(error, failure)
    is_later_stage = failure.server != route[0].server or (failure.server, failure.function) in route[1:]
    has_run_before = isinstance(payload, Repeated) or failure.attempt > 1 or (is_later_stage and len(route) > 1)
    return with_definite(error, _has_known_outcome(failure) and not has_run_before)


def _as_application_error(error: HandlerFailed, failure: Failure) -> HandlerFailed:
    try:
        check_status(failure.status)
        details = decode_details(failure.details)
    except ValueError:  # a later release may allow more
        return error
    attributes = {"status": failure.status, "details": details, "_classes": failure.classes}
    return received_error(str(error), vars(error) | attributes)


def _has_known_outcome(failure: Failure) -> bool:
    """Whether the function did not start, or raised an exception of its own."""
    if failure.indefinite or failure.kind == "Unreadable":
        return False
    if failure.reason != "HANDLER_RAISED":
        return failure.reason in ("NO_FUNCTION", "BAD_REQUEST")
    has_timed_out = failure.kind == "TimeoutError" and not failure.remote_traceback  # see `Outcomes.timeout_failure`
    return not has_timed_out


def _expiry_error(subject: str, payload: Payload) -> DeadlineExpired:
    overload = decode_overloaded(payload)
    if overload is None:
        error = DeadlineExpired(f"{subject}: its deadline passed before the result arrived")
        return with_definite(error, isinstance(payload, NeverStarted))
    reason = (
        f"server {overload.server!r} is overloaded, and an answer would take about {overload.wait_s:.2f} s, "
        "which is more than the time left"
    )
    if not isinstance(payload, NeverStarted):
        return DeadlineExpired(f"{subject} was dropped: {reason} (an earlier stage or attempt may have run)")
    rejected = OverloadedDeadline(f"{subject} was rejected: {reason} (retry later, or add instances)")
    rejected.retry_after = overload.wait_s
    return rejected


def evidence_of(payload: Payload) -> str:
    """Return the reason why a message was dead-lettered, as text."""
    failure = _failure_in(payload)
    return (failure.text if failure else "") or "the instances that ran it died, or none answered"


def stage_inputs_of(sequences: Sequence[int], payloads: list[Payload]) -> dict[int, StageInput]:
    """Return the known inputs of the stages at which the dead letters among these outcomes failed, by sequence."""
    return {
        sequence: failure.stage_input
        for sequence, payload in zip(sequences, payloads, strict=True)
        if isinstance(payload, DeadLetterPayload) and (failure := _failure_in(payload)) and failure.stage_input
    }


def _failure_in(payload: Payload) -> Failure | None:
    failure = payload.failure if isinstance(payload, DeadLetterPayload) else payload
    if isinstance(failure, bytes):
        return decode_failure(failure)
    return failure if isinstance(failure, Failure) else None


def dead_letters_of(
    sequences: Sequence[int], payloads: list[Payload], statuses: list[int] | None, route: RouteText
) -> list[DeadLetter]:
    """Return the dead letters among these outcomes."""
    if statuses is None or Status.DEAD_LETTERED not in statuses:
        return []
    return [
        DeadLetter(sequence, payload.payload, route, evidence_of(payload))
        for sequence, payload in zip(sequences, payloads, strict=True)
        if isinstance(payload, DeadLetterPayload)
    ]


def with_reduction_key(payload: Payload, key: bytes | None) -> Payload:
    """Add the reduction key, if there is one, to the text of a failure."""
    if key is None or not isinstance(payload, bytes | Failure) or not payload:
        return payload
    failure = payload if isinstance(payload, Failure) else decode_failure(payload)
    if failure.status and not key:
        return payload
    return failure._replace(text=f"{failure.text} (the result of a reduction for key {key!r:.200})")


def rebuild_error(class_name: str, text: str, attributes: Mapping[str, Any]) -> PalmError:
    """Rebuild an error that a task or a named job has stored. An unknown class, written by a later release, becomes
    `MessageFailed`.
    """
    if "_classes" in attributes:
        return received_error(text, attributes)
    error_class = getattr(errors, class_name, None)
    if not (isinstance(error_class, type) and issubclass(error_class, PalmError)):
        error_class = MessageFailed
    error: PalmError = error_class.__new__(error_class, text)
    error.__setstate__(dict(attributes))
    return error
