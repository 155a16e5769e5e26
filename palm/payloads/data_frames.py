"""Converts between pandas data frames and Arrow tables without changing any value.

Arrow can change a frame silently, so a frame is converted back and compared. That costs several times as much as the
conversion, and is therefore left out for the parts that are plain, which means that Arrow always keeps them.

Import this module only when pandas is needed.
"""

from __future__ import annotations

from datetime import UTC, date, timezone
from types import NoneType
from typing import Any, Sequence

import numpy
import pandas
import pyarrow

_EXACT_INTEGERS = 2**53
"""The number up to which float64 holds every integer."""

_PLAIN_CELLS = ({str}, {bytes}, {bool}, {date})


def to_table(frame: Any) -> Any:
    """Raises TypeError or ValueError if converting the table back would not give an equal data frame."""
    try:
        table = pyarrow.Table.from_pandas(frame, nthreads=1)
        _check_round_trip(frame, table)
    except (pyarrow.ArrowException, OverflowError) as error:
        _refuse_odd_categories(frame, TypeError)
        # Arrow's first argument quotes the value, and its second names the column.
        reason = error.args[1] if len(error.args) > 1 else type(error).__name__
        raise TypeError(
            f"Arrow cannot represent this DataFrame: {reason}; convert it, or use the hint pyarrow.Table"
        ) from None
    return table


def to_frame(table: Any, selected: Sequence[int] | None = None) -> Any:
    """Convert a table as pyarrow does, except that columns of objects are restored, and no integer is rounded.

    `selected` has the positions of the only columns to convert.
    """
    notes = table.schema.pandas_metadata or {}
    # The notes are matched by position, so that they still apply to a column that an Arrow stage has renamed.
    dtypes = [column["numpy_type"] for column in notes.get("columns", [])]
    if selected is not None:
        table, dtypes = table.select(selected), [dtypes[position] for position in selected]
    frame = table.to_pandas(use_threads=False)
    levels = {table.schema.get_field_index(name) for name in notes.get("index_columns", []) if isinstance(name, str)}
    levels.discard(-1)  # the table no longer has that level of the index
    noted_count = min([len(dtypes), *levels])  # a column after the index was added or moved there
    columns = [column for position, column in enumerate(table.columns) if position not in levels]
    for position, column in enumerate(columns):
        # By default, lists become arrays, and integers mixed with None become floats.
        if position < noted_count and dtypes[position] == "object":
            frame.isetitem(position, _as_objects(column, frame.index))
        elif _would_be_rounded(column) and isinstance(frame.dtypes.iloc[position], numpy.dtype):
            frame.isetitem(position, _with_exact_integers(column, frame.index))
    return frame


# -- from pandas ------------------------------------------------------------------------------------------------------


def _check_round_trip(frame: Any, table: Any) -> None:
    has_plain_names = _has_plain_names(frame.columns)
    positions = _doubtful_columns(frame) if has_plain_names else list(range(len(frame.columns)))
    if has_plain_names and not positions and _is_plain_index(frame.index):
        return
    index_positions = range(len(frame.columns), table.num_columns)
    try:
        restored = to_frame(table, [*positions, *index_positions])
    except TypeError:
        _refuse_odd_categories(frame, TypeError)
        raise
    if not has_plain_names and not restored.columns.equals(frame.columns) and len(frame.columns):
        raise ValueError("Arrow would change the column names: make them all strings")
    if not restored.index.equals(frame.index):
        raise ValueError("Arrow would change the index: use reset_index()")
    for position, (_, after) in zip(positions, restored.items(), strict=True):
        before = frame.iloc[:, position]
        if _has_plain_cells(before) or after.equals(before) or _has_same_items(before, after):
            continue
        _refuse_odd_categories(frame, ValueError)
        raise ValueError(
            f"Arrow would change column {frame.columns.tolist()[position]!r}: give all of its values one type, or use "
            "the hint pyarrow.Table"
        )


def _refuse_odd_categories(frame: Any, error_class: type[Exception]) -> None:
    """Name the cause if a conversion has failed because of categories, such as the intervals of `pandas.cut`."""
    levels = [(level.name, level.dtype) for level in getattr(frame.index, "levels", [frame.index])]
    for name, dtype in [*frame.dtypes.items(), *levels]:
        if isinstance(getattr(dtype, "categories", None), pandas.IntervalIndex | pandas.PeriodIndex):
            raise error_class(
                f"Arrow would change column {name!r}, whose categories are {dtype.categories.dtype}"
                ": make them text with .cat.rename_categories(str), or pass labels= to pandas.cut"
            ) from None


