"""`ResultBlock`, the form in which a worker returns the results of many rows, and the journal stores them."""

from __future__ import annotations

from functools import lru_cache
from itertools import islice
from typing import Any, Sequence

import msgspec
from msgspec import Struct

NO_OUTCOME = -1
"""The count of a row that has failed, or that belongs to another block."""

_decode_cells = msgspec.json.Decoder(list[msgspec.Raw]).decode
_encode_json = msgspec.json.Encoder().encode
_encode_lines = msgspec.json.Encoder().encode_lines


class ResultBlock(Struct, array_like=True, gc=False):
    """The results of `count` messages from `first` on. A change to these fields is a change to the journal's schema.

    Attributes:
        counts: The number of results of each message, or `NO_OUTCOME`. It is empty if each has exactly one.
        names: The fields of the results, if all are JSON objects with the same fields.
        data: With `names`, one JSON array with the fields of all results, each result on its own line
            (0.17.0 wrote one line). Otherwise the results, as MessagePack.
    """

    first: int
    count: int
    counts: list[int]
    names: list[str]
    data: bytes

    @property
    def succeeded(self) -> int:
        return self.count - self.counts.count(NO_OUTCOME)

    @property
    def has_results(self) -> bool:
        return bool(self.names) or max(self.counts, default=1) > 0

    def sequences(self) -> Sequence[int]:
        """Return the messages that have succeeded."""
        if NO_OUTCOME not in self.counts:
            return range(self.first, self.first + self.count)
        return [sequence for sequence, count in enumerate(self.counts, self.first) if count != NO_OUTCOME]

    def endings(self) -> list[Any]:
        """Return the result of each of the `sequences`, or a tuple unless it has exactly one."""
        payloads = self.payloads()
        if not self.counts:
            return payloads
        rest = iter(payloads)
        return [next(rest) if count == 1 else tuple(islice(rest, count)) for count in self.counts if count >= 0]

    def payloads(self) -> list[bytes]:
        if not self.names:
            return msgspec.msgpack.decode(self.data, type=list[bytes])
        return encode_rows(self.names, _decode_cells(self.data))


def encode_fields(cells: list[Any], width: int) -> bytes:
    """Return `ResultBlock.data` for results that each have `width` fields."""
    rows = zip(*[iter(cells)] * width, strict=True)
    return _encode_lines(rows).replace(b"]\n[", b",\n")[:-1]  # JSON has no other line feeds


def encode_rows(names: Sequence[str], cells: list[Any]) -> list[bytes]:
    """Return a JSON object for each row whose fields are in `cells`."""
    columns = [cells[index :: len(names)] for index in range(len(names))]
    return list(map(_encode_json, map(_row_class(*names), *columns)))


@lru_cache(maxsize=256)
def _row_class(*names: str) -> Any:
    return msgspec.defstruct("Row", names, gc=False)
