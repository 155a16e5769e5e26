"""Finds the decimals and times in a result that has no field types, such as a `dict`.

JSON holds them as strings, so only the process that encodes the result can tell `Decimal("9.50")` from `"9.50"`. The
encoders already decode each value to check it, and call an `OnConverted` if the copy differs. A result of plain strings
and numbers therefore costs nothing. See `palm.runtime.user_code.results.lost_types` for the rest of the way.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import fields, is_dataclass
from decimal import Decimal
from itertools import filterfalse
from typing import Any, Literal

import msgspec

from palm.payloads.values import time_class

OnConverted = Callable[[Any], None]
"""Receives a value that has been encoded, if a reader without its type may get other types. It must not raise."""

ColumnPath = tuple[str, ...]
"""The name of a column, followed by those of the nested fields. The items of a list have the path of the list."""

LostType = Literal["Decimal", "datetime", "date", "time", "timedelta"]

MAX_LOST_COLUMNS = 500
"""The most columns that are reported for a job. The keys of a dict may be data, of which there is no end."""

_MAX_DEPTH = 5
_MAX_NAME_LENGTH = 200
_PLAIN = frozenset((bool, int, float, str, type(None)))
_COLLECTIONS = (list, tuple, set, frozenset)


def lost_type_of(cls: Any) -> LostType | None:
    """Return the name under which a class is reported, or None if its text is as good as the value."""
    if isinstance(cls, type) and issubclass(cls, Decimal):
        return "Decimal"
    standard = time_class(cls) if isinstance(cls, type) else None
    return standard and standard.__name__


def lost_types_in(value: Any, path: ColumnPath = ()) -> Iterator[tuple[ColumnPath, LostType]]:
    """Yield the path and type of each decimal and time in a row."""
    if isinstance(value, _COLLECTIONS):
        for item in filterfalse(_is_plain, value):
            yield from lost_types_in(item, path)
    elif lost_type := lost_type_of(type(value)):
        yield path, lost_type
    elif len(path) < _MAX_DEPTH:
        for name, item in fields_of(value).items():
            if not _is_plain(item) and isinstance(name, str) and len(name) <= _MAX_NAME_LENGTH:
                yield from lost_types_in(item, (*path, str.__str__(name)))  # `str` of an enum is not its value


def _is_plain(value: Any) -> bool:
    # Visiting each number of an embedding would take several times as long as encoding it.
    kind = type(value)
    return kind in _PLAIN or kind in _COLLECTIONS and _PLAIN.issuperset(map(type, value))


def fields_of(value: Any) -> dict[Any, Any]:
    """Return the fields of a dict, dataclass or Struct by their names in JSON, and none for any other value."""
    if isinstance(value, dict):
        return value
    if is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in fields(value)}
    if isinstance(value, msgspec.Struct):
        return dict(zip(value.__struct_encode_fields__, msgspec.structs.astuple(value), strict=True))
    return {}
