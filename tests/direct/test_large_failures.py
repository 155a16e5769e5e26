"""An answer carries the payloads of its failed rows, and must fit in one frame however many fail at once."""

from __future__ import annotations

import time

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import palm
from palm.direct.client.plan import Plan
from palm.direct.worker import outputs, ranges
from palm.testing import Simulation

ROW_BYTES = 10_000


class Model(palm.RegisteredServer):
    successes = 0

    @palm.function(concurrency=8)
    def row(self, row: dict) -> dict:
        time.sleep(0.01)  # so that several calls overlap
        if row["fate"] != "succeeds":
            raise ConnectionError("the model is down")
        Model.successes += 1
        return {"id": row["id"]}

    @palm.function(concurrency=8)
    def table(self, table: pa.Table) -> pa.Table:
        time.sleep(0.01)
        fate = table["fate"][0].as_py()
        if fate == "raises":
            raise ConnectionError("the model is down")
        if fate == "is rejected":
            return table.select(["id", "id"])
        return table.select(["id"])


def check_job(sim, folder, function, fates, row_bytes):
    rows = {"id": range(len(fates)), "fate": fates, "text": ["x" * row_bytes] * len(fates)}
    pq.write_table(pa.table(rows), folder / "in.parquet")
    sim.serve(Model, name="model", allow_files=[folder])
    source = palm.Files(folder / "in.parquet", chunk=1 if function == "table" else None)
    run = sim.client().run(
        "job", source, f"model.{function}", into=palm.Files(folder / "out/{id}.parquet"), direct=True, max_failures=None
    )

    written = []
    for path in folder.glob("out/*.parquet"):
        written += pq.ParquetFile(path).read(use_threads=False)["id"].to_pylist()
    assert sorted(written) == [id for id, fate in enumerate(fates) if fate == "succeeds"]
    failed_ids = [failure.id for failure in run.failures()]
    assert len(failed_ids) == len(set(failed_ids)) == len(fates) - len(written)


@pytest.mark.parametrize("function", ["row", "table"])
@settings(max_examples=10)
@example(fates=["raises"] * 8)
@example(fates=["is rejected", "succeeds"] * 6)
@given(fates=st.lists(st.sampled_from(["succeeds", "raises", "is rejected"]), min_size=1, max_size=16))
def test_no_answer_exceeds_its_limit_and_every_row_ends_once(tmp_path_factory, function, fates):
    failure_counts = []
    commit_answer = Plan.commit_answer

    def count_failures(plan, key, rest, answer):
        failure_counts.append(len(answer.failures))
        return commit_answer(plan, key, rest, answer)

    with pytest.MonkeyPatch.context() as patch, Simulation(seed=0) as sim:
        patch.setattr(outputs, "MAX_FAILURE_BYTES", 3.5 * ROW_BYTES)
        patch.setattr(ranges, "BLOCK_ROWS", 2)
        patch.setattr(Plan, "commit_answer", count_failures)
        check_job(sim, tmp_path_factory.mktemp("job"), function, fates, ROW_BYTES)
    assert max(failure_counts) <= 3


def test_a_large_failure_repeats_no_successful_row(sim, tmp_path, monkeypatch):
    monkeypatch.setattr(outputs, "MAX_FAILURE_BYTES", 1.5 * ROW_BYTES)
    monkeypatch.setattr(ranges, "BLOCK_ROWS", 1)
    monkeypatch.setattr(Model, "successes", 0)
    check_job(sim, tmp_path, "row", ["raises"] + ["succeeds"] * 5, ROW_BYTES)
    assert Model.successes == 5


@pytest.mark.long
@pytest.mark.parametrize("fate", ["raises", "is rejected"])
def test_chunks_that_fail_together_may_exceed_a_frame(sim, tmp_path, fate):
    check_job(sim, tmp_path, "table", [fate] * 5 + ["succeeds"], 17 << 20)
