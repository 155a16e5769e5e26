"""`Claim`, and the ways in which a claim can end."""

from __future__ import annotations

from hashlib import sha256
from typing import NamedTuple, Sequence

from palm.core.message import Failure, Payload, Status, StoredRetry
from palm.core.route import Route
from palm.errors import SNOOZED, ApplicationError, FateUnknown, HandlerFailed, PalmError, with_definite
from palm.messaging.message_errors import error_of, evidence_of
from palm.tasks.blocking import expired_error
from palm.tasks.dispatch.progress import DIGEST_BYTES, FENCE
from palm.tasks.records import Lane
from palm.wire.failure import decode_failure
from palm.wire.metadata import MAX_METADATA_BYTES, encode_task_metadata

ClaimId = tuple[int, int]
"""A task's row number and the claim's serial number, which its dispatcher never uses again."""

_MAX_SENT_BYTES = MAX_METADATA_BYTES - 256
"""The room for a task's headers, id and checkpoint in a message to another instance."""


class Claim(NamedTuple):
    """The right to run a task's next stage. `payload` is the input of that stage.

    `has_unknown_stages` means that it is unknown which stages the claim that has crashed covered.
    """

    number: int
    serial: int
    lane: Lane
    id: str
    metadata: bytes
    form: str
    payload: bytes
    enqueued_at: float
    start_by: float | None
    key: str | None
    failed_tries: int
    crashes: int
    limit: int | None
    key_rate: float | None
    progress: bytes | None
    progress_stage: int | None
    progress_input: bytes | None
    due_at: float | None
    claimed_at: float
    has_unknown_stages: bool
    was_snoozed: bool

    @property
    def claim_id(self) -> ClaimId:
        return self.number, self.serial

    @property
    def origin(self) -> str:
        """Identifies the task in the store's increments. A row number alone would repeat in another journal."""
        return f"{self.number} {self.enqueued_at}"

    @property
    def checkpoint(self) -> bytes | None:
        """The stored progress, if this stage has set it for this input. The parts of a split have none of their own."""
        if self.progress_stage != self.lane.stage or self.lane.is_split:
            return None
        if self.lane.stage and self.progress_input not in (None, self._input_digest()):
            return None
        return self.progress

    def _input_digest(self) -> bytes:
        return sha256(self.payload).digest()[:DIGEST_BYTES]

    def message_metadata(self, *, is_local: bool = False) -> bytes:
        """Return the metadata of the stage's message. `is_local` means that it runs on the dispatcher's instance."""
        fence, checkpoint = FENCE.pack(self.number, self.claimed_at, self.crashes), self.checkpoint
        if is_local and self.lane.stage:  # another instance may run further stages
            fence += self._input_digest()
        if checkpoint and not is_local and len(self.metadata + self.id.encode() + checkpoint) > _MAX_SENT_BYTES:
            checkpoint = None  # without its counts of increments it would lose some, so the stage starts from the top
        # Concatenating encoded protobuf messages merges their fields.
        return self.metadata + encode_task_metadata(
            id=self.id,
            origin=self.origin,
            fence=fence,
            progress=checkpoint,
            progress_stage=self.lane.stage if checkpoint else None,
        )


class Finished(NamedTuple):
    """The stages before `next_stage` have produced these results. `is_once` means that one of them is at-most-once."""

    claim: Claim
    results: Sequence[bytes]
    form: str
    next_stage: int
    is_once: bool

    @property
    def is_final(self) -> bool:
        return not self.results or self.next_stage == len(self.claim.lane.queue.route)


class Failed(NamedTuple):
    """An error, which is final unless `retry` is set.

    If `is_running`, the function has timed out and not returned, so the claim lasts until `Released`. `is_past_once`
    means that the claim covered several stages, and that an at-most-once stage among them has finished.
    """

    claim: Claim
    error: PalmError
    retry: StoredRetry | None = None
    is_running: bool = False
    is_past_once: bool = False

    @property
    def is_snooze(self) -> bool:
        """Whether the function has only asked to run again later, which is not a try."""
        return self.retry is not None and getattr(self.error, "kind", "") == SNOOZED

    @property
    def is_fault(self) -> bool:
        """Whether the error counts against the instance's health."""
        return not self.is_snooze and not isinstance(self.error, ApplicationError)


class Crashed(NamedTuple):
    """The process that ran the function, which is not the dispatcher's own, has died or disconnected."""

    claim: Claim
    cause: str


class Unstarted(NamedTuple):
    """No function has started, so the claim is undone."""

    claim: Claim


class Released(NamedTuple):
    """The function has returned, but the task has already timed out, or was cancelled or taken over."""

    claim: Claim


Outcome = Finished | Failed | Crashed | Unstarted | Released


def counted_as(outcome: Outcome) -> str:
    """Return the field of `RouteCounts` for an outcome, or "" if it does not count."""
    if isinstance(outcome, Finished):
        return "succeeded" if outcome.is_final else ""
    if isinstance(outcome, Failed) and not outcome.is_snooze:
        return "redelivered" if outcome.retry else "failed"
    return "redelivered" if isinstance(outcome, Crashed) else ""


def outcome_of_failure(claim: Claim, status: int, payload: Payload, route: Route, *, is_once: bool) -> Failed | Crashed:
    """Return the outcome of a claim whose message for `route` has ended without a result."""
    if status == Status.UNKNOWN_FATE:
        cause = evidence_of(payload).partition(" while running")[0] if payload else "the instance died or disconnected"
        return Failed(claim, fate_unknown_error(claim.id)) if is_once else Crashed(claim, cause)
    if status == Status.EXPIRED and claim.start_by is not None:
        return Failed(claim, expired_error(claim.id))
    if status == Status.FAILED and isinstance(payload, bytes):
        payload = decode_failure(payload)
    error = error_of(0, status, payload, route)
    error.args = (str(error).replace("message 0 to ", f"task {claim.id!r} for ", 1),)
    if claim.lane.stage or claim.crashes:
        with_definite(error, False)
    if isinstance(error, HandlerFailed) and (is_once or error.kind == "TimeoutError"):
        error._is_at_most_once = is_once  # for a timeout, None would mean unknown
    return Failed(claim, error, payload.retry if isinstance(payload, Failure) else None)


def fate_unknown_error(id: str) -> FateUnknown:
    return FateUnknown(
        f"task {id!r} may or may not have run: its process stopped, and a function on its route is at_most_once"
    )


def unknown_stages_error(id: str) -> FateUnknown:
    return FateUnknown(
        f"task {id!r} may or may not have run: its process stopped at an unknown stage, which may be at_most_once"
    )
