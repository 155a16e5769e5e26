"""Cuts large payloads into parts for sending.

libzmq ends a connection on which no whole part has come for 1.5 s, so a part must cross the link in less time. But each
part costs about 60 us of processor time at both ends, so a fast link gets larger parts.
"""

from __future__ import annotations

from typing import Callable, Final

from palm.core.message import Peer

PART_BYTES: Final = 128 * 1024
"""Size of a part at first. A link must be able to carry this in 1.5 s."""
LARGE_PART_BYTES: Final = 1024 * 1024
"""Size of a part on a fast link."""
LEAST_PART_BYTES: Final = 64 * 1024
"""Least size of each part except the last. A peer that sends smaller ones is not of PALM."""

FAST_BYTES: Final = 16 << 20
"""A link is fast if this much leaves the machine within `FAST_NS`. It is several times what the system buffers, as that
leaves at once on any link."""
FAST_NS: Final = 1_000_000_000

_JOINS: Final = "-j"


def joining(peer_id: str) -> Peer:
    """The id of a peer that can join parts. The id says so, as it is in every greeting and record, and earlier releases
    can read it there."""
    return Peer(peer_id + _JOINS)


def joins(peer: Peer) -> bool:
    """Whether `peer` can join parts. Earlier releases only take whole payloads."""
    return peer.endswith(_JOINS)


class Fragmenter:
    """Cuts the payloads for one peer. Times are in ns, by a monotonic clock."""

    __slots__ = ("_has_left", "_part_bytes", "_sent", "_since")

    def __init__(self) -> None:
        self._part_bytes = PART_BYTES
        self._since = 0
        """Time at which the present measurement began."""
        self._sent = 0
        """Bytes of payloads since then."""
        self._has_left: Callable[[], bool] | None = None
        """Tells whether the first `FAST_BYTES` of them have left. None until there are so many."""

    def cut(self, payload: bytes, now: int) -> list[bytes | memoryview]:
        """The parts of a payload that is sent now."""
        if now - self._since > FAST_NS:
            self._begin(PART_BYTES, now)
        elif self._has_left is not None and self._has_left():
            self._begin(LARGE_PART_BYTES, now)
        size = self._part_bytes
        if len(payload) <= size:
            return [payload]
        whole = memoryview(payload)
        return [whole[at : at + size] for at in range(0, len(whole), size)]

    @property
    def needs_probe(self) -> bool:
        """Whether the next call of `sent` should have a `has_left`."""
        return self._has_left is None and self._sent >= FAST_BYTES

    def sent(self, payload_bytes: int, has_left: Callable[[], bool]) -> None:
        """Note that a payload was sent in parts. `has_left` tells whether its first part has left this machine. It is
        only called if `needs_probe` was true."""
        if self.needs_probe:
            self._has_left = has_left
        self._sent += payload_bytes

    def _begin(self, part_bytes: int, now: int) -> None:
        self._part_bytes, self._since, self._sent, self._has_left = part_bytes, now, 0, None
