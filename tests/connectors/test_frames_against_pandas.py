"""If a function treats each row alone, a job gives what pandas gives for the whole file, or it names the cause."""

from __future__ import annotations

import csv
import json
import tempfile
from pathlib import Path
from random import Random
from typing import Any

import numpy
import pandas
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from palm.testing import Simulation
from tests.connectors.frame_jobs import FrameJobs, Function, pasted_options
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

# The values avoid the differences that docs/tables.md lists, such as booleans and leading zeros in CSV.
VALUES = {"int": [0, 5, -3, 120, 404], "float": [0.5, -19.99, 404.0, 1e-7], "text": ["a", "b, c", "é"]}
FUNCTIONS: dict[str, Function] = {
    "same": lambda frame: frame,
    "project": lambda frame: frame[["id", "x"]],
    "add": lambda frame: frame.assign(y=frame["x"] + frame["x"]),
    "unequal": lambda frame: frame[frame["x"] != 404],
    "negate": lambda frame: frame[~(frame["x"] == 5)],
    "where": lambda frame: frame.assign(y=numpy.where(frame["x"] == 404, "lost", "found")),
    "member": lambda frame: frame.assign(y=frame["x"].isin([5, 0.5, "a"])),
}
INDEXES = {
    "texts": lambda count: pandas.Index([f"user{number}" for number in range(count)]),
    "dates": lambda count: pandas.date_range("2026-12-01", periods=count),
    "ids": lambda count: pandas.Index([70_000 + number**2 for number in range(count)]),
    "named ids": lambda count: pandas.Index([number**2 for number in range(count)], name="key"),
    "named range": lambda count: pandas.RangeIndex(1, count + 1, name="key"),
}


def write_input(random: Random, path: Path, values: list[Any], index: str | None) -> pandas.DataFrame:
    """Write a file with the columns `id` and `x`, and return what pandas reads from it."""
    rows = [{"id": f"row{number:02}", "x": value} for number, value in enumerate(values)]
    if path.suffix == ".csv":
        missing = "" if str in map(type, values) else random.choice(["", "NA", "null"])
        with path.open("w", newline="", encoding="utf-8") as file:
            cells = [[row["id"], missing if row["x"] is None else row["x"]] for row in rows]
            csv.writer(file).writerows([["id", "x"], *cells])
        return pandas.read_csv(path)
    if path.suffix == ".jsonl":
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
        return pandas.read_json(path, lines=True, precise_float=True)
    if index:
        pandas.DataFrame(rows, index=INDEXES[index](len(rows))).to_parquet(path)
    else:
        pq.write_table(pa.Table.from_pylist(rows), path, row_group_size=4)
    return pandas.read_parquet(path)


def rows_of(frame: pandas.DataFrame) -> list[dict[str, Any]]:
    return frame.astype(object).where(frame.notna(), None).to_dict("records")


@pytest.mark.reaches("equal and quiet", "pasted types", "Int64 differs", "lost index")
@random_examples(80)
def test_job_agrees_with_pandas_or_names_the_cause(seed: int) -> None:
    random = Random(seed)
    name = random.choice(["in.csv", "in.jsonl", "in.parquet"])
    kind = random.choice(["int", *VALUES])
    may_miss = random.random() < 0.6 and (name, kind) != ("in.csv", "text")
    values = random.choices(VALUES[kind] + [None, None] * may_miss, k=random.randint(3, 9)) + VALUES[kind][:1]
    index = random.choice(list(INDEXES)) if name == "in.parquet" and random.random() < 0.5 else None
    function = FUNCTIONS[random.choice(["unequal", "negate", *FUNCTIONS])]
    chunk = random.choice([None, 2, 5])
    with tempfile.TemporaryDirectory() as folder:
        result = function(write_input(random, Path(folder, name), values, index))
        expected = rows_of(result.reset_index() if index else result)
        with Simulation(seed=seed) as sim:
            jobs = FrameJobs(sim, Path(folder), direct=random.random() < 0.5)
            warnings = jobs.start(name, function, chunk=chunk)
            if name == "in.csv" and kind == "int" and warnings:
                options = pasted_options(*warnings)
                reach("pasted types")
                warnings = jobs.start(name, function, chunk=chunk, **options)
                assert not warnings
            rows = jobs.rows()

    has_missing_integer = kind == "int" and None in values
    if not (index or has_missing_integer):
        assert not warnings
    if rows == expected:
        reach("equal" if warnings else "equal and quiet")
    elif index:
        reach("lost index")
        assert len(warnings) == 1 and "index" in warnings[0]
    else:
        reach("Int64 differs")
        assert len(warnings) == 1 and "Int64" in warnings[0] and "'x'" in warnings[0], (rows, expected)
