"""Splits large payloads into fragments for sending.

libzmq closes a connection if no complete message part arrives for 1.5 s, so each fragment must be small enough to cross
the network within 1.5 s. However, each fragment costs about 60 microseconds of CPU time at both ends, so larger
fragments are used on fast connections.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Callable, Final

from palm.core.message import Peer

PART_BYTES: Final = 128 * 1024
"""The initial fragment size. The network must be able to carry this many bytes within the 1.5 s heartbeat timeout."""
LARGE_PART_BYTES: Final = 1024 * 1024
"""The fragment size on a fast connection."""
MIN_PART_BYTES: Final = 64 * 1024
"""The minimum size of every fragment of a payload except the last. No PALM process sends smaller fragments."""

FAST_BYTES: Final = 16 << 20
"""A connection counts as fast if this much data leaves the machine within `FAST_NS` nanoseconds. `FAST_BYTES` is
several times the size of the kernel's socket buffers, because the kernel accepts one buffer's worth of data instantly
even on a slow network. A smaller amount would make every connection look fast.
"""
FAST_NS: Final = 1_000_000_000


def with_reassembly_flag(peer_id: str) -> Peer:
    """Add the suffix without which 0.16.0 sends a peer only whole payloads."""
    return Peer(peer_id + "-j")


@dataclass(eq=False, slots=True)
class Fragmenter:
    """Splits the payloads for one peer into fragments, adapting the fragment size to the speed of the connection.

    All time arguments are in nanoseconds on a monotonic clock.
    """

    _part_bytes: int = PART_BYTES
    _measured_since: int = 0
    """The time at which the current measurement of the connection's speed began."""
    _sent_bytes: int = 0
    """The number of payload bytes sent since the current speed measurement began."""
    _has_left_host: Callable[[], bool] | None = None
    """A function used to measure the connection's speed. It reports whether the first `FAST_BYTES` bytes of the
    current measurement have left the machine. This attribute is None until `FAST_BYTES` bytes have been sent.
    """

    def cut(self, payload: bytes, now: int) -> list[bytes | memoryview]:
        """Return the fragments of a payload that is about to be sent."""
        if now - self._measured_since > FAST_NS:
            self._start_measurement(PART_BYTES, now)
        elif self._has_left_host is not None and self._has_left_host():
            self._start_measurement(LARGE_PART_BYTES, now)
        size = self._part_bytes
        if len(payload) <= size:
            return [payload]
        whole = memoryview(payload)
        return [whole[start : start + size] for start in range(0, len(whole), size)]

    @property
    def needs_probe(self) -> bool:
        """Whether the next call to `sent()` must be given a working `has_left_host` callback. The fragmenter uses that
        callback to measure the speed of the connection.
        """
        return self._has_left_host is None and self._sent_bytes >= FAST_BYTES

    def sent(self, payload_bytes: int, has_left_host: Callable[[], bool]) -> None:
        """Record that a payload was sent in fragments.

        `has_left_host` is a callback that reports whether the payload's first fragment has left this machine. The
        callback is used only if `needs_probe` was true before this call.
        """
        if self.needs_probe:
            self._has_left_host = has_left_host
        self._sent_bytes += payload_bytes

    def _start_measurement(self, part_bytes: int, now: int) -> None:
        self._part_bytes, self._measured_since, self._sent_bytes, self._has_left_host = part_bytes, now, 0, None
