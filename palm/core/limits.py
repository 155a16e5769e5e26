"""Limits shared by several parts of PALM. A limit used by one module is defined in that module."""

from __future__ import annotations

MAX_PAYLOAD_BYTES = 32 * 1024 * 1024
"""The default size limit for a message or result. The limit is half of the maximum frame size, which leaves room for
the header.
"""

MAX_FRAME_BYTES = 64 * 1024 * 1024
"""The size limit for a frame sent between two processes. ZeroMQ allocates as much memory as a peer announces for a
frame, so this limit also bounds the memory that an unauthenticated peer can make a process allocate.
"""

PAYLOAD_CEILING_BYTES = MAX_FRAME_BYTES - 1024 * 1024
"""The highest payload limit that a client or server may set. The rest of the frame is reserved for the header."""

MAX_JSON_RATIO = 6
"""The largest factor by which data grows when it is converted to JSON, where a control character takes six bytes."""

WINDOW_BYTES = 64 * 1024 * 1024
"""The default limit on the total size of one job's payloads and results in a client's memory."""

QUEUED_BYTES = 256 * 1024 * 1024
"""The limit on the outgoing data queued for one peer. The limit is four times the default size of a job's window
(`WINDOW_BYTES`) and four times the largest frame (`MAX_FRAME_BYTES`), so a peer that obeys flow control stays far below
it.
"""

STALLED_QUEUE_BYTES = 16 * 1024 * 1024
"""The limit on the outgoing data queued for a stalled peer, that is, a peer that has read nothing for
`STALLED_AFTER_NS`."""

STALLED_AFTER_NS = 100_000_000
"""A peer counts as stalled after it has read no data for this long. A peer on a slow network link may be mistaken for a
stalled one. Such a mistake does not leave the link idle. The data that is already queued keeps the link busy until the
client resumes sending, at its next heartbeat.
"""

MAX_IN_FLIGHT = 16_384
"""The maximum number of messages that a server instance holds. The instance rejects further messages with the status
BUSY.
"""

MAX_PRIORITY = 100
"""The highest `priority` of a job or call. The lowest priority is `-MAX_PRIORITY`."""
