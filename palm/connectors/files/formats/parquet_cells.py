"""Converts Arrow columns to values that have the same JSON as those of `to_pylist`, which is slow for many types.

Import this module only after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime
from decimal import Decimal
from itertools import islice
from typing import Any
from uuid import UUID

import msgspec
import pyarrow.compute
from pyarrow import types

_DAY_US = 86_400 * 10**6
_PYTHON_DAYS = range(-719_162, 2_932_897)
"""The years 1 to 9999, in days since 1970."""
_PANDAS_ZONE_DAYS = range(1096, 24_472)
"""The years 1973 to 2036. For others, pandas may find or write a zone's offset differently from `datetime`."""


def cells_of(column: Any) -> Any:
    """Return a list with a value for each row. Raises the errors of `to_pylist`."""
    if column.null_count < len(column):
        with suppress(ValueError, OverflowError):
            return _convert(column)
    return column.to_pylist()


def _convert(column: Any) -> Any:
    arrow_type = column.type
    if types.is_timestamp(arrow_type):
        return _timestamps(column)
    if types.is_date32(arrow_type):
        _check_days(column.view("int32"), 1, _PYTHON_DAYS)
        return column.cast("string").to_pylist()
    if types.is_decimal(arrow_type):
        return msgspec.convert(column.cast("string").to_pylist(), list[Decimal | None])
    if str(arrow_type) == "extension<arrow.uuid>":
        return msgspec.convert(column.storage.to_pylist(), list[UUID | None])
    if types.is_dictionary(arrow_type):
        used = column.indices.dictionary_encode()  # the dictionary is that of a whole row group
        values = cells_of(column.dictionary.take(used.dictionary))
        return [None if index is None else values[index] for index in used.indices.to_pylist()]
    is_list = types.is_list(arrow_type) or types.is_large_list(arrow_type)
    if is_list and (types.is_temporal(arrow_type.value_type) or types.is_decimal(arrow_type.value_type)):
        items, lengths = iter(cells_of(column.flatten())), column.value_lengths().to_pylist()
        return [None if length is None else list(islice(items, length)) for length in lengths]
    return column.to_pylist()


def _timestamps(column: Any) -> Any:
    in_utc = column.cast(pyarrow.timestamp("us"))  # fails if it would drop nanoseconds
    _check_days(in_utc.view("int64"), _DAY_US, _PYTHON_DAYS)
    texts = pyarrow.compute.replace_substring(in_utc.cast("string"), ".000000", "")
    texts = pyarrow.compute.replace_substring(texts, " ", "T").to_pylist()
    if column.type.tz is None:
        return texts
    # pyarrow returns pandas' class for nanoseconds if that is installed, and its JSON is that of `isoformat`.
    sample = column.drop_null()[0].as_py()
    is_pandas = hasattr(sample, "nanosecond")
    if column.type.tz == "UTC":
        suffix = "+00:00" if is_pandas else "Z"
        return [text and text + suffix for text in texts]
    moments = [text and datetime.fromisoformat(text + "Z").astimezone(sample.tzinfo) for text in texts]
    if not is_pandas:
        return moments
    _check_days(in_utc.view("int64"), _DAY_US, _PANDAS_ZONE_DAYS)
    return [moment and moment.isoformat() for moment in moments]


def _check_days(ticks: Any, ticks_per_day: int, days: range) -> None:
    for extreme in pyarrow.compute.min_max(ticks).as_py().values():
        if extreme // ticks_per_day not in days:
            raise OverflowError
