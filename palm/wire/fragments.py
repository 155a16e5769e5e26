"""Splits large payloads into fragments for sending.

libzmq closes a connection if no complete message part arrives for 1.5 s, so each fragment must cross the link faster
than that. But each fragment costs about 60 us of CPU time at both ends, so fast links use larger fragments.
"""

from __future__ import annotations

from typing import Callable, Final

from palm.core.message import Peer

PART_BYTES: Final = 128 * 1024
"""The initial fragment size. A link must be able to carry this much in 1.5 s."""
LARGE_PART_BYTES: Final = 1024 * 1024
"""The fragment size on a fast link."""
MIN_PART_BYTES: Final = 64 * 1024
"""Minimum size of every fragment but the last. No PALM peer sends smaller ones."""

FAST_BYTES: Final = 16 << 20
"""A link counts as fast if this much data leaves the machine within `FAST_NS`. The amount is several times the size of
the kernel's buffers, which fill instantly on any link.
"""
FAST_NS: Final = 1_000_000_000

_JOINS: Final = "-j"


def joining(peer_id: str) -> Peer:
    """Mark a peer ID as able to reassemble fragments.

    The capability is part of the ID because the ID appears in every handshake and record, in a form that older releases
    accept.
    """
    return Peer(peer_id + _JOINS)


def joins(peer: Peer) -> bool:
    """Whether `peer` can reassemble fragments. Older releases accept only whole payloads."""
    return peer.endswith(_JOINS)


class Fragmenter:
    """Splits the payloads for one peer, adapting the fragment size to the link's speed. Times are monotonic ns."""

    __slots__ = ("_has_left", "_part_bytes", "_sent", "_since")

    def __init__(self) -> None:
        self._part_bytes = PART_BYTES
        self._since = 0
        """When the current measurement began."""
        self._sent = 0
        """The number of payload bytes sent since the current measurement began."""
        self._has_left: Callable[[], bool] | None = None
        """A function that reports whether the first `FAST_BYTES` of this measurement have left the machine. None until
        that many bytes have been sent.
        """

    def cut(self, payload: bytes, now: int) -> list[bytes | memoryview]:
        """Return the fragments of a payload that is about to be sent."""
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
        """Whether the next call to `sent` must pass a working `has_left` function, so that the link's speed can be
        measured.
        """
        return self._has_left is None and self._sent >= FAST_BYTES

    def sent(self, payload_bytes: int, has_left: Callable[[], bool]) -> None:
        """Record that a payload was sent in fragments.

        `has_left` reports whether its first fragment has left this machine. It is called only if `needs_probe` was
        true.
        """
        if self.needs_probe:
            self._has_left = has_left
        self._sent += payload_bytes

    def _begin(self, part_bytes: int, now: int) -> None:
        self._part_bytes, self._since, self._sent, self._has_left = part_bytes, now, 0, None
