"""Encodes and decodes the reply with which an overloaded server rejects a message that cannot meet its deadline.

The rejection is sent as `Status.EXPIRED` with a text payload, rather than as a new status. Releases up to 0.2.0 can
therefore forward the rejection, and count the message as expired.
"""

from __future__ import annotations

import re

_OVERLOADED = re.compile(rb"overloaded ([A-Za-z0-9_-]{1,128}) ([0-9]{1,18})")


def encode_overloaded(server: str, wait_ns: int) -> bytes:
    """Return the rejection payload for a message that would have taken about `wait_ns` nanoseconds at the overloaded
    `server`.
    """
    return f"overloaded {server} {wait_ns // 1_000_000}".encode()


def decode_overloaded(payload: object) -> tuple[str, float] | None:
    """Decode the payload of an expired message, and return the name of the overloaded server and the predicted wait in
    seconds. Return None if the payload is not an overload rejection.
    """
    match = _OVERLOADED.fullmatch(payload) if isinstance(payload, bytes) else None
    return None if match is None else (match[1].decode(), int(match[2]) / 1000)
