"""Converts blocks of flat results to Arrow tables, without an object or a payload for each result.

Such a block has one result on each line (see `ResultBlock.data`), so pyarrow's CSV parser can read it unless it has
escapes or lists. The tables are those that `fit_results` would give. Import this module only after `import_pyarrow`
has succeeded.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import groupby
from types import GenericAlias
from typing import Any, Sequence

import msgspec
import pyarrow.compute
import pyarrow.csv

from palm.connectors.files.formats.arrow_arrays import uuid_array
from palm.connectors.files.formats.arrow_columns import KIND_OF_CLASS, TYPE_OF_KIND, ZONE_UNKNOWN
from palm.connectors.files.formats.table_schema import Schema, written_schema
from palm.connectors.files.sink.fitting import Fitted
from palm.connectors.files.sink.flat_results import fit_flat_results, has_flat_columns
from palm.payloads.column_types import ColumnType, kind_of
from palm.payloads.flat_types import flat_fields

_CLASS_OF_KIND = {kind: cls for cls, kind in KIND_OF_CLASS.items()}
_PARSED_TYPES = {
    *(pyarrow.bool_(), pyarrow.int64(), pyarrow.float64(), pyarrow.string(), pyarrow.date32()),
    *(pyarrow.time64("us"), pyarrow.timestamp("us"), pyarrow.timestamp("us", "UTC")),
}
"""The types to which the parser converts a flat value exactly, or raises."""


def with_blocks(
    fitted: Fitted | None,
    result_count: int,
    blocks: Sequence[tuple[int, bytes]],
    stored: Schema | None,
    types: ColumnType,
) -> Fitted | None:
    """Insert each block before the fitted result that has its index. Returns None if one may change the schema.
    Otherwise a survey of all results would have chosen the same schema.

    The blocks must come from a function whose return hint has the `types`, because the parser ignores quote marks.
    """
    schema = stored if fitted is None else fitted.schema
    if schema is None or not isinstance(types, dict) or not has_flat_columns(schema, types):
        return None
    written = written_schema(schema)
    rows = pyarrow.concat_tables(fitted.tables) if fitted else pyarrow.Table.from_batches([], written)
    if len(rows) != result_count:
        return None
    tables, start = [], 0
    for (index, has_escapes), group in groupby(blocks, lambda block: (block[0], b"\\" in block[1])):
        arrays = [data for _, data in group]
        parsed = None if has_escapes else _parse(arrays, schema)
        # The objects of many blocks at once would take much memory, and keep the garbage collector busy.
        converted = [_decode(data, schema, types) for data in arrays] if parsed is None else [parsed]
        if any(table is None for table in converted):
            return None
        tables += [rows.slice(start, index - start), *converted]
        start = index
    tables = [table for table in (*tables, rows.slice(start)) if len(table)]
    has_one_schema = all(table.schema.equals(written, check_metadata=True) for table in tables)
    return Fitted(schema, tables, []) if has_one_schema else None


def _parse(blocks: list[bytes], schema: Schema) -> Any:
    """Parse blocks without escapes as one CSV text. Returns None if a column or a value needs `_decode`."""
    as_read = {str(index): _as_read(arrow_type) for index, arrow_type in enumerate(schema.types)}
    if not all(as_read.values()):
        return None
    lines = b",\n".join([*(memoryview(data)[1:-1] for data in blocks), b""])  # each ends with an empty cell
    with suppress(ValueError):  # which includes pyarrow's error for an invalid value
        table = pyarrow.csv.read_csv(
            pyarrow.py_buffer(lines),
            pyarrow.csv.ReadOptions(use_threads=False, column_names=[*as_read, "end"]),
            convert_options=pyarrow.csv.ConvertOptions(
                column_types=as_read,
                include_columns=list(as_read),
                null_values=["null"],
                strings_can_be_null=True,
                quoted_strings_can_be_null=False,
                check_utf8=False,
            ),
        )
        written = written_schema(schema)
        return pyarrow.Table.from_arrays(list(map(_cast, table.columns, written.types)), schema=written)
    return None


def _as_read(arrow_type: Any) -> Any:
    """Return the type as which a column is parsed, or None if it cannot be."""
    if arrow_type in _PARSED_TYPES:
        return arrow_type
    if arrow_type == ZONE_UNKNOWN:  # its first value changes the schema
        return pyarrow.null()
    return pyarrow.string() if pyarrow.types.is_decimal(arrow_type) or arrow_type == TYPE_OF_KIND["uuid"] else None


def _cast(column: Any, arrow_type: Any) -> Any:
    """Convert a parsed column to the type that is written. Raises ValueError if that could change a value."""
    if column.type == arrow_type:
        return column
    if column.null_count == len(column):
        return pyarrow.nulls(len(column), arrow_type)
    texts = column.combine_chunks()
    if not pyarrow.types.is_decimal(arrow_type):
        return uuid_array(texts, arrow_type)
    if not _have_digits_for(texts, arrow_type.precision - arrow_type.scale, arrow_type.scale):
        raise ValueError("a decimal may not fit")
    return texts.cast(arrow_type)


def _have_digits_for(decimals: Any, whole_digits: int, places: int) -> bool:
    """Whether the texts have no exponent and no more digits than these. pyarrow would read others modulo 2**128."""
    if decimals.buffers()[2].to_pybytes().translate(None, b"0123456789.-"):
        return False
    if pyarrow.compute.max(pyarrow.compute.binary_length(decimals)).as_py() <= min(whole_digits, places):
        return True  # without the slower pattern
    matches = pyarrow.compute.match_substring_regex(decimals, rf"^-?\d{{0,{whole_digits}}}(\.\d{{0,{places}}})?$")
    return bool(pyarrow.compute.all(matches).as_py())


def _decode(block: bytes, schema: Schema, types: dict[str, ColumnType]) -> Any:
    """Convert the results as a direct job does. Returns None if they could change the schema, or be rejected."""
    fields = flat_fields({name: _hint_for(column_type) for name, column_type in types.items()})
    row_type = GenericAlias(tuple, tuple(field.hint for field in fields.values()))
    rows = msgspec.json.Decoder(row_type).decode_lines(block.replace(b",\n", b"]\n["))
    columns = dict(zip(fields, map(list, zip(*rows, strict=True)), strict=True))
    fitted = fit_flat_results(fields, columns, schema, types, None)
    return fitted and fitted.tables[0]


def _hint_for(column_type: ColumnType) -> Any:
    if isinstance(column_type, list):
        return GenericAlias(list, _hint_for(column_type[0])) | None
    return _CLASS_OF_KIND[kind_of(column_type)] | None
