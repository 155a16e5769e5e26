"""Measures and hashes the values of Arrow tables, whatever their layout in memory.

`nbytes` will not do, because it counts a slice's whole dictionary, and depends on how the rows were batched. A chunk
must end at the same row in every process. Import this module only after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

import zlib
from typing import Any

import pyarrow.compute
from pyarrow import types

_OFFSET_BYTES = 4
_BINARY = pyarrow.large_binary()


def size_of(array: Any) -> int:
    """Return about how many bytes an array's values take. The size of two arrays is that of their concatenation."""
    if types.is_dictionary(array.type) and not has_fixed_size(array.type):
        lengths = pyarrow.compute.binary_length(simplified(array.dictionary)).take(array.indices)
        return _OFFSET_BYTES * len(array) + _total(lengths)
    if has_fixed_size(array.type):
        return len(array) * _width_of(array.type)
    array = simplified(array)
    if types.is_struct(array.type):
        return sum(map(size_of, array.flatten()))
    if types.is_nested(array.type):
        return _OFFSET_BYTES * len(array) + size_of(array.flatten())
    if has_fixed_size(array.type):  # the storage of an extension type
        return size_of(array)
    return _OFFSET_BYTES * len(array) + _total(pyarrow.compute.binary_length(array))


def has_fixed_size(arrow_type: Any) -> bool:
    if types.is_dictionary(arrow_type):
        return has_fixed_size(arrow_type.value_type)
    is_fixed_binary = types.is_fixed_size_binary(arrow_type) or types.is_decimal(arrow_type)
    return bool(types.is_primitive(arrow_type) or types.is_null(arrow_type) or is_fixed_binary)


def checksum_of(table: Any, checksum: int) -> int:
    """Continue a CRC-32 with the rows of a table. It does not depend on how the rows are divided into tables."""
    for batch in table.to_batches() if table.num_columns else ():
        rows = _joined([*map(_as_bytes, batch.columns), pyarrow.scalar(b"", _BINARY)])
        size_bytes = _total(pyarrow.compute.binary_length(rows))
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


def _total(numbers: Any) -> int:
    return pyarrow.compute.sum(numbers).as_py() or 0


def _as_bytes(array: Any) -> Any:
    """Return an array with the bytes of each value."""
    array = simplified(array)
    if types.is_struct(array.type):
        return _joined(list(map(_as_bytes, array.flatten())))
    if types.is_nested(array.type):
        lengths = pyarrow.compute.list_value_length(array).fill_null(0).cast("int64")
        offsets = pyarrow.concat_arrays([pyarrow.array([0]), pyarrow.compute.cumulative_sum(lengths)])
        items = _as_bytes(array.flatten()).fill_null(b"\xff")
        lists = pyarrow.LargeListArray.from_arrays(offsets, items, mask=array.is_null())
        return pyarrow.compute.binary_join(lists, pyarrow.scalar(b",", _BINARY))
    if types.is_null(array.type) or types.is_boolean(array.type):
        array = array.cast("uint8")
    if has_fixed_size(array.type):
        array = array.view(pyarrow.binary(_width_of(array.type)))
    return array.cast(_BINARY)


def _joined(columns: list[Any]) -> Any:
    separator = pyarrow.scalar(b"\x1f", _BINARY)
    return pyarrow.compute.binary_join_element_wise(*columns, separator, null_handling="replace", null_replacement="\0")
