"""The releases that lack `select=` never read the other columns of a job that has it."""

from __future__ import annotations

import json
import os
import pickle
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pyarrow.parquet
import pytest

from palm import Files
from tests.released import select_job
from tests.released.test_together import RELEASES, released
from tests.support.cluster import Cluster, Running, cluster, wait_until

__all__ = ["released"]  # a fixture

pytestmark = pytest.mark.parametrize("release", [pytest.param(RELEASES[6], marks=pytest.mark.long), RELEASES[7]])

ROWS = 1_000
WAIT_S = 120


class Job:
    """The files and processes of a job. A process is `old` for the release, or `new` for the working tree."""

    def __init__(self, deployment: Cluster, folder: Path, released: str) -> None:
        self.folder = folder
        self._deployment = deployment
        self._server_scripts = {"old": released, "new": ""}
        (folder / "old").mkdir()
        (folder / "old/palm").symlink_to(Path(released).with_name("palm"))  # a script imports the package beside it
        self._client_scripts = {"old": shutil.copy(select_job.__file__, folder / "old"), "new": select_job.__file__}
        table = pyarrow.table({"id": range(ROWS), "photo": [os.urandom(2_000) for _ in range(ROWS)]})
        pyarrow.parquet.write_table(table, folder / "in.parquet", row_group_size=100)

    def serve(self, age: str) -> Running:
        arguments = f"{select_job.__file__}:Rows", "--name", "rows", "--allow-files", str(self.folder)
        worker = self._deployment.start("run", *arguments, script=self._server_scripts[age])
        worker.wait_for("serves at", within_s=WAIT_S)
        return worker

    def start(self, age: str, kind: str) -> Running:
        return self._deployment.start(kind, script=self._client_scripts[age], fresh=True)

    def finish(self, kind: str) -> set[int]:
        """Run the job, check its rows, and return the workers that have made them."""
        client = self.start("new", kind)
        assert client.wait(WAIT_S) == 0, client.output
        rows = [json.loads(line) for file in self.folder.glob("out/*.jsonl") for line in file.read_text().splitlines()]
        pids = {row.pop("pid") for row in rows}
        assert sorted(rows, key=lambda row: row["id"]) == [{"id": id} for id in range(ROWS)]
        return pids


def check_refusal(client: Running, reason: str) -> None:
    assert client.wait(WAIT_S) == 1 and reason in client.output, client.output


@pytest.fixture
def job(released: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Job]:
    monkeypatch.setenv("JOB_FOLDER", str(tmp_path))
    with cluster() as deployment:
        yield Job(deployment, tmp_path, released)


def test_earlier_worker_gets_no_splits_and_earlier_client_refuses_the_job(job: Job) -> None:
    job.serve("old")
    check_refusal(job.start("new", "direct"), "lacks select=")
    new_worker = job.serve("new")
    assert job.finish("direct") == {new_worker.pid}
    check_refusal(job.start("old", "direct"), "JobChanged")


@pytest.mark.long
def test_earlier_worker_does_not_take_over_from_one_that_dies(job: Job) -> None:
    (job.folder / "slow").touch()
    old_worker, new_worker = job.serve("old"), job.serve("new")
    client = job.start("new", "direct")
    wait_until((job.folder / "reached").exists, WAIT_S, lambda: client.output)
    new_worker.kill()
    check_refusal(client, "lacks select=")
    (job.folder / "slow").unlink()
    job.serve("new")
    assert old_worker.pid not in job.finish("direct")


@pytest.mark.long
def test_ordinary_job_runs_on_an_earlier_worker_but_not_with_an_earlier_client(job: Job) -> None:
    old_worker = job.serve("old")
    assert job.finish("ordinary") == {old_worker.pid}
    check_refusal(job.start("old", "ordinary"), "JobChanged")


def test_release_loads_a_pickled_source_only_if_it_has_no_select(released: str) -> None:
    pickles = pickle.dumps(Files("/in.parquet")) + pickle.dumps(Files("/in.parquet", select=["id"]))
    program = "import pickle, sys; print(pickle.load(sys.stdin.buffer)); print(pickle.load(sys.stdin.buffer))"
    ended = subprocess.run(
        [sys.executable, "-c", program], input=pickles, cwd=Path(released).parent, capture_output=True
    )
    assert ended.stdout == b"Files('/in.parquet')\n" and b"Selection" in ended.stderr
