"""Converts the status of a failed message into the exception that the caller sees."""

from __future__ import annotations

from typing import Any, Sequence

from palm.client.dead_letters.file_store import DeadLetter
from palm.core.message import DeadLetterPayload, Failure, Payload, Status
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
    OverloadedDeadline,
    PalmError,
)
from palm.wire.failure import decode_failure


def error_of(sequence: int, status: int, payload: Any, route: Route) -> PalmError:
    """Return the exception for a message that ended without a result."""
    error: PalmError
    route_text = " -> ".join(map(str, route))
    if status == Status.FAILED:
        failure = payload if isinstance(payload, Failure) else decode_failure(payload)
        if failure.reason == "NO_FUNCTION":
            return NoSuchFunction(failure.text)
        if failure.reason == "BAD_REQUEST":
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
    elif status == Status.EXPIRED and (overload := decode_overloaded(payload)) is not None:
        server, wait_s = overload
        error = rejected = OverloadedDeadline(
            f"message {sequence} to {route_text} was rejected: server {server!r} is overloaded, and an answer would "
            f"take about {wait_s:.2f} s, which is more than the time left (retry later, or add instances)"
        )
        rejected.retry_after = wait_s
    elif status == Status.EXPIRED:
        error = DeadlineExpired(f"message {sequence} to {route_text}: its deadline passed before the result arrived")
    elif status == Status.DEAD_LETTERED:
        error = DeadLettered(f"message {sequence} to {route_text}: no attempts are left ({evidence_of(payload)})")
    elif status == Status.CANCELLED:
        error = JobCancelled(f"message {sequence} to {route_text}: the job was cancelled while it was in flight")
    else:
        error = FateUnknown(
            f"message {sequence} to {route_text}: an instance was lost, and the job or a function of its route is "
            "at_most_once, so it may or may not have run"
        )
    if isinstance(error, MessageFailed):
        error.sequence = sequence
    return error


def evidence_of(payload: Payload) -> str:
    """Return the reason why a message was dead-lettered, as text."""
    failure = payload.failure if isinstance(payload, DeadLetterPayload) else payload
    if isinstance(failure, bytes):
        failure = decode_failure(failure)
    text = failure.text if isinstance(failure, Failure) else ""
    return text or "the instances that ran it died, or none answered"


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
    return failure._replace(text=f"{failure.text} (the result of a reduction for key {key!r:.200})")
