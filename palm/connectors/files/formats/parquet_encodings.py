"""Chooses which columns of a Parquet file get a dictionary and statistics.

By default, pyarrow hashes every number for a dictionary, and gives up only after a megabyte of different ones. For
embeddings, that takes longer than the rest of the writing.

Import this module only after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

from typing import Any, Iterator

import pyarrow.compute
from pyarrow import types

_FEW_VALUES = 16
_SAMPLE_VALUES = 4096
_MAX_DISTINCT_SHARE = 0.98
"""A sample has more distinct values if the column has over 100,000, which is about the most that a dictionary holds."""
_MIN_RUN_VALUES = 8
"""Parquet shortens a run of equal dictionary indexes only if it has this length."""
_PAGE_BYTES = 1 << 18
"""A page of this size stays in the processor's cache while it is compressed."""


def encoding_options(first_rows: Any) -> dict[str, Any]:
    """Return the arguments of `ParquetWriter` for a file that begins with this table, which may be None."""
    if first_rows is None or len(first_rows) == 0:
        return {}
    columns = zip(first_rows.column_names, first_rows.columns, strict=True)
    leaves = [leaf for name, column in columns for leaf in _leaves(name, column, False)]
    return {
        "data_page_size": _PAGE_BYTES,
        "use_dictionary": [path for path, values, _ in leaves if _may_repeat(values)],
        # No reader skips row groups by the items of a list.
        "write_statistics": [path for path, _, is_item in leaves if not is_item],
    }


def _leaves(path: str, values: Any, is_item: bool) -> Iterator[tuple[str, Any, bool]]:
    """Yield the path of each of Parquet's columns, a sample of its values, and whether they are in a list."""
    if isinstance(values.type, pyarrow.BaseExtensionType):
        storage = pyarrow.chunked_array([piece.storage for piece in values.chunks], values.type.storage_type)
        yield from _leaves(path, storage, is_item)
    elif types.is_struct(values.type):
        for field, member in zip(values.type, values.flatten(), strict=True):
            yield from _leaves(f"{path}.{field.name}", member, is_item)
    elif types.is_map(values.type):
        for field, name in ((values.type.key_field, "key"), (values.type.item_field, "value")):
            yield from _leaves(f"{path}.key_value.{name}", pyarrow.chunked_array([], field.type), True)
    elif types.is_nested(values.type):
        items = pyarrow.compute.list_flatten(values.slice(0, _SAMPLE_VALUES))
        yield from _leaves(f"{path}.list.element", items, True)
    else:
        yield path, values, is_item


def _may_repeat(values: Any) -> bool:
    """Whether a dictionary may make the file smaller. It does unless nearly all values differ, or they ascend in short
    runs, as the ids of a generator's results do.
    """
    if types.is_float32(values.type) or types.is_float64(values.type) or types.is_decimal128(values.type):
        sample = values.slice(0, _SAMPLE_VALUES)
        return len(sample.unique()) <= _MAX_DISTINCT_SHARE * len(sample)
    if (types.is_integer(values.type) or types.is_timestamp(values.type)) and len(values) > 1:
        # The first few values settle most columns.
        may_be_ids = values.null_count == 0 and _is_ascending(values[:_FEW_VALUES])
        return not (may_be_ids and _is_ascending(values) and not _has_long_runs(values))
    return True


def _is_ascending(values: Any) -> bool:
    return bool(pyarrow.compute.all(pyarrow.compute.less_equal(values[:-1], values[1:])).as_py())


def _has_long_runs(values: Any) -> bool:
    # Passing a Python value to pyarrow, as to `fill_null`, would import pandas.
    repeats = pyarrow.compute.sum(pyarrow.compute.equal(values[:-1], values[1:])).as_py()
    return (len(values) - int(repeats)) * _MIN_RUN_VALUES <= len(values)
