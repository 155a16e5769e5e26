"""A later table is cast to a sink's schema if no value changes, and is otherwise rejected."""

from __future__ import annotations

import io
from contextlib import suppress
from datetime import UTC, date, datetime
from decimal import Decimal
from itertools import product
from random import Random
from typing import Any

import pandas
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from palm.connectors.files.formats.parquet_writer import write_tables
from palm.connectors.files.formats.result_tables import tables_in
from palm.connectors.files.formats.table_schema import fit_tables
from palm.errors import ResultRejected
from palm.payloads.codecs import encode_value
from palm.payloads.table_codec import encode_table

NAN = float("nan")
COLUMNS = [
    pa.array([1, None], pa.int8()), pa.array([300]), pa.array([2**53 + 1]), pa.array([2**64 - 1], pa.uint64()),
    pa.array([-1]), pa.array([2.0]), pa.array([0.1]), pa.array([NAN]), pa.array([1e300]), pa.array([0.5], pa.float32()),
    pa.array([Decimal("1.25")]), pa.array([Decimal("100.5")]), pa.array([True]), pa.array(["1"]), pa.array([b"1"]),
    pa.array(["a", None], pa.large_string()), pa.array(["b"]).dictionary_encode(), pa.array([date(2026, 1, 2)]),
    pa.array([datetime(2026, 1, 2)]), pa.array([datetime(2026, 1, 2, tzinfo=UTC)]), pa.array([1], pa.timestamp("ns")),
    pa.array([1], pa.timestamp("s")), pa.array([[]]), pa.array([[1, None]]), pa.array([[0.1, NAN], None]),
    pa.array([[0.5, NAN]], pa.list_(pa.float32(), 2)), pa.array([[1, 2, 3]]), pa.array([{"a": 1}]),
    pa.array([{"a": 1, "b": "x"}, None]), pa.array([{"a": 0.5}]), pa.array([{"a": None}]), pa.nulls(1),
    pa.array([[("a", 1)]], pa.map_(pa.string(), pa.int8())), pa.array([[("a", 0.5)]], pa.map_(pa.string(), "double")),
]  # fmt: skip


def write_after(first: Any, later: Any) -> list[Any]:
    """Return the values that a file has for the column `later`, if an earlier file has the column `first`."""
    tables = list(tables_in([encode_table(pa.table({"x": column})) for column in (first, later)]))
    stored, _ = fit_tables(None, tables[:1])
    _, [table] = fit_tables(stored, tables[1:])
    write_tables(file := io.BytesIO(), table.schema, [table])
    return list(pq.ParquetFile(file).read(use_threads=False)["x"].to_pylist())


def meaning_of(value: Any) -> Any:
    """Return a form in which equal numbers are equal, True is not 1, and a missing field is like a null one."""
    if isinstance(value, list | tuple):
        return list(map(meaning_of, value))
    if isinstance(value, dict):
        return {name: meaning_of(item) for name, item in value.items() if item is not None}
    if value != value or isinstance(value, bool):
        return repr(value)
    return Decimal(repr(value)) if isinstance(value, float) else value


def test_no_cast_changes_a_value() -> None:
    for first, later in product(COLUMNS, COLUMNS):
        with suppress(ResultRejected):
            assert meaning_of(write_after(first, later)) == meaning_of(later.to_pylist()), (first.type, later.type)
    for column in COLUMNS:
        assert meaning_of(write_after(column, column)) == meaning_of(column.to_pylist())


@pytest.mark.parametrize(
    ("first", "later"),
    [
        (pa.array([1]), pa.array([2.0, None])),
        (pa.array([0.5], pa.float32()), pa.array([NAN, 0.25])),
        (pa.array(["a"]), pa.array(["b"], pa.large_string())),
        (pa.array(["a"]).dictionary_encode(), pa.array(["b"])),
        (pa.array([[]]), pa.array([["a"]])),
        (pa.array([[1.5]], pa.list_(pa.float32(), 1)), pa.array([[2.5]])),
        (pa.array([1], pa.timestamp("ns")), pa.array([1], pa.timestamp("s"))),
    ],
)
def test_values_that_fit_are_accepted(first: Any, later: Any) -> None:
    assert meaning_of(write_after(first, later)) == meaning_of(later.to_pylist())


def test_a_float_that_may_be_a_rounded_integer_is_rejected() -> None:
    with pytest.raises(ResultRejected, match="'x' has the type int64 .* of double"):
        write_after(pa.array([1]), pa.array([float(2**53 + 1)]))