def _has_plain_names(names: Any) -> bool:
    if type(names) is not pandas.Index or isinstance(names.dtype, pandas.ArrowDtype):
        return False
    texts = names.tolist()
    return set(map(type, texts)) == {str} and "__index_level_0__" not in texts  # Arrow gives the index that name


def _is_plain_index(index: Any) -> bool:
    return index.name is None and bool(index.dtype == numpy.dtype("int64"))


def _doubtful_columns(frame: Any) -> list[int]:
    """Return the positions of the columns that are not plain."""
    dtypes = frame.dtypes.tolist()
    others = [position for position, dtype in enumerate(dtypes) if not _is_plain_dtype(dtype)]
    return [position for position in others if not _has_plain_cells(frame.iloc[:, position])]


def _is_plain_dtype(dtype: Any) -> bool:
    if isinstance(dtype, numpy.dtype):
        return dtype.kind in "biufmM"
    if isinstance(dtype, pandas.StringDtype):  # Arrow notes the name, and not the storage
        return bool(dtype == pandas.api.types.pandas_dtype(dtype.name))
    if isinstance(dtype, pandas.DatetimeTZDtype):  # another zone may come back from another library
        return dtype.tz is UTC or type(dtype.tz) is not timezone and str(dtype.tz) == "UTC"
    return dtype.construct_array_type() in (pandas.arrays.IntegerArray, pandas.arrays.BooleanArray)


def _has_plain_cells(column: Any) -> bool:
    """Whether a column holds objects of one class that Arrow keeps, or vectors of one type, and perhaps None."""
    if column.dtype != object:
        return False
    cells = column.tolist()
    classes = set(map(type, cells)) - {NoneType}
    if classes != {numpy.ndarray}:
        return classes in _PLAIN_CELLS
    layouts = {(cell.dtype, cell.ndim) for cell in cells if cell is not None}
    dtype, dimensions = layouts.pop()
    return not layouts and dtype.kind in "biuf" and dimensions == 1


def _has_same_items(before: Any, after: Any) -> bool:
    """Whether two columns differ only in that one has arrays where the other has lists."""
    return bool(before.dtype == after.dtype == object and list(map(_with_lists, before)) == list(after))


def _with_lists(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _with_lists(item) for name, item in value.items()}
    if type(value) is numpy.ndarray and value.dtype.kind == "M":
        return list(pandas.DatetimeIndex(value))
    return list(map(_with_lists, value)) if type(value) in (list, numpy.ndarray) else value


# -- to pandas --------------------------------------------------------------------------------------------------------


def _would_be_rounded(column: Any) -> bool:
    """Whether a column has nulls among integers, which pyarrow then converts to float64, and that rounds one."""
    if pyarrow.types.is_nested(column.type):
        return "int64" in str(column.type) and any(map(_would_be_rounded, _members_of(column)))
    if not column.null_count or not pyarrow.types.is_integer(column.type) or column.type.bit_width < 64:
        return False
    integers = column.drop_null().to_numpy()
    large = integers[abs(integers) > _EXACT_INTEGERS]
    return any(float(integer) != integer for integer in large.tolist())


def _members_of(column: Any) -> list[Any]:
    """Return the fields of a column of structs, or the items of its lists or maps."""
    if pyarrow.types.is_struct(column.type):
        return list(column.flatten())
    if pyarrow.types.is_map(column.type):
        column = column.cast(pyarrow.list_(pyarrow.struct([column.type.key_field, column.type.item_field])))
    if not hasattr(column.type, "value_type"):  # a union
        return []
    return [pyarrow.chunked_array([piece.flatten() for piece in column.chunks], column.type.value_type)]


def _with_exact_integers(column: Any, index: Any) -> Any:
    if pyarrow.types.is_nested(column.type):
        return _as_objects(column, index)
    return pandas.arrays.IntegerArray(column.fill_null(0).to_numpy(), column.is_null().to_numpy(), copy=True)


def _as_objects(column: Any, index: Any) -> Any:
    return pandas.Series(column.to_pylist(), index, dtype=object)
