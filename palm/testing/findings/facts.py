"""`Fact`: one piece of a run's final state, split into fields that can be masked and compared."""

from __future__ import annotations

import io
import json
import pickletools
import re
from collections.abc import Iterator
from decimal import Decimal
from typing import Any, NamedTuple

RESULT, TASK = "result", "task"
REFERENCE = "$result"
MARK = "generated_"
"""The start of a word that stands for a generated id."""

_PICKLE = re.compile(rb".{0,16}?(?=\x80[\x02-\x05])", re.DOTALL)
"""The bytes before a pickle, in which caches keep an expiry time."""
_BYTEA = re.compile(r"\\x(?:[0-9a-f]{2})*")
"""Bytes, as PostgreSQL's `to_json` writes them."""

Path = tuple[str | int, ...]
"""The keys and indexes that lead to a part of a JSON value."""


class Fact(NamedTuple):
    """One row, list item, mail, request or result.

    Attributes:
        kind: The kind of place, such as `table` or `redis`.
        place: The table, key, URL or call.
        fields: The names and JSON values of the content.
    """

    kind: str
    place: str
    fields: tuple[tuple[str, str], ...]
    expires: bool = False

    @classmethod
    def of(cls, kind: str, place: str, content: Any, *, expires: bool = False) -> Fact:
        fields = [
            (".".join(map(str, path)), json.dumps(leaf, ensure_ascii=False, default=str))
            for path, leaf in leaves(content)
        ]
        return cls(kind, place, tuple(sorted(fields)), expires)

    @property
    def target(self) -> str:
        """The place without the parts that depend on arguments, such as `redis:cart` for the key `cart:ann`."""
        name = re.match(r"(?:\w+ \w+://)?([A-Za-z_.-]*)", self.place)
        return f"{self.kind}:{name[1] if name else ''}".rstrip(":_.-")

    def __str__(self) -> str:
        content = ", ".join(f"{name}={value}" if name else value for name, value in self.fields)
        return f"{self.kind} {self.place}".strip() + f": {content or 'empty'}" + " (expires)" * self.expires


def leaves(value: Any, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield the scalars and references in a JSON value."""
    if isinstance(value, list) or (isinstance(value, dict) and REFERENCE not in value):
        for key, item in enumerate(value) if isinstance(value, list) else value.items():
            yield from leaves(item, (*path, key))
    else:
        yield path, value


def parse(data: bytes | str) -> Any:
    """Return the value of JSON, the parts of a pickle, and any other data as text."""
    if isinstance(data, bytes) and (parts := _parts_of_pickle(data)):
        return parts
    text = data if isinstance(data, str) else data.decode(errors="backslashreplace")
    try:
        return json.loads(text)
    except (ValueError, RecursionError):
        return text


def parse_postgres_row(text: str | bytes) -> dict[str, Any]:
    """Return a row from `to_json` with the values that SQLite would give: `bytea` as bytes, and no digit lost."""
    return {column: _with_bytes(value) for column, value in json.loads(text, parse_float=_exact_number).items()}


def _with_bytes(value: Any) -> Any:
    if isinstance(value, list):
        return list(map(_with_bytes, value))
    return bytes.fromhex(value[2:]) if isinstance(value, str) and _BYTEA.fullmatch(value) else value


def _exact_number(text: str) -> float | str:
    return float(text) if Decimal(repr(float(text))) == Decimal(text) else text


def _parts_of_pickle(data: bytes) -> list[Any]:
    """List the values in a pickle without loading it, so that a time among them can be masked alone."""
    if (header := _PICKLE.match(data)) is None:
        return []
    stream = io.BytesIO(data[header.end() :])
    try:
        operations = [
            operation for operation in pickletools.genops(stream) if operation[0].name not in ("FRAME", "MEMOIZE")
        ]
    except ValueError:
        return []
    values = [operation.name if value is None else value for operation, value, _ in operations]
    return [parse(part) if isinstance(part, bytes) else part for part in (header[0].hex(), *values, stream.read())]