def test_a_required_column_may_get_nulls_later() -> None:
    required = pa.schema([pa.field("x", pa.int64(), nullable=False)])
    stored, [table] = fit_tables(None, [pa.table({"x": [1]}, required)])
    assert table.schema == required
    _, [table] = fit_tables(stored, [pa.table({"y": ["a"]})])
    assert table.to_pylist() == [{"x": None, "y": "a"}] and table.schema.field("x").nullable


@pytest.mark.parametrize(
    ("table", "reason"),
    [
        (pa.table([[1], [2]], ["a", "a"]), "each with its own name"),
        (pa.table({"x": pa.array([(1, 2, 3)], pa.month_day_nano_interval())}), "no type for the column 'x'"),
        (pa.table({"x": [{}]}), "no type for the column 'x'"),
    ],
)
def test_a_table_that_parquet_cannot_hold_is_rejected(table: Any, reason: str) -> None:
    with pytest.raises(ResultRejected, match=reason):
        fit_tables(None, list(tables_in([encode_table(table)])))


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(("step", "groups"), [(0, 1), (100, 3)])
def test_categories_never_outgrow_their_indexes(step: int, groups: int, is_nested: bool) -> None:
    texts = [[str(first + number) for number in range(100)] for first in (0, step, 2 * step)]
    columns = [pa.array(some, pa.dictionary(pa.int8(), pa.string())) for some in texts]
    if is_nested:
        columns = [pa.ListArray.from_arrays([0, 100], column) for column in columns]
    table = pa.table({"x": pa.chunked_array(columns)})
    write_tables(file := io.BytesIO(), table.schema, [table])
    written = pq.read_table(file)
    assert (written.schema.types, written.to_pylist()) == (table.schema.types, table.to_pylist())
    assert is_nested or pq.ParquetFile(file).num_row_groups == groups


@pytest.mark.parametrize(
    ("first", "later"),
    [
        (pandas.Categorical(["a"]), pandas.Categorical(list(map(str, range(200))))),
        ([Decimal("1.50")], [Decimal("1234.56")]),
        ([[Decimal("1.50")]], [[Decimal("1234.56")]]),
        ([NAN], ["text"]),
    ],
)
def test_the_values_of_one_frame_do_not_narrow_a_type(first: Any, later: Any) -> None:
    payloads = [encode_value(pandas.DataFrame({"x": column})) for column in (first, later)]
    _, [_, table] = fit_tables(None, list(tables_in(payloads)))
    assert table["x"].to_pylist() == list(later)


def test_only_numbers_that_rarely_repeat_lose_their_dictionary() -> None:
    rng, rows = Random(1), range(20_000)
    columns = {
        "id": rows,
        "score": [rng.random() for _ in rows],
        "vector": [[rng.random()] for _ in rows],
        "customer": [number % 5000 for number in rows],
        "price": [rng.randrange(10_000) / 100 for _ in rows],
        "tags": [["a"] for _ in rows],
    }
    write_tables(file := io.BytesIO(), (table := pa.table(columns)).schema, [table])
    group = pq.ParquetFile(file).metadata.row_group(0)
    assert [group.column(index).has_dictionary_page for index in range(6)] == [False] * 3 + [True] * 3


@pytest.mark.parametrize("results_per_input", [2, 5, 8, 1000, 20_000])
def test_ids_in_runs_keep_their_dictionary_only_if_the_runs_are_long(results_per_input) -> None:
    ids = [number // results_per_input for number in range(20_000)]
    table = pa.table({"id": ids, "score": [id % 1000 / 7 for id in ids]})
    write_tables(file := io.BytesIO(), table.schema, [table])
    group = pq.ParquetFile(file).metadata.row_group(0)
    assert [group.column(index).has_dictionary_page for index in range(2)] == [results_per_input >= 8, True]
    assert pq.read_table(file) == table


@pytest.mark.parametrize("arrow_type", [pa.int32(), pa.uint64(), pa.timestamp("ns", "UTC")], ids=str)
@pytest.mark.parametrize(("starts", "has_dictionary"), [((0, 100, 200), False), ((0, 100, 100), True)])
def test_only_ascending_ids_lose_their_dictionary(arrow_type, starts, has_dictionary) -> None:
    tables = [pa.table({"id": pa.array(range(start, start + 100), arrow_type)}) for start in starts]
    write_tables(file := io.BytesIO(), tables[0].schema, [*tables, tables[0].slice(0, 0)])
    assert pq.ParquetFile(file).metadata.row_group(0).column(0).has_dictionary_page == has_dictionary
    assert pq.read_table(file) == pa.concat_tables(tables)


def test_small_tables_share_a_row_group() -> None:
    tables = [pa.table({"id": [number] * 10}) for number in range(100)]
    write_tables(file := io.BytesIO(), tables[0].schema, tables)
    assert pq.ParquetFile(file).num_row_groups == 1
