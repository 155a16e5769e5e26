"""Stops a server instance from making stale writes to the store after another instance has taken over its job. This
protection applies to ordered sinks, which are servers that process each job's messages in order.

Message sequence numbers are not enough to detect a stale write, because the instance that takes over a job legitimately
reprocesses messages whose results were lost. To detect stale writes, each process has a fencing token for each job. The
fencing token (`Origin.token`) is the version that the store had when the process first used the store for that job.

A write with an outdated fencing token is rejected only if it would undo newer work. If a write has an outdated token
but would not undo newer work, the write is accepted. Rejecting a harmless write would cause a needless failure, because
the message that caused the write may still be unfinished.

For each job, the replicated state records its *owner* (the process with the highest fencing token) and the sequence
number of the last message that caused a write. A write with an outdated token is refused if its sequence number is
lower than the recorded one, or equal to it although the store has changed since. A former owner becomes the owner again
if it keeps writing with higher sequence numbers than the new one, or receives messages that were sent after the
takeover.
"""

from __future__ import annotations

from palm.core.store_data.protocol import Origin
from palm.core.store_data.rows import Fence


def is_stale(fence: Fence, writer: str, origin: Origin, *, has_later_writes: bool) -> bool:
    """Whether a write must be rejected because another process has taken over the writer's job.

    `has_later_writes` is true if the store has changed since the `fence` record was last updated.
    """
    if not _is_replaced(fence, writer, origin):
        return False
    if origin.sequence == fence.sequence:
        return writer != fence.writer and has_later_writes
    return origin.sequence < fence.sequence


def advance(fence: Fence | None, writer: str, origin: Origin) -> Fence:
    """Return the updated record of which process handles the job, after an accepted write."""
    assert origin.token is not None, "only the writes of ordered sinks are fenced"
    if fence is None or _takes_over(fence, writer, origin):
        token = origin.token if fence is None else max(origin.token, fence.token)
        return Fence(writer, token, origin.sequence, writer, origin.sequence)
    return fence._replace(writer=writer, sequence=max(fence.sequence, origin.sequence))


def _takes_over(fence: Fence, writer: str, origin: Origin) -> bool:
    if _is_replaced(fence, writer, origin):
        # A single late write may simply have been delayed in transit. But if a replaced process then also writes for a
        # later message, the job has moved back to that process.
        return writer == fence.writer and origin.sequence > fence.sequence
    return writer != fence.owner


def _is_replaced(fence: Fence, writer: str, origin: Origin) -> bool:
    if writer == fence.owner or origin.token is None:
        return False
    # A higher watermark shows that the message was sent after the takeover: the job has moved back to this writer.
    return origin.token <= fence.token and origin.watermark <= fence.first
