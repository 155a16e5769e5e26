"""Limits shared by several parts of PALM. A limit used by one module is defined in that module."""

from __future__ import annotations

MAX_PAYLOAD_BYTES = 32 * 1024 * 1024
"""The default size limit for a message or result. It is half of the frame limit, which leaves room for the header."""

MAX_FRAME_BYTES = 64 * 1024 * 1024
"""The largest frame sent between two processes. ZeroMQ allocates the size that a peer announces, so this also limits
the memory that an unknown peer can claim.
"""

PAYLOAD_CEILING_BYTES = MAX_FRAME_BYTES - 1024 * 1024
"""The highest payload limit that a client or server may set. The rest of the frame is reserved for the header."""

WINDOW_BYTES = 64 * 1024 * 1024
"""The default limit for payloads and results of one job in a client's memory."""

QUEUED_BYTES = 256 * 1024 * 1024
"""Limit on the data queued for one peer. It is four default windows or four maximum frames, so a peer that respects its
window stays far below it.
"""

STANDING_BYTES = 16 * 1024 * 1024
"""Limit on the data queued for a peer that has read nothing for `STANDING_NS`."""

STANDING_NS = 100_000_000
"""A peer counts as stalled after this long without progress. A slow link may look stalled, but the data already queued
keeps it busy until the client's next heartbeat.
"""

MAX_IN_FLIGHT = 16_384
"""The maximum number of messages that an instance holds. It rejects further ones with BUSY."""

MAX_PRIORITY = 100
"""The highest `priority` of a job or call. The lowest is its negative."""
