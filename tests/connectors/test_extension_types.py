"""The extension types of pandas keep their meaning in every kind of file."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import pandas
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm import Files
from palm.connectors.files.formats.result_tables import lines_of, tables_in
from palm.connectors.files.formats.table_schema import fit_tables
from palm.connectors.files.sink.partition_tables import split_table
from palm.connectors.files.sink.partitioning import Partitioner
from palm.connectors.files.storage.locations import Location
from palm.errors import ResultRejected
from palm.payloads.codecs import encode_value
from palm.testing import Simulation
from tests.connectors.table_servers import Tables


def table_of_periods(periods: list[Any], frequency: str, *, is_registered: bool) -> Any:
    """Unless `is_registered`, the table is as in a client that has not imported pandas."""
    column = pa.array(pandas.array(periods, f"period[{frequency}]"))
    if is_registered:
        return pa.table({"x": column})
    notes = {"ARROW:extension:name": "pandas.period", "ARROW:extension:metadata": column.type.__arrow_ext_serialize__()}
    return pa.table([column.storage], schema=pa.schema([pa.field("x", pa.int64(), metadata=notes)]))


def values_in(table: Any) -> list[Any]:
    return [json.loads(line)["x"] for line in lines_of(table, "jsonl").splitlines()]


@given(
    st.lists(st.none() | st.integers(-900, 900), min_size=1, max_size=3),
    st.sampled_from(["Y", "Q-MAR", "M", "2M", "W", "D", "h", "ns"]),
    st.booleans(),
)
def test_a_period_becomes_its_text(ordinals: list[int | None], frequency: str, is_registered: bool) -> None:
    periods = [None if ordinal is None else pandas.Period(ordinal=ordinal, freq=frequency) for ordinal in ordinals]
    texts = [period and str(period) for period in periods]
    table = table_of_periods(periods, frequency, is_registered=is_registered)
    nested = pa.ListArray.from_arrays([0, len(table)], table.to_struct_array().chunk(0))
    assert values_in(table) == texts
    assert values_in(pa.table({"x": nested})) == [[{"x": text} for text in texts]]


@pytest.mark.parametrize("direct", [False, True])
def test_periods_reach_every_sink_and_partitions_keep_their_names(
    sim: Simulation, tmp_path: Path, direct: bool
) -> None:
    frame = pandas.DataFrame({"id": [1], "month": pandas.array(["2026-03"], "period[M]")})
    frame.to_parquet(tmp_path / "in.parquet")
    sim.serve(Tables, name="tables", allow_files=[tmp_path])
    sinks = [Files(tmp_path / f"out.{suffix}") for suffix in ("csv", "jsonl", "parquet")]
    sinks += [Files(tmp_path / suffix / f"{{id}}.{suffix}", partition_by="month") for suffix in ("csv", "jsonl")]
    sim.client().run("job", Files(tmp_path / "in.parquet"), "tables.frame", into=sinks, direct=direct)
    assert (tmp_path / "out.csv").read_text() == frame.to_csv(index=False)
    assert json.loads((tmp_path / "out.jsonl").read_text()) == {"id": 1, "month": "2026-03"}
    assert pandas.read_parquet(tmp_path / "out.parquet").equals(frame)
    assert [folder.name for folder in tmp_path.glob("*/month=*")] == ["month=674"] * 2


def test_a_parquet_partition_keeps_the_number_of_a_period() -> None:
    table = table_of_periods(["2026-03"], "M", is_registered=False).append_column("id", [[1]])
    partitioner = Partitioner(["x"], Location("memory://out/{id}.parquet", {}, is_output=True), "parquet")
    assert split_table(partitioner, table).partitions.to_pylist() == ["x=674/"]


@pytest.mark.parametrize("is_registered", [False, True])
def test_days_do_not_become_months_or_numbers_in_parquet(is_registered: bool) -> None:
    months, days = (table_of_periods(["2026-03-01"], unit, is_registered=is_registered) for unit in "MD")
    for first in months, pa.table({"x": [1]}):
        with pytest.raises(ResultRejected, match="one frequency"):
            fit_tables(None, [first, days])


@pytest.mark.parametrize("is_registered", [False, True])
def test_the_number_of_a_period_fits_its_column(is_registered: bool) -> None:
    """A function of rows gets a period as its number, and so does an Arrow function in a worker without pandas."""
    months = table_of_periods(["2026-03"], "M", is_registered=is_registered)
    _, [table] = fit_tables(months.schema, [pa.table({"x": [674]})])
    assert values_in(table) == ["2026-03"]


def test_a_writer_without_pandas_rejects_periods(monkeypatch: pytest.MonkeyPatch) -> None:
    table = table_of_periods(["2026-03"], "M", is_registered=False)
    monkeypatch.setitem(sys.modules, "pandas", None)
    with pytest.raises(ResultRejected, match="'x' need pandas"):
        values_in(table)


@pytest.mark.parametrize(
    ("dtype", "value", "written"),
    [
        ("UInt64", 2**64 - 1, 2**64 - 1),
        ("Float64", 0.1, 0.1),
        ("boolean", True, True),
        ("string", "007", "007"),
        ("category", "a", "a"),
        ("int64[pyarrow]", 2**53 + 1, 2**53 + 1),
        ("datetime64[ns, Europe/Berlin]", "2026-03-01", "2026-03-01T00:00:00+01:00"),
        ("interval", pandas.Interval(0.5, 1), {"left": 0.5, "right": 1}),
    ],
)
def test_other_extension_types_keep_their_values(dtype: str, value: Any, written: Any) -> None:
    [table] = tables_in([encode_value(pandas.DataFrame({"x": pandas.array([value, None], dtype)}))])
    assert values_in(table) == [written, None]
