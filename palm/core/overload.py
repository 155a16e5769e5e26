"""The payload that marks an expired message as rejected by an overloaded server.

It is text under `Status.EXPIRED` rather than a status of its own, so that releases up to 0.2.0 pass it along and count
the message as expired.
"""

from __future__ import annotations

import re

_OVERLOADED = re.compile(rb"overloaded ([A-Za-z0-9_-]{1,128}) ([0-9]{1,18})")


def overloaded(server: str, wait_ns: int) -> bytes:
    """Return the payload for a message that would have needed about `wait_ns` at `server`."""
    return f"overloaded {server} {wait_ns // 1_000_000}".encode()


def read_overloaded(payload: object) -> tuple[str, float] | None:
    """Return the server and the wait in seconds, or None if the message expired in the ordinary way."""
    found = _OVERLOADED.fullmatch(payload) if isinstance(payload, bytes) else None
    return None if found is None else (found[1].decode(), int(found[2]) / 1000)
