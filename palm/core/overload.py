"""Encodes and decodes the reply with which an overloaded server rejects a message that cannot meet its deadline.

The rejection is sent as `Status.EXPIRED` with a text payload, so stages on its way treat the message as expired.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from palm.core.message import Batch

_OVERLOADED = re.compile(rb"overloaded ([A-Za-z0-9_-]{1,128}) (0?)([0-9]{1,18})")


class Overload(NamedTuple):
    """A decoded rejection: the overloaded server, and the time that an answer would have taken."""

    server: str
    wait_s: float
    is_first_stage: bool
    """True if the message was rejected before the first function of its route ran."""


def encode_overloaded(server: str, wait_ns: int, *, is_first_stage: bool = False) -> bytes:
    """Return the rejection payload for a message that would have taken about `wait_ns` nanoseconds at `server`.

    `is_first_stage` is encoded as a leading zero.
    """
    return f"overloaded {server} {'0' * is_first_stage}{wait_ns // 1_000_000}".encode()


def decode_overloaded(payload: object) -> Overload | None:
    """Decode the payload of an expired message. Return None if the payload is not an overload rejection."""
    match = _OVERLOADED.fullmatch(payload) if isinstance(payload, bytes) else None
    return None if match is None else Overload(match[1].decode(), int(match[3]) / 1000, bool(match[2]))


def may_shed(batch: Batch) -> bool:
    """Whether these messages may be rejected for overload. They may not if an earlier attempt could have started.

    An at-most-once message is sent again only after it was returned unstarted, so its attempt number does not matter.
    """
    is_resent = max(batch.attempts or [1]) > 1 and not batch.header.at_most_once
    return not (is_resent or batch.tries or batch.deaths)
