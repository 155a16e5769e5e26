"""Converts Arrow columns to Python values whose JSON is exact.

`to_pylist` is slow for many types, and some of its times would change on their way to JSON. Import this module only
after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from functools import lru_cache
from itertools import islice
from typing import Any
from uuid import UUID

import msgspec
import pyarrow.compute
from pyarrow import types

from palm.connectors.files.formats.arrow_values import simplified

_DATE_CHARS = len("0001-01-01")
_DAY_US = 86_400 * 10**6
_PYTHON_DAYS = range(-719_162, 2_932_897)
"""The years 1 to 9999, in days since 1970."""
_PANDAS_ZONE_DAYS = range(1096, 24_472)
"""The years 1973 to 2036. For others, pandas may find or write a zone's offset differently from `datetime`."""
_START_OF_1800_S = -5_364_662_400
_START_OF_1973_S = 94_694_400
"""Until the year before, some zones had an offset from UTC with seconds."""
_MONTH_S = 30 * 86_400
_TICKS_PER_SECOND = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}


def cells_of(column: Any) -> Any:
    """Return a list with a value for each row. Raises the errors of `to_pylist`."""
    if column.null_count < len(column):
        with suppress(ValueError, OverflowError):
            return _convert(column)
    return exact_cells(column)


def exact_rows(batch: Any) -> list[dict[str, Any]]:
    """Like the `to_pylist` of a record batch, with the values of `exact_cells`."""
    rows: list[dict[str, Any]] = batch.to_pylist()
    for name, column in zip(batch.schema.names, batch.columns, strict=True):
        if has_inexact_times(column):
            for row, cell in zip(rows, exact_cells(column), strict=True):
                row[name] = cell
    return rows


def written_rows(batch: Any) -> list[dict[str, Any]]:
    """Like `to_pylist`, but times of day and durations with nanoseconds are text, with or without pandas."""
    columns = {}
    for name, column in zip(batch.schema.names, batch.columns, strict=True):
        has_nanoseconds = "time64[ns]" in str(column.type) or "duration[ns]" in str(column.type)
        columns[name] = list(map(_exact_cell, column)) if has_nanoseconds else column.to_pylist()
    return [{name: cells[index] for name, cells in columns.items()} for index in range(len(batch))]


def exact_cells(column: Any) -> Any:
    """Like `to_pylist`, but a time that would lose its nanoseconds is text, and one whose offset JSON would round to
    minutes is in UTC.
    """
    if has_inexact_times(column):
        return list(map(_exact_cell, column))
    return column.to_pylist()


def has_inexact_times(array: Any) -> bool:
    """Whether `exact_cells` may differ from `to_pylist`."""
    if "time" not in str(array.type):
        return False
    array = simplified(array)
    if types.is_struct(array.type):
        return any(map(has_inexact_times, array.flatten()))
    if types.is_nested(array.type):
        return has_inexact_times(array.flatten())
    if array.null_count == len(array):
        return False
    if array.type == pyarrow.time64("ns"):
        return bool(array.cast("time64[us]", safe=False).cast(array.type) != array)
    if not types.is_timestamp(array.type) or array.type.tz in (None, "UTC"):
        return False
    earliest = pyarrow.compute.min(array.view("int64")).as_py()
    earliest_s = earliest // _TICKS_PER_SECOND[array.type.unit]
    return bool(earliest_s < _START_OF_1973_S and earliest_s < _start_of_round_offsets_s(array.type.tz))


@lru_cache(maxsize=1024)
def _start_of_round_offsets_s(zone_name: str) -> int:
    """Return a Unix time since which the zone's offsets have all been whole minutes."""
    zone = pyarrow.scalar(0, pyarrow.timestamp("s", zone_name)).as_py().tzinfo
    # In the time zone database, a zone's last offset with seconds has always lasted longer than a month.
    for time_s in range(_START_OF_1973_S, _START_OF_1800_S, -_MONTH_S):
        offset = datetime.fromtimestamp(time_s, zone).utcoffset()
        if offset and offset.seconds % 60:
            return time_s + _MONTH_S
    return _START_OF_1800_S + _MONTH_S


def _exact_cell(scalar: Any) -> Any:
    arrow_type = scalar.type
    if not scalar.is_valid:
        return None
    if types.is_dictionary(arrow_type):
        return _exact_cell(scalar.value)
    if types.is_struct(arrow_type):
        return {name: _exact_cell(member) for name, member in scalar.items()}
    if types.is_map(arrow_type):
        return [(_exact_cell(entry[0]), _exact_cell(entry[1])) for entry in scalar.values]
    if isinstance(scalar, pyarrow.ListScalar):
        return list(map(_exact_cell, scalar.values))
    if arrow_type == pyarrow.time64("ns") and scalar.value % 1000:
        return scalar.cast("string").as_py()
    if arrow_type == pyarrow.duration("ns") and scalar.value % 1000:
        return _duration_text(scalar.value)
    if types.is_timestamp(arrow_type) and arrow_type.tz:
        return _with_writable_offset(scalar.as_py())
    return scalar.as_py()


def _duration_text(ticks: int) -> str:
    """Write nanoseconds as pandas does, with a sign only for the days."""
    seconds, nanoseconds = divmod(ticks, 10**9)
    minutes, seconds = divmod(seconds, 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    return f"P{days}DT{hours}H{minutes}M{seconds}.{nanoseconds:09}".rstrip("0") + "S"


def _with_writable_offset(moment: Any) -> Any:
    """msgspec rounds the offset of a `datetime`, and keeps its clock time. pandas' class writes its own text."""
    if moment is None or hasattr(moment, "nanosecond"):  # first, because `utcoffset` raises for pandas' NaT
        return moment
    if moment.utcoffset().seconds % 60:
        return moment.astimezone(UTC)
    return moment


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
    return exact_cells(column)


def _timestamps(column: Any) -> Any:
    in_utc = column.cast(pyarrow.timestamp("us"))  # fails if it would drop nanoseconds
    _check_days(in_utc.view("int64"), _DAY_US, _PYTHON_DAYS)
    try:
        texts = in_utc.cast(pyarrow.timestamp("s")).cast("string")
    except ValueError:  # some have a fraction
        texts = pyarrow.compute.replace_substring(in_utc.cast("string"), ".000000", "")
    texts = pyarrow.compute.binary_replace_slice(texts, _DATE_CHARS, _DATE_CHARS + 1, "T").to_pylist()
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
        return list(map(_with_writable_offset, moments)) if has_inexact_times(column) else moments
    _check_days(in_utc.view("int64"), _DAY_US, _PANDAS_ZONE_DAYS)
    return [moment and moment.isoformat() for moment in moments]


def _check_days(ticks: Any, ticks_per_day: int, days: range) -> None:
    for extreme in pyarrow.compute.min_max(ticks).as_py().values():
        if extreme // ticks_per_day not in days:
            raise OverflowError
