"""Measures and hashes the values of Arrow tables, whatever their layout in memory.

`nbytes` will not do, because it counts a slice's whole dictionary, and depends on how the rows were batched. A chunk
must end at the same row in every process. Import this module only after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

import math
import zlib
from functools import reduce
from typing import Any, Iterable

import pyarrow.compute
from pyarrow import types

_UNSIGNED = {8: pyarrow.uint8(), 16: pyarrow.uint16(), 32: pyarrow.uint32(), 64: pyarrow.uint64()}
_LARGE_ODD_NUMBER = 0x9E3779B97F4A7C15
_BINARY = pyarrow.large_binary()


class BatchSizes:
    """Measures record batches with the schema of `first`. Their columns of a fixed size are examined only once."""

    def __init__(self, first: Any, *, as_json: bool) -> None:
        self._as_json = as_json
        self._varying: dict[int, str] = {}
        fixed = []
        for index, field in enumerate(first.schema):
            if _has_fixed_size(field.type):
                fixed.append((field.name, first[index]))
            else:
                self._varying[index] = field.name
        self._fixed_bytes: int = row_sizes(fixed, as_json=as_json)
        self._has_bound = not as_json and all(_is_stored_in_full(first[index].type) for index in self._varying)

    def row_sizes(self, batch: Any) -> Any:
        columns = [(name, batch[index]) for index, name in self._varying.items()]
        return row_sizes(columns, as_json=self._as_json, constant=self._fixed_bytes)

    def upper_bound(self, batch: Any) -> float:
        """Return at least the sum of `row_sizes`, without looking at each row. It is infinite for some types."""
        if not self._has_bound:
            return math.inf
        varying_bytes: int = sum(batch[index].nbytes for index in self._varying)
        return self._fixed_bytes * len(batch) + varying_bytes


def _is_stored_in_full(arrow_type: Any) -> bool:
    """Whether Arrow's format gives every value its own bytes. A boolean is one bit, and dictionaries share values."""
    if types.is_struct(arrow_type):
        return all(_is_stored_in_full(field.type) for field in arrow_type)
    if types.is_list(arrow_type) or types.is_large_list(arrow_type) or types.is_fixed_size_list(arrow_type):
        return _is_stored_in_full(arrow_type.value_type)
    return _is_number(arrow_type) or arrow_type in (pyarrow.string(), pyarrow.large_string(), pyarrow.binary(), _BINARY)


def row_sizes(columns: Iterable[tuple[str, Any]], *, as_json: bool = False, constant: int = 0) -> Any:
    """Return about how many bytes each row of these named columns takes, in memory or as JSON: an array, or one number
    if all rows have the same size. `constant` is added to each.
    """
    varying = []
    for name, column in columns:
        sizes = _value_sizes(column, as_json)
        if as_json:
            constant += len(name.encode()) + len('"":,')
        if isinstance(sizes, int):
            constant += sizes
        else:
            varying.append(sizes)
    return reduce(pyarrow.compute.add, varying, _number(constant)) if varying else constant


def _value_sizes(array: Any, as_json: bool) -> Any:
    if _has_fixed_size(array.type):
        return _json_width_of(array.type) if as_json else _width_of(array.type)
    if types.is_dictionary(array.type):  # decoding it could take any amount of memory
        return _lengths(pyarrow.compute.binary_length(simplified(array.dictionary)).take(array.indices))
    array = simplified(array)
    if types.is_struct(array.type):
        return row_sizes(zip([field.name for field in array.type], array.flatten(), strict=True), as_json=as_json)
    if _has_fixed_size(array.type):  # the storage of an extension type
        return _value_sizes(array, as_json)
    if not types.is_nested(array.type):
        return _lengths(pyarrow.compute.binary_length(array))
    items, lengths = _value_sizes(array.flatten(), as_json), _lengths(pyarrow.compute.list_value_length(array))
    if isinstance(items, int):
        return pyarrow.compute.multiply(lengths, _number(items))
    totals = _offsets_for(items).take(_offsets_for(lengths))
    return pyarrow.compute.subtract(totals[1:], totals[:-1])


def _json_width_of(arrow_type: Any) -> int:
    """Return the usual length of a value's text."""
    if types.is_floating(arrow_type) or types.is_temporal(arrow_type):
        return 18
    return max(3, _width_of(arrow_type))


