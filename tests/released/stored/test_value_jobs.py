"""A Parquet job continues exactly on another release, although the releases reject different values."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path

import pyarrow.parquet
import pytest

from tests.released.stored import value_jobs
from tests.released.stored.shutdown import shut_down
from tests.released.trees import COMMITS, PREVIOUS, copy_for_release, released, releases_since
from tests.support.cluster import cluster

__all__ = ["released"]  # a fixture

WAIT_S = 120
WRAPPING = f"{2**128 + 10}E-19"
FOLDER = {"path": "{id}.parquet"}
SINKS = [
    {"path": "all.parquet"},
    FOLDER,
    FOLDER | {"sink": {"partition_by": "day"}},
    FOLDER | {"sink": {"partition_by": "day", "replace": True}},
]

Run = Callable[[str, list[dict]], None]


@pytest.fixture
def run(released: str, tmp_path: Path) -> Iterator[Run]:
    """Runs jobs on a client and a worker, which are `old` for the release, or `new` for the working tree."""
    clients = {"old": copy_for_release(value_jobs.__file__, released, tmp_path / "old"), "new": value_jobs.__file__}
    with cluster() as deployment:

        def run_jobs(age: str, jobs: list[dict]) -> None:
            arguments = "run", f"{value_jobs.__file__}:Values", "--name", "values"
            worker = deployment.start(*arguments, script=released if age == "old" else "")
            worker.wait_for("serves at", within_s=WAIT_S)
            client = deployment.start(json.dumps(jobs), script=clients[age], fresh=True)
            assert client.wait(WAIT_S) == 0, client.output
            shut_down(deployment, worker)

        yield run_jobs


def add_rows(job: dict, ids: range, **columns: object) -> None:
    folder = Path(job["folder"], "in")
    folder.mkdir(parents=True, exist_ok=True)
    pyarrow.parquet.write_table(pyarrow.table({"id": ids} | columns), folder / f"{ids[0]}.parquet")


def add_items(job: dict, ids: range) -> None:
    """Item 3 has the job's odd price, and is alone in its partition."""
    prices = [job["price"] if id == 3 else "1.5" for id in ids]
    add_rows(job, ids, day=[int(id == 3) for id in ids], price=prices)


def stored_ids(job: dict) -> list[int]:
    tables = map(pyarrow.parquet.read_table, Path(job["folder"], "out").rglob("*.parquet"))
    return sorted(id for table in tables for id in table["id"].to_pylist())


def interrupt_and_continue(run: Run, root: Path, cases: list[tuple[dict, str]], first: str, second: str) -> list[dict]:
    """Write the items 0 to 7. A folder gets item 0 in an earlier run, which gives it a decimal column."""
    jobs = [
        sink | {"folder": str(root / f"job{number}"), "function": "typed", "price": price}
        for number, (sink, price) in enumerate(cases)
    ]
    for job in jobs:
        add_items(job, range(1))
    run(first, [job for job in jobs if "{id}" in job["path"]])
    for job in jobs:
        add_items(job, range(1, 8))
    run(first, [job | {"stop_after": 7} for job in jobs])
    run(second, jobs)
    return jobs


@pytest.mark.parametrize("release", releases_since("0.10.0"))
def test_interrupted_write_leaves_each_row_once_after_an_upgrade(run: Run, tmp_path: Path) -> None:
    cases = list(product([*SINKS, FOLDER | {"is_wrapped": True}], ["NaN", WRAPPING, "0E+90"]))

    for job in interrupt_and_continue(run, tmp_path, cases, "old", "new"):
        storable = ["0E+90"] if "{id}" in job["path"] else ["0E+90", WRAPPING]
        assert stored_ids(job) == [id for id in range(8) if id != 3 or job["price"] in storable], job


@pytest.mark.parametrize("release", [PREVIOUS])
def test_interrupted_write_without_its_nan_leaves_each_row_once_after_a_rollback(run: Run, tmp_path: Path) -> None:
    sinks = SINKS[:-1]  # a new incremental job cannot replace
    for job in interrupt_and_continue(run, tmp_path, list(product(sinks, ["NaN"])), "new", "old"):
        assert stored_ids(job) == [0, 1, 2, 4, 5, 6, 7], job


@pytest.mark.parametrize("release", [COMMITS["0.10.0"]])
def test_columns_that_the_release_stored_as_text_accept_the_same_values(run: Run, tmp_path: Path) -> None:
    decimals = FOLDER | {"folder": str(tmp_path / "decimals"), "function": "typed"}
    durations = FOLDER | {"folder": str(tmp_path / "durations"), "function": "untyped"}
    duration = pyarrow.duration("ns")
    columns = {
        "mixed": pyarrow.array([1000, -1000], duration),
        "negative": pyarrow.array([-1000] * 2, duration),
        "list": pyarrow.array([[-1000]] * 2, pyarrow.list_(duration)),
        "struct": pyarrow.array([{"a": -1000}] * 2, pyarrow.struct({"a": duration})),
        "map": pyarrow.array([[("a", -1000)]] * 2, pyarrow.map_(pyarrow.string(), duration)),
    }

    for age, ids in ("old", range(2)), ("new", range(2, 4)):
        add_rows(decimals, ids, day=[0, 0], price=["Infinity", "1.5"])
        add_rows(durations, ids, **columns)
        run(age, [decimals, durations])

    for job in decimals, durations:
        rows = pyarrow.parquet.read_table(Path(job["folder"], "out")).sort_by("id").drop_columns("id").to_pylist()
        assert rows[2:] == rows[:2]
