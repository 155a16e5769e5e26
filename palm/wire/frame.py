"""The 12-byte prefix of every frame: magic number, version, body kind, length and checksum.

The prefix is checked before protobuf sees the body, because random bytes parse as a valid protobuf message three times
out of four. This module does not interpret the body.
"""

from __future__ import annotations

import struct
from enum import IntEnum
from zlib import crc32

from palm.errors import BadFrame

VERSION = 1
MAX_BODY_BYTES = 16 * 1024 * 1024
"""The size limit for a frame's body. The limit is far above the size of a full batch of small messages (112 KiB of
payloads), but low enough that one frame cannot exhaust the memory of a process.
"""

_PREFIX = struct.Struct(">2sBBII")
PREFIX_BYTES = _PREFIX.size
_MAGIC = b"PM"
MAX_ENVELOPE_BYTES = MAX_BODY_BYTES + PREFIX_BYTES


class Body(IntEnum):
    CONTROL = 1
    SINGLE = 2
    TABLE = 3


CONTROL_TAG = _MAGIC + bytes((VERSION, Body.CONTROL))
"""The first four bytes of a frame that holds a control message."""

SINGLE_TAG = _MAGIC + bytes((VERSION, Body.SINGLE))
"""The first four bytes of a frame that holds one message."""

pack_prefix = struct.Struct(">4sII").pack
"""Builds a frame prefix from three arguments: the first four bytes (magic number, version and kind), the body's length
and the body's CRC-32.
"""


def pack(kind: Body, body: bytes, suffix: bytes = b"") -> bytes:
    """Build a frame whose body is the concatenation of the arguments `body` and `suffix`."""
    return b"".join(
        (_PREFIX.pack(_MAGIC, VERSION, kind, len(body) + len(suffix), crc32(suffix, crc32(body))), body, suffix)
    )


def unpack(envelope: bytes) -> tuple[int, bytes]:
    """Check a frame's prefix, and return the frame's kind and body.

    Raises `BadFrame` if the frame is invalid. The error message never includes the received bytes.
    """
    if len(envelope) < PREFIX_BYTES:
        raise BadFrame(f"{len(envelope)} bytes is too short for a frame")
    magic, version, kind, length, checksum = _PREFIX.unpack_from(envelope)
    if magic != _MAGIC:
        raise BadFrame("not a PALM frame")
    if version != VERSION:
        raise BadFrame(f"the frame has wire version {version}, but this release uses version {VERSION}")
    if length != len(envelope) - PREFIX_BYTES or length > MAX_BODY_BYTES:
        raise BadFrame(f"the prefix announces {length} bytes of body, but there are {len(envelope) - PREFIX_BYTES}")
    body = envelope[PREFIX_BYTES:]
    if crc32(body) != checksum:
        raise BadFrame("the frame's checksum does not match its body")
    return kind, body
