"""Decides whether a store write by an ordered sink is stale, because another instance has taken over its job.

Sequence numbers are not enough to detect this, because the new instance legitimately repeats the messages whose results
were lost. So each process has a fencing token per job: the store's version when the process first used the store for
that job (`Origin.token`).

A write with an old token is refused only if it would undo newer work. Other such writes are accepted, because their
message may still be unfinished, and refusing the write would fail it.
"""

from __future__ import annotations

from palm.core.store_data.protocol import Origin
from palm.core.store_data.rows import Fence


def is_stale(fence: Fence, writer: str, origin: Origin, *, has_later_writes: bool) -> bool:
    """Whether the write must be refused. `has_later_writes` is true if the store has changed since `fence` was set."""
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
        # A single late write may just have been in transit. A replaced process that goes on to write for a later
        # message has taken the job back.
        return writer == fence.writer and origin.sequence > fence.sequence
    return writer != fence.owner


def _is_replaced(fence: Fence, writer: str, origin: Origin) -> bool:
    if writer == fence.owner or origin.token is None:
        return False
    # A higher watermark shows that the message was sent after the takeover: the job has moved back to this writer.
    return origin.token <= fence.token and origin.watermark <= fence.first
