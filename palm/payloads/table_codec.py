"""Encodes pandas data frames and Arrow tables as payloads, using Arrow's IPC stream format.

pyarrow and pandas are imported only when a type hint or a value needs them.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import Any

from palm.payloads.arrow_size import check_expanded_size
from palm.payloads.values import BadPayload, ValueCodec

STREAM_PREFIX = b"\xff\xff\xff\xff"
"""The first bytes of an Arrow IPC stream."""

POLARS_ADVICE = (
    "for Polars, take and return a pyarrow.Table, and convert with polars.from_arrow(table) and frame.to_arrow() "
    "(see docs/tables.md)"
)
_ROW_ADVICE = (
    "the payload is not an Arrow IPC stream, but JSON: a Query sends single rows, and only Files makes tables of them, "
    "so take a batch of rows and build the table in the function (see docs/tables.md)"
)
_PARQUET_ADVICE = (
    "the payload is a Parquet file, and not an Arrow IPC stream: for a table parameter, start a new job over "
    "Files(path) without format='whole' (any old output stays)"
)


class UnencodedTable(bytes):
    """An Arrow table that stands in for its payload within one process, as a chunk of a direct job does.

    Queues take it for bytes, and its length is that of the table. It has no content, so only the decoder of a table
    may receive it. `encode_table` gives the real payload.
    """

    table: Any
    _size_bytes: int

    @classmethod
    def of(cls, table: Any) -> UnencodedTable:
        payload = cls()
        payload.table, payload._size_bytes = table, table.nbytes
        return payload

    def __len__(self) -> int:
        return self._size_bytes

    def __repr__(self) -> str:
        return f"<table of {self.table.num_rows} rows>"


def is_table(kind: Any) -> bool:
    """Whether the type is `pandas.DataFrame`, a subclass of it, or `pyarrow.Table`."""
    return _is_subclass(kind, "pandas", "DataFrame") or _is_subclass(kind, "pyarrow", "Table")


def is_polars(kind: Any) -> bool:
    return any(_is_subclass(kind, "polars", name) for name in ("DataFrame", "LazyFrame", "Series"))


def library_of(kind: Any) -> str:
    """Return `arrow` or `pandas` for the type of a table."""
    return "pandas" if _is_subclass(kind, "pandas", "DataFrame") else "arrow"


def table_codec(kind: type) -> ValueCodec:
    """Return the codec for `pandas.DataFrame` or `pyarrow.Table`. Data frames and Arrow tables are encoded in the same
    format, so a value sent as one type can be received as the other.
    """
    try:
        arrow = import_module("pyarrow")
    except ImportError as error:
        raise TypeError("sending a DataFrame needs pyarrow: pip install pyarrow") from error
    if "pandas" in sys.modules:  # pandas registers its period and interval types with Arrow only on first use
        import_module("pandas.core.arrays.arrow.extension_types")

    def encode(value: Any) -> bytes:
        if not is_table(type(value)):
            advice = f": {POLARS_ADVICE}" if is_polars(type(value)) else ""
            raise TypeError(f"expected a {kind.__name__}, got {type(value).__name__}{advice}")
        return encode_table(value if isinstance(value, arrow.Table) else _to_table(value))

    def decode(payload: bytes) -> Any:
        if payload.startswith(b"PAR1"):
            raise BadPayload(_PARQUET_ADVICE)
        if payload.startswith(b'{"'):
            raise BadPayload(_ROW_ADVICE)
        try:
            table = payload.table if type(payload) is UnencodedTable else _read_checked(arrow, payload)
        except BadPayload:
            raise
        except Exception as error:  # pyarrow has many exceptions for bad input
            raise BadPayload(f"the payload is not an Arrow IPC stream: {type(error).__name__}: {error}") from error
        try:
            return table if kind is arrow.Table else _to_frame(table)
        except Exception as error:  # bad metadata can make pandas raise anything
            raise BadPayload(
                f"pandas cannot hold the table ({type(error).__name__}: {error}): use the hint pyarrow.Table"
            ) from error

    return ValueCodec(kind.__name__, decode, encode)


def read_own_table(payload: bytes) -> Any:
    """Reverse `encode_table` without any check. Use this only for a payload that this process has encoded."""
    ipc = import_module("pyarrow").ipc
    return ipc.open_stream(payload, options=ipc.IpcReadOptions(use_threads=False)).read_all()


def _read_checked(arrow: Any, payload: bytes) -> Any:
    check_expanded_size(arrow, payload)
    table = read_own_table(payload)
    table.validate(full=True)  # Arrow trusts offsets, so bad ones would crash the process later
    return table


def encode_table(table: Any, *, compress: bool = False) -> bytes:
    """Encode a `pyarrow.Table`. Every reader in Python understands a compressed stream, but others may not."""
    arrow = import_module("pyarrow")
    pieces = _Pieces()
    options = arrow.ipc.IpcWriteOptions(compression="lz4", use_threads=False) if compress else None
    with arrow.ipc.new_stream(pieces, table.schema, options=options) as writer:
        if table.num_rows:
            writer.write_table(table)
        else:  # the categories of an empty column are sent only with a batch
            columns = [column.chunk(0) if column.num_chunks else column.combine_chunks() for column in table.columns]
            writer.write_batch(arrow.record_batch(columns, schema=table.schema))
    return b"".join(pieces)


def compress_stream(payload: bytes) -> bytes:
    """Return a compressed stream of the same table, or the payload itself if that is no larger or is not a table."""
    if not payload.startswith(STREAM_PREFIX):
        return payload
    try:
        arrow = import_module("pyarrow")
        compressed = encode_table(_read_checked(arrow, payload), compress=True)
        check_expanded_size(arrow, compressed)  # a reader allows a smaller payload to expand less
    except Exception:  # pyarrow has many exceptions for bad input, which the payload's reader reports
        return payload
    return min(payload, compressed, key=len)


class _Pieces(list[Any]):
    """A file that keeps references to Arrow's buffers, so that their bytes are copied only once."""

    closed = False
    write = list.append


def _is_subclass(kind: Any, module: str, name: str) -> bool:
    return isinstance(kind, type) and issubclass(kind, getattr(sys.modules.get(module), name, ()))


def _to_table(frame: Any) -> Any:
    from palm.payloads.data_frames import to_table  # imports pandas

    return to_table(frame)


def _to_frame(table: Any) -> Any:
    from palm.payloads.data_frames import to_frame  # imports pandas

    return to_frame(table)
