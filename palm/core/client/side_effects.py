"""Marks the outcome of a message that has no result with the client's knowledge of whether a function has run.

A server knows only the attempt that it received, so only the client can decide whether an error is `definite`. The
marks are subclasses of `bytes`, so that code that just passes payloads on needs no special case.
"""

from __future__ import annotations

from typing import Sequence

from palm.core.client.jobs import JobState
from palm.core.message import Payload, Status
from palm.core.overload import decode_overloaded


class Marked(bytes):
    """The payload of a message that has no result."""

    cause = ""
    """A problem of the client itself that may explain the outcome."""


class NeverStarted(Marked):
    """The payload of an expired or cancelled message for which no function has started, and none will."""


class Repeated(Marked):
    """The payload of a failed message that may also have run in an earlier attempt."""


class LiveCut(Marked):
    """The payload of a live stream that has ended with an unknown outcome."""


def needs_marks(job: JobState, statuses: Sequence[int]) -> bool:
    """Whether `mark_outcomes` could change any of the payloads. Most batches can skip it."""
    may_have_run_before = bool(job.maybe_started) or job.parent is not None
    return may_have_run_before or job.header.live or Status.EXPIRED in statuses or Status.CANCELLED in statuses


def mark_outcomes(
    job: JobState, sequences: Sequence[int], payloads: list[Payload], statuses: Sequence[int]
) -> list[Payload]:
    """Return the payloads with their marks. The messages must not have ended yet."""
    return [_mark(job, *outcome) for outcome in zip(sequences, payloads, statuses, strict=True)]


def with_cause(cause: str, payload: Payload, status: int) -> Payload:
    """Return the payload, with `cause` added if the message has ended because no answer arrived."""
    if status not in (Status.EXPIRED, Status.UNKNOWN_FATE) or not isinstance(payload, bytes):
        return payload
    marked = type(payload)(payload) if isinstance(payload, Marked) else Marked(payload)
    marked.cause = cause
    return marked


def is_unstarted(job: JobState, sequence: int) -> bool:
    """Whether the message is waiting in the client, and no earlier attempt can have started a function."""
    flight = job.open_messages.get(sequence)
    return flight is not None and flight.link is None and sequence not in job.maybe_started


def _mark(job: JobState, sequence: int, payload: Payload, status: int) -> Payload:
    if not isinstance(payload, bytes):
        return payload
    if job.header.live and status == Status.UNKNOWN_FATE:
        return LiveCut(payload)
    if sequence in job.maybe_started or job.parent is not None:
        return Repeated(payload) if status == Status.FAILED else payload
    if status not in (Status.EXPIRED, Status.CANCELLED):
        return payload
    overload = decode_overloaded(payload)
    is_shed_unstarted = overload is not None and (overload.is_first_stage or len(job.route) == 1)
    return NeverStarted(payload) if is_shed_unstarted or is_unstarted(job, sequence) else payload
