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
"""The size limit for a frame's body. It is far above a batch of small messages (112 KiB of payloads), and far below the
memory of a process.
"""

_PREFIX = struct.Struct(">2sBBII")
_SIZE = _PREFIX.size
_MAGIC = b"PM"
MAX_ENVELOPE_BYTES = MAX_BODY_BYTES + _SIZE


class Body(IntEnum):
    CONTROL = 1
    SINGLE = 2
    TABLE = 3


def pack(kind: Body, body: bytes, more: bytes = b"") -> bytes:
    """Build a frame whose body is `body + more`."""
    return b"".join((_PREFIX.pack(_MAGIC, VERSION, kind, len(body) + len(more), crc32(more, crc32(body))), body, more))


def unpack(envelope: bytes) -> tuple[int, bytes]:
    """Return a frame's kind and body. Raises `BadFrame`, whose message never quotes the received bytes."""
    if len(envelope) < _SIZE:
        raise BadFrame(f"{len(envelope)} bytes is too short for a frame")
    magic, version, kind, length, checksum = _PREFIX.unpack_from(envelope)
    if magic != _MAGIC:
        raise BadFrame("not a PALM frame")
    if version != VERSION:
        raise BadFrame(f"wire version {version}; this release uses {VERSION}")
    if length != len(envelope) - _SIZE or length > MAX_BODY_BYTES:
        raise BadFrame(f"the prefix announces {length} bytes of body, but there are {len(envelope) - _SIZE}")
    body = envelope[_SIZE:]
    if crc32(body) != checksum:
        raise BadFrame("checksum does not match")
    return kind, body
