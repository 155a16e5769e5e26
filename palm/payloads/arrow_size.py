"""Limits the memory that an Arrow IPC stream needs, before Arrow allocates it.

A few kilobytes can expand to gigabytes, because buffers may be compressed and a column of nulls has no buffer at all.
pyarrow has no such limit and does not expose the sizes, so this module reads them from the flatbuffer before each
batch. The field numbers are those of Arrow's `Message.fbs`.
"""

from __future__ import annotations

from struct import iter_unpack, unpack_from
from typing import Any

from palm.core.limits import PAYLOAD_CEILING_BYTES
from palm.payloads.values import BadPayload

MAX_EXPANSION = 100
MAX_EXPANDED_BYTES = 2 << 30
"""A stream may expand to the size of the largest payload, or by `MAX_EXPANSION` up to this size. Real data compresses
by a factor of 2 to 20, whereas a stream that is made to exhaust memory expands by thousands.
"""

_MESSAGE_HEADER, _DICTIONARY_DATA = 2, 1
_BATCH_NODES, _BATCH_BUFFERS, _BATCH_COMPRESSION = 1, 2, 3


def check_expanded_size(arrow: Any, payload: bytes) -> None:
    """Raise BadPayload if the stream would expand by more than the limits allow."""
    size = values = 0
    for message in arrow.ipc.MessageReader.open_stream(payload):
        if message.type == "schema":
            continue
        metadata = message.metadata.to_pybytes()
        batch = _field(metadata, unpack_from("<I", metadata)[0], _MESSAGE_HEADER)
        if message.type == "dictionary":
            batch = _field(metadata, batch, _DICTIONARY_DATA)
        # Before version 5 of the format, a metadata key announced the compression.
        is_compressed = _field(metadata, batch, _BATCH_COMPRESSION) or b"ARROW:experimental_compression" in metadata
        for offset, length in _pairs(metadata, batch, _BATCH_BUFFERS):
            expanded = unpack_from("<q", message.body, offset)[0] if is_compressed and length else length
            size += length if expanded < 0 else expanded  # -1 means that this buffer is not compressed
        values += sum(count for count, _ in _pairs(metadata, batch, _BATCH_NODES))
    # A stored value takes at least one bit. Each of the others becomes a pointer when it is converted.
    size += 8 * max(0, values - 8 * size)
    limit = max(PAYLOAD_CEILING_BYTES, min(MAX_EXPANSION * len(payload), MAX_EXPANDED_BYTES))
    if size > limit:
        raise BadPayload(
            f"the Arrow stream would expand to {size} bytes, over the limit of {limit} for a payload of its size: "
            "split the table into several messages"
        )


def _field(data: bytes, table: int, number: int) -> int:
    """Return the position to which a field of a flatbuffer table refers, or 0 if the field is absent."""
    vtable = table - unpack_from("<i", data, table)[0]
    entry = 4 + 2 * number
    offset = unpack_from("<H", data, vtable + entry)[0] if entry < unpack_from("<H", data, vtable)[0] else 0
    position: int = offset and table + offset + unpack_from("<I", data, table + offset)[0]
    return position


def _pairs(data: bytes, table: int, number: int) -> list[tuple[int, ...]]:
    """Return the items of a field that is a vector of two 64-bit integers each."""
    vector = _field(data, table, number)
    count = unpack_from("<I", data, vector)[0] if vector else 0
    return list(iter_unpack("<QQ", data[vector + 4 : vector + 4 + 16 * count]))
