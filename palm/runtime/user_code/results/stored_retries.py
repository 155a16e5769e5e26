"""Builds the request with which a task's function has its dispatcher run it again: a retry or a snooze."""

from __future__ import annotations

from palm.core.effect import Invoke
from palm.core.message import StoredRetry, TaskKind
from palm.wire.metadata import decode_metadata

MAX_STORED_INPUT_BYTES = 1 << 20
"""The largest input of a task's later stage that travels back to the dispatcher with a failure."""


def stored_retry(tries: int, delay: int, effect: Invoke, index: int) -> StoredRetry | None:
    """Return the retry for the journal, or None unless the message is a task that can be resumed at this stage."""
    header = effect.batch.header
    if header.is_claimed_task:  # the journal has the input of every stage that a dispatcher runs itself
        return StoredRetry(tries, delay, header.stage, None)
    if header.stage >= decode_metadata(header.metadata).stored_stages or header.parts or header.task != TaskKind.RUN:
        return None
    if header.stage == 0:
        return StoredRetry(tries, delay, 0, None)
    payload = effect.batch.payloads[index]
    if isinstance(payload, bytes) and len(payload) <= MAX_STORED_INPUT_BYTES:
        return StoredRetry(tries, delay, header.stage, payload)
    return None
