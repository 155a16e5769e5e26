"""`Record`, which describes where a message of a named job came from, and its encoding in a message's metadata."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from palm.errors import PayloadTooLarge

MAX_RECORD_BYTES = 7 * 1024
"""The size limit for an encoded `Record`, which shares a message's 16 KiB of metadata with the headers and the id."""

_TOO_LARGE = msgspec.msgpack.encode(None)


class Record(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The metadata that the source of a named job has for a message. See `self.message.record`.

    Attributes:
        key: The key of a Kafka record.
        headers: The headers of a Kafka record, as `(name, value)` pairs. A name can occur more than once.
        timestamp: The Unix time of a Kafka record, in seconds.
        partition: The number of the source's partition.
        offset: The offset of a Kafka record in its partition.
        is_tombstone: Whether a Kafka record has no value.
        file: The name of the file, relative to the folder in which the source's pattern begins.
        line: The line of the file on which the row begins, starting at 1. In a Parquet file, the number of the row.
        source: In a `Merge`, the name of the source.
    """

    key: bytes | None = None
    headers: tuple[tuple[str, bytes | None], ...] = ()
    timestamp: float | None = None
    partition: int | None = None
    offset: int | None = None
    is_tombstone: bool = False
    file: str | None = None
    line: int | None = None
    source: str | None = None


NO_RECORD = Record()
_DECODER = msgspec.msgpack.Decoder(Record | None)


def lines_later(record: Record, lines: int) -> Record:
    return record if record.line is None or not lines else replace(record, line=record.line + lines)


def encode_record(record: Record, sequence: int) -> bytes:
    """Encode the record of the message with this sequence number.

    The line is stored relative to the sequence number, so that consecutive lines can share their metadata.
    """
    if record is NO_RECORD:
        return b""
    encoded = msgspec.msgpack.encode(lines_later(record, -sequence))
    return encoded if len(encoded) <= MAX_RECORD_BYTES else _TOO_LARGE


def decode_record(encoded: bytes, sequence: int) -> Record:
    """Reverse `encode_record`. Raises PayloadTooLarge if the record did not fit into the metadata."""
    record = _DECODER.decode(encoded) if encoded else NO_RECORD
    if record is None:
        raise PayloadTooLarge(f"the key and headers of the message's record exceed {MAX_RECORD_BYTES} bytes")
    return lines_later(record, sequence)
