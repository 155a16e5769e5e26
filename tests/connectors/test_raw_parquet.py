"""A Parquet file gives the same payloads and failures as raw rows as it does row by row, also across restarts."""

from __future__ import annotations

import math
from contextlib import closing
from random import Random

import pyarrow.parquet
import pytest

from palm.connectors.files.formats import raw_parquet
from palm.connectors.files.formats.parquet import ParquetRows
from palm.connectors.files.read_options import ReadOptions
from palm.connectors.files.source import file_source
from palm.connectors.files.storage.locations import Location
from palm.core.route import Stage
from palm.errors import JobChanged
from palm.named_jobs.blocks.raw_rows import RawRows
from palm.named_jobs.checked_payloads import check_payloads
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.source_records import records_of
from palm.named_jobs.stored_inputs import parse_rows
from palm.payloads.column_types import Field, FunctionColumns
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

ROWS = 300
MAX_PAYLOAD_BYTES = 8000
MOMENT, PRECISE = "2026-03-04T05:06:07", "2026-03-04T05:06:07.123456789"
COLUMNS = [
    # The Arrow type, the function's type, the usual value and a rare one.
    (pyarrow.string(), "string", "ann", "two\nlines\r\u2028"),
    (pyarrow.string(), "string", "ann", "x" * MAX_PAYLOAD_BYTES),
    (pyarrow.float64(), "double", 0.1, math.nan),
    (pyarrow.timestamp("us"), "timestamp", 10**15, 10**15 + 1),
    (pyarrow.timestamp("us"), "timestamp", 10**15, 2**62),
    (pyarrow.timestamp("ns"), "timestamp", 10**18, 10**18 + 1),
    (pyarrow.time64("ns"), "time64", 10**9, 1),
    (pyarrow.time64("ns"), None, 10**9, 1),
    (pyarrow.duration("ns"), "duration", 10**9, 1),
    (pyarrow.string(), "timestamp", MOMENT, PRECISE),
    (pyarrow.list_(pyarrow.string()), ["timestamp"], [MOMENT], [PRECISE]),
    (pyarrow.binary(), "binary[hex]", b"\xff", b""),
    (pyarrow.map_(pyarrow.string(), pyarrow.int64()), "json", [("a", 1)], [("a", 1), ("a", 2)]),
]


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(raw_parquet, "MIN_GROUP_ROWS", 10)
    monkeypatch.setattr(file_source, "SAMPLE_RECORDS", 8)
    monkeypatch.setattr(file_source, "BATCH_RECORDS", 64)


def generate_table(rng):
    columns, fields = {"id": pyarrow.array(range(ROWS))}, {"id": Field("int64")}
    for number, (arrow_type, hint, usual, rare) in enumerate(rng.sample(COLUMNS, rng.choice([1, 2]))):
        values = rng.choices([usual, None, rare], [100, 10, 1], k=ROWS)
        columns[f"c{number}"], fields[f"c{number}"] = pyarrow.array(values, arrow_type), Field(hint, True)
    return pyarrow.table(columns), fields


def read(path, fields, position=None, *, is_raw, max_rows=math.inf):
    """Return the line, the payload and any reason for failure of each row, and the position after them."""
    types = JobTypes((Stage("hotel", "bill"),), lambda _: FunctionColumns(fields))
    types.max_raw_payload_bytes, types.is_in_blocks = MAX_PAYLOAD_BYTES, is_raw
    location, rows = Location(str(path), {}, is_output=False), []
    with closing(
        file_source.FileSource(location, ReadOptions(), types, lambda: fields, location.list_input())
    ) as source:
        source.may_return_raw_rows = True
        while len(rows) < max_rows and (batch := source.read(position)):
            if isinstance(batch.payloads, RawRows):
                reach("raw rows")
                payloads, reasons = parse_rows(batch.payloads)
            else:
                payloads, _, reasons = check_payloads(batch.payloads, MAX_PAYLOAD_BYTES, types)
            assert len(payloads) == len(batch.payloads)
            origins = records_of(batch.records, range(len(payloads)))
            rows += [(origin.line, payloads[index], reasons.get(index)) for index, origin in enumerate(origins)]
            position = batch.position
    return rows, position


@pytest.mark.reaches("raw rows", "raw rows and failures")
@random_examples(100)
def test_raw_rows_equal_single_rows_even_if_the_file_is_written_again(tmp_path_factory, seed):
    rng = Random(seed)
    table, fields = generate_table(rng)
    path = tmp_path_factory.mktemp("raw") / "in.parquet"
    pyarrow.parquet.write_table(table, path, row_group_size=rng.choice([5, 20, 70]))
    expected, _ = read(path, fields, is_raw=False)

    first, position = read(path, fields, is_raw=True, max_rows=rng.randrange(1, ROWS))
    if rng.random() < 0.7:
        pyarrow.parquet.write_table(table, path, row_group_size=rng.choice([5, 20, 70]), compression="none")
    rest, _ = read(path, fields, position, is_raw=rng.random() < 0.8)

    assert first + rest == expected
    if position.get("raw_runs") and any(reason for _, _, reason in expected):
        reach("raw rows and failures")


FLAGS = {f"a flag with a long name, number {number}": True for number in range(20)}


@pytest.mark.parametrize(("row", "is_narrow"), [({"id": 1}, True), (FLAGS, False), ({"flags": [FLAGS]}, False)])
def test_rows_whose_json_repeats_many_names_are_encoded_in_small_batches(tmp_path, row, is_narrow):
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist([row] * 10_000), tmp_path / "in.parquet")

    with (tmp_path / "in.parquet").open("rb") as file:
        reader = ParquetRows("in.parquet", file, JobTypes(), None)
        reader.read_lines(1 << 30)  # the first batch may be smaller
        reader.read(reader.unread_rows, 1 << 30)
        assert bool(reader.read_lines(1 << 30)) == is_narrow
        assert reader.unread_rows <= 1024


def test_change_to_a_raw_row_that_has_been_read_stops_the_job(tmp_path):
    path, fields = tmp_path / "in.parquet", {"id": Field("int64")}
    pyarrow.parquet.write_table(pyarrow.table({"id": range(ROWS)}), path, row_group_size=50)
    _, position = read(path, fields, is_raw=True, max_rows=200)
    [[first, count]] = position["raw_runs"]

    changed = [-id if id == first + count // 2 else id for id in range(ROWS)]
    pyarrow.parquet.write_table(pyarrow.table({"id": changed}), path, compression="none")

    with pytest.raises(JobChanged, match="records of .* have changed"):
        read(path, fields, position, is_raw=True)
