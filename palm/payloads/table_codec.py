"""Encodes pandas data frames and Arrow tables as payloads, using Arrow's IPC stream format.

pyarrow and pandas are imported only when a type hint or a value needs them.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import Any

from palm.payloads.arrow_size import check_expanded_size
from palm.payloads.values import BadPayload, ValueCodec


def is_table(kind: Any) -> bool:
    """Whether the type is `pandas.DataFrame`, a subclass of it, or `pyarrow.Table`."""
    return _is_subclass(kind, "pandas", "DataFrame") or _is_subclass(kind, "pyarrow", "Table")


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
            raise TypeError(f"expected a {kind.__name__}, got {type(value).__name__}")
        table = value if isinstance(value, arrow.Table) else _to_table(arrow, value)
        sink = arrow.BufferOutputStream()
        with arrow.ipc.new_stream(sink, table.schema) as writer:
            if table.num_rows:
                writer.write_table(table)
            else:  # the categories of an empty column are sent only with a batch
                columns = [
                    column.chunk(0) if column.num_chunks else column.combine_chunks() for column in table.columns
                ]
                writer.write_batch(arrow.record_batch(columns, schema=table.schema))
        return bytes(sink.getvalue())

    def decode(payload: bytes) -> Any:
        try:
            check_expanded_size(arrow, payload)
            table = arrow.ipc.open_stream(payload, options=arrow.ipc.IpcReadOptions(use_threads=False)).read_all()
            table.validate(full=True)  # Arrow trusts offsets, so bad ones would crash the process later
            return table if kind is arrow.Table else _to_frame(table)
        except BadPayload:
            raise
        except Exception as error:  # bad metadata can make pandas raise anything
            raise BadPayload(f"the payload is not an Arrow IPC stream: {type(error).__name__}: {error}") from error

    return ValueCodec(kind.__name__, decode, encode)


def _is_subclass(kind: Any, module: str, name: str) -> bool:
    return isinstance(kind, type) and issubclass(kind, getattr(sys.modules.get(module), name, ()))


def _to_table(arrow: Any, frame: Any) -> Any:
    """Convert a pandas data frame to an Arrow table. Raises TypeError or ValueError if converting the table back would
    not give an equal data frame.
    """
    try:
        table = arrow.Table.from_pandas(frame, nthreads=1)
        restored = _to_frame(table)
    except (arrow.ArrowException, OverflowError) as error:
        # Arrow's first argument quotes the value, and its second names the column.
        reason = error.args[1] if len(error.args) > 1 else type(error).__name__
        raise TypeError(f"Arrow cannot represent this DataFrame: {reason}") from None
    if not restored.columns.equals(frame.columns) and len(frame.columns):
        raise ValueError("Arrow would change the column names: make them all strings")
    if not restored.index.equals(frame.index):
        raise ValueError("Arrow would change the index: use reset_index()")
    for index, name in enumerate(frame.columns):
        if not restored.iloc[:, index].equals(frame.iloc[:, index]):
            raise ValueError(f"Arrow would change column {name!r}: give all of its values one type")
    return table


def _to_frame(table: Any) -> Any:
    frame = table.to_pandas(use_threads=False)
    columns = (table.schema.pandas_metadata or {}).get("columns", [])[: len(frame.columns)]
    for index, column in enumerate(columns):
        # By default, lists become arrays, and integers mixed with None become floats.
        if column["numpy_type"] == "object":
            values = import_module("pandas").Series(table.column(index).to_pylist(), frame.index, dtype=object)
            frame.isetitem(index, values)
    return frame
