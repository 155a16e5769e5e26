"""Serializes the payloads that a leader and its workers exchange in order to split a message into parts and to join the
results of those parts.

All counts, indexes and stage numbers are validated on decoding. A decoded stage number can equal the length of the
route, which means that the result has passed the last stage.
"""

from __future__ import annotations

from typing import Any

from palm.core.delivery.parts import MAX_PARTS
from palm.core.message import Header, Joined, PartFailed, Split, TaskKind
from palm.errors import BadFrame
from palm.wire.palm_pb2 import Failure as FailureMessage
from palm.wire.palm_pb2 import Joined as JoinedMessage
from palm.wire.palm_pb2 import PartFailed as PartFailedMessage
from palm.wire.palm_pb2 import Split as SplitMessage
from palm.wire.parsing import parse

TEXT_BYTES = 1_024
"""The size limit for the error text of one failed part of a message. The error text is kept short because a message may
have many failed parts.
"""


def encode_split(split: Split) -> bytes:
    return SplitMessage(fork=split.fork, stage=split.stages, result=split.results).SerializeToString()


def decode_split(payload: bytes, header: Header) -> Split:
    """Decode the multiple results that a worker produced for one message with the given `header`. Raises `BadFrame` if
    a result is addressed to an invalid pipeline stage.
    """
    message = parse(SplitMessage, payload, "cannot parse the results of a message")
    stages, results = message.stage[:], message.result[:]
    if not 1 <= len(stages) == len(results) <= MAX_PARTS:
        raise BadFrame("a message has no results, too many results, or a result without a destination stage")
    first, last = header.stage + 1, len(header.route)
    if header.task == TaskKind.SCATTER:
        first = last = header.stage
    if header.task == TaskKind.PART or not first <= min(stages) <= max(stages) <= last:
        raise BadFrame("a result is addressed to a stage that is not on the route")
    return Split(message.fork, tuple(stages), tuple(results))


def encode_joined(joined: Joined) -> bytes:
    if set(map(type, joined)) == {bytes}:
        return JoinedMessage(result=joined).SerializeToString()  # type: ignore[arg-type]  # checked above
    failed = [
        PartFailedMessage(
            place=index,
            part=part.part,
            reason=part.reason,
            kind=part.kind[:200],
            text=part.text.encode("utf-8", "replace")[:TEXT_BYTES].decode("utf-8", "ignore"),
        )
        for index, part in enumerate(joined)
        if isinstance(part, PartFailed)
    ]
    return JoinedMessage(
        result=[part if isinstance(part, bytes) else b"" for part in joined],
        none=[index for index, part in enumerate(joined) if part is None],
        failed=failed,
    ).SerializeToString()


def decode_joined(payload: bytes) -> Joined:
    message = parse(JoinedMessage, payload, "cannot parse the parts of a message")
    parts: list[Any] = message.result[:]
    if not 1 <= len(parts) <= MAX_PARTS:
        raise BadFrame(f"a message has {len(parts)} parts; 1 to {MAX_PARTS} are allowed")
    if not message.none and not message.failed:
        return tuple(parts)
    if len(message.none) + len(message.failed) > len(parts) or any(index >= len(parts) for index in message.none):
        raise BadFrame("the index of a part without a result is out of range")
    for index in message.none:
        parts[index] = None
    for part in message.failed:
        if part.place >= len(parts) or part.part >= MAX_PARTS:
            raise BadFrame("the index of a failed part is out of range")
        try:
            reason = FailureMessage.Reason.Name(part.reason)
        except ValueError as error:
            raise BadFrame("a part failed for a reason that this release does not know") from error
        parts[part.place] = PartFailed(part.part, reason, part.kind[:200], part.text[:TEXT_BYTES])
    return tuple(parts)
