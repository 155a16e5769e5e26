"""Finds the input that a dead letter needs, so that its replay does not repeat the stages that have succeeded.

A client has only the input of the first stage. An instance sends it the input of a later stage together with the
failure of a message that has crashed its workers or child processes, or before it runs a suspect's last attempt itself.
"""

from __future__ import annotations

from palm.core.message import Batch, Failure, Payload, PayloadForm, StageInput, Status, TaskKind


def stage_input_of(batch: Batch, index: int) -> StageInput | None:
    """Return the input of one of the batch's messages, or None if the rest of the route cannot start from it.

    One part of a split message is not enough, because the other parts may be unfinished.
    """
    header, payload = batch.header, batch.payloads[index]
    if header.stage == 0:
        return StageInput(0, b"")
    is_whole = not header.parts and header.form == PayloadForm.PLAIN and header.task in (TaskKind.RUN, TaskKind.SCATTER)
    is_input = batch.statuses is None or batch.statuses[index] == Status.OK
    return StageInput(header.stage, payload) if is_whole and is_input and isinstance(payload, bytes) else None


def with_stage_input(batch: Batch, sequence: int, outcome: Payload, status: int) -> Payload:
    """Add a message's input to its outcome, if the message has become a dead letter at this instance."""
    if status != Status.DEAD_LETTERED or not isinstance(outcome, Failure) or batch.header.is_claimed_task:
        return outcome
    return outcome._replace(stage_input=stage_input_of(batch, batch.sequences.index(sequence)))
