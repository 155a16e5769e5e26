"""The limits that several parts of PALM share. A limit of a single part stands beside its code."""

from __future__ import annotations

MAX_PAYLOAD_BYTES = 32 * 1024 * 1024
"""The default limit for a message, and for each result. Half of a frame, so that there is room for the header."""

MAX_FRAME_BYTES = 64 * 1024 * 1024
"""The largest unit that travels between two processes. ZeroMQ allocates what a peer announces, so this is also the most
memory that one stranger can take."""

MOST_PAYLOAD_BYTES = MAX_FRAME_BYTES - 1024 * 1024
"""How far a client or a server may raise the payload limit: a frame also holds the header."""

WINDOW_BYTES = 64 * 1024 * 1024
"""The default limit for payloads and results of one job in a client's memory."""

QUEUED_BYTES = 256 * 1024 * 1024
"""What a process keeps for one peer that does not read. This is four windows, or four of the largest frames: a peer
that keeps to its window does not come near it."""

STANDING_BYTES = 16 * 1024 * 1024
"""The same for a peer that has read nothing for `STANDING_NS`."""

STANDING_NS = 100_000_000
"""After this time without progress, a peer counts as one that does not read. On a slower link, progress may not be
seen; but what is on its way lasts until the client is heard again and gets more."""

MAX_IN_FLIGHT = 16_384
"""How many messages an instance takes at one time before it answers BUSY."""

MAX_PRIORITY = 100
"""The highest `priority` of a job or call. The lowest is its negative."""
