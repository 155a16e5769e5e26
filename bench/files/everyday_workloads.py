"""The inputs of the benchmark `everyday`, and their results without PALM, which are also Spark's way to get them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from decimal import Decimal
from functools import cache
from itertools import chain, repeat
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy
import pyarrow.json
import pyarrow.parquet

from bench.files import everyday_functions as functions
from bench.files.everyday_functions import Booking, Review, Stay

FILES = 8
_MONEY = pyarrow.decimal128(14, 2)


class Workload(NamedTuple):
    """`call` takes a list for each of the `columns`, and returns the results. It is None for pandas."""

    source_format: str
    sink_format: str
    columns: list[str]
    call: Callable[..., Iterable[Any]] | None
    rows: int = 1_000_000

    def input_table(self, start: int, stop: int) -> Any:
        return _all_columns(numpy.arange(start, stop)).select(self.columns)

    def result_schema(self) -> Any:
        schema = self.convert(self.input_table(0, 20).to_batches()[0], None).schema
        return pyarrow.schema(
            field.with_type(_MONEY) if pyarrow.types.is_decimal(field.type) else field for field in schema
        )

    def convert(self, batch: Any, schema: Any) -> Any:
        """Return the results for an Arrow batch. Their types are inferred if `schema` is None."""
        if self.call is None:
            frame = functions.price_stays(batch.to_pandas())
            return pyarrow.RecordBatch.from_pandas(frame, schema, preserve_index=False)
        results = list(self.call(*map(_values_of, batch.columns)))
        if not results or isinstance(results[0], dict):
            return pyarrow.RecordBatch.from_struct_array(pyarrow.array(results, schema and pyarrow.struct(schema)))
        columns = {name: list(map(attrgetter(name), results)) for name in vars(results[0])}
        return pyarrow.RecordBatch.from_pydict(columns, schema)

    def write_input(self, folder: Path) -> Any:
        """Return the table of the right results."""
        schema, file_rows, results = self.result_schema(), self.rows // FILES, []
        for number in range(FILES):
            table = self.input_table(number * file_rows, (number + 1) * file_rows)
            path = folder / f"{number}.{self.source_format}"
            if self.source_format == "csv":
                frame = table.to_pandas()
                if "booked_at" in frame:  # Spark parses this spelling fastest
                    frame["booked_at"] = numpy.datetime_as_string(frame["booked_at"], "s")
                frame.to_csv(path, index=False)
            elif self.source_format == "jsonl":
                path.write_bytes(msgspec.json.Encoder().encode_lines(table.to_pylist()))
            else:
                pyarrow.parquet.write_table(table, path, row_group_size=125_000)
            results += [self.convert(batch, schema) for batch in table.to_batches(10_000)]
        return pyarrow.Table.from_batches(results)

    def check_output(self, folder: Path, expected: Any) -> None:
        read = pyarrow.json.read_json if self.sink_format == "jsonl" else pyarrow.parquet.read_table
        found = pyarrow.concat_tables(read(path).cast(expected.schema) for path in folder.glob("[!._]*"))
        keys = [(name, "ascending") for name in found.column_names[:2]]
        assert found.sort_by(keys).equals(expected), "the output has wrong rows"


def _all_columns(ids: Any) -> Any:
    columns = {name: values.take(ids * 101 % len(values)) for name, values in _repeated_values().items()}
    booked_at = pyarrow.array((1_650_000_000 + 41 * ids) * 1_000_000, pyarrow.timestamp("us"))
    place = pyarrow.StructArray.from_arrays([columns["room"], columns["city"]], ["room", "city"])
    return pyarrow.table(
        columns | {"id": ids, "booked_at": booked_at, "arrival": booked_at.cast("date32"), "place": place}
    )


@cache
def _repeated_values() -> dict[str, Any]:
    cents = range(4000, 44_000)
    values = {
        "guest": [f"guest {number}" for number in range(10_000)],
        "room": [f"room {number}, with a view" for number in range(900)],
        "city": ["Porto", "Ghent", "Graz"],
        "voucher": ["early bird", None, None, "loyalty", None],
        "wishes": [["quiet"], [], ["cot", "parking"]],
        "rate": [Decimal(amount).scaleb(-2) for amount in cents],
        "weight": [number / 991 for number in range(991)],
        "cents": cents,
        "nights": range(1, 10),
        "stars": range(1, 6),
        "meals": range(4),
    }
    return {name: pyarrow.array(column) for name, column in values.items()}


def _values_of(column: Any) -> Any:
    if pyarrow.types.is_nested(column.type):
        return column.to_pylist()
    return column.to_numpy(zero_copy_only=False).tolist()  # several times as fast for dates


def _as_dicts(names: list[str], columns: Iterable[list[Any]]) -> Iterator[dict[str, Any]]:
    return map(dict, map(zip, repeat(names), zip(*columns, strict=True)))


def _ratings(*columns: list[Any]) -> Iterator[Any]:
    return map(functions.rate_review, map(Review.model_validate, _as_dicts(_REVIEW, columns)))


def _meals(*columns: list[Any]) -> Iterator[Any]:
    return chain.from_iterable(map(functions.meals_of, map(Stay, *columns)))


_BOOKING, _REVIEW = list(Booking.__annotations__), list(Review.model_fields)
_SEARCH = ["id", "guest", "cents", "wishes", "place"]
WORKLOADS = {
    "rpc": Workload("csv", "parquet", _BOOKING, lambda *columns: map(functions.bill_for, *columns)),
    "record": Workload(
        "csv", "parquet", _BOOKING, lambda *columns: map(functions.bill_booking, map(Booking, *columns))
    ),
    "model": Workload("parquet", "parquet", _REVIEW, _ratings),
    "generator": Workload("csv", "parquet", list(Stay.__annotations__), _meals),
    "dicts": Workload(
        "jsonl", "jsonl", _SEARCH, lambda *columns: map(functions.summarize, _as_dicts(_SEARCH, columns))
    ),
    "frames": Workload(
        "parquet", "parquet", ["id", "guest", "nights", "cents", "booked_at", "weight"], None, 5_000_000
    ),
}
