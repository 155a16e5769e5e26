"""The settings of a simulated transport."""

from __future__ import annotations

from dataclasses import dataclass

from palm.core.limits import MAX_FRAME_BYTES, QUEUED_BYTES


@dataclass(frozen=True, slots=True, kw_only=True)
class TransportSettings:
    """The limits of a simulated transport. Times are in seconds."""

    hold_when_refused: bool = False
    hold_frames: int = 1000
    connect_timeout_s: float = 2.0
    high_water_frames: int = 2000
    """The maximum number of unread frames in one direction of a connection. The default is the sum of ZeroMQ's queue
    limits (high-water marks) at the two ends of a connection. Each end has a limit of 1,000.
    """
    high_water_bytes: int = QUEUED_BYTES
    """The maximum number of bytes queued for one peer, including frames that wait for a connection."""
    max_frame_bytes: int = MAX_FRAME_BYTES
    drain: int = 256