def _has_fixed_size(arrow_type: Any) -> bool:
    if types.is_dictionary(arrow_type):
        return _has_fixed_size(arrow_type.value_type)
    is_fixed_binary = types.is_fixed_size_binary(arrow_type) or types.is_decimal(arrow_type)
    return bool(types.is_primitive(arrow_type) or types.is_null(arrow_type) or is_fixed_binary)


def checksum_of(table: Any, checksum: int) -> int:
    """Continue a CRC-32 with the rows of a table. It does not depend on how the rows are divided into tables."""
    for batch in table.to_batches() if table.num_columns else ():
        # Arithmetic is several times as fast as joining bytes, so the numbers of a row are first mixed into one.
        numbers = [column for column in batch.columns if _is_number(column.type)]
        columns = [column for column in batch.columns if not _is_number(column.type)]
        if numbers:
            columns.append(reduce(_mixed, numbers, pyarrow.scalar(0, pyarrow.uint64())))
        rows = _joined([*map(_as_bytes, columns), pyarrow.scalar(b"", _BINARY)])
        size_bytes = pyarrow.compute.sum(pyarrow.compute.binary_length(rows)).as_py() or 0
        checksum = zlib.crc32(rows.buffers()[2][:size_bytes], checksum)
    return checksum


def simplified(array: Any) -> Any:
    """Return the same values in a type that pyarrow's functions support, such as a list of pairs for a map."""
    arrow_type = array.type
    if isinstance(arrow_type, pyarrow.BaseExtensionType):
        return simplified(array.storage)
    if types.is_dictionary(arrow_type):
        return simplified(array.dictionary).take(array.indices)
    if types.is_map(arrow_type):
        return array.cast(pyarrow.list_(pyarrow.struct([arrow_type.key_field, arrow_type.item_field])))
    if types.is_string_view(arrow_type):
        return array.cast(pyarrow.large_string())
    if types.is_binary_view(arrow_type):
        return array.cast(_BINARY)
    return array


def _width_of(arrow_type: Any) -> int:
    if types.is_dictionary(arrow_type):
        return _width_of(arrow_type.value_type)
    return 1 if types.is_null(arrow_type) else max(1, int(arrow_type.bit_width) // 8)


def _number(value: int) -> Any:
    return pyarrow.scalar(value, pyarrow.int64())


def _lengths(lengths: Any) -> Any:
    lengths = lengths.cast(pyarrow.int64())
    return lengths.fill_null(0) if lengths.null_count else lengths


def _offsets_for(lengths: Any) -> Any:
    return pyarrow.concat_arrays([pyarrow.repeat(_number(0), 1), pyarrow.compute.cumulative_sum(lengths)])


def _is_number(arrow_type: Any) -> bool:
    return bool(types.is_primitive(arrow_type) and not types.is_null(arrow_type) and arrow_type.bit_width in _UNSIGNED)


def _mixed(earlier: Any, column: Any) -> Any:
    """Combine a column with a hash of the earlier ones. The factor is odd, so no change of one value is lost."""
    bits = column.view(_UNSIGNED[column.type.bit_width]).cast(pyarrow.uint64())
    factor = pyarrow.scalar(_LARGE_ODD_NUMBER, pyarrow.uint64())
    if bits.null_count:
        bits = bits.fill_null(factor)
    return pyarrow.compute.add(pyarrow.compute.multiply(earlier, factor), bits)


def _as_bytes(array: Any) -> Any:
    """Return an array with the bytes of each value."""
    array = simplified(array)
    if types.is_struct(array.type):
        return _joined(list(map(_as_bytes, array.flatten())))
    if types.is_nested(array.type):
        offsets = _offsets_for(_lengths(pyarrow.compute.list_value_length(array)))
        items = _as_bytes(array.flatten()).fill_null(b"\xff")
        lists = pyarrow.LargeListArray.from_arrays(offsets, items, mask=array.is_null())
        return pyarrow.compute.binary_join(lists, pyarrow.scalar(b",", _BINARY))
    if types.is_null(array.type) or types.is_boolean(array.type):
        array = array.cast("uint8")
    if _has_fixed_size(array.type):
        array = array.view(pyarrow.binary(_width_of(array.type)))
    return array.cast(_BINARY)


def _joined(columns: list[Any]) -> Any:
    separator = pyarrow.scalar(b"\x1f", _BINARY)
    return pyarrow.compute.binary_join_element_wise(*columns, separator, null_handling="replace", null_replacement="\0")
