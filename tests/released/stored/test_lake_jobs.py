"""Incremental, replacing, partitioned and wide table jobs continue exactly if an earlier release began them."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import duckdb
import pyarrow.parquet
import pytest

from palm import Client
from tests.released.stored import lake_job
from tests.released.stored.shutdown import shut_down
from tests.released.trees import COMMITS, PREVIOUS, copy_for_release, released, releases_since
from tests.support.cluster import Cluster, Running, cluster, wait_until

__all__ = ["released"]  # a fixture

pytestmark = [
    pytest.mark.parametrize("release", releases_since("0.8.0")),
    pytest.mark.parametrize("direct", [True, pytest.param(False, marks=pytest.mark.long)], ids=["direct", "ordinary"]),
]

ROWS = 12_000
WAIT_S = 120


class Job:
    """The files and processes of a job. A process is `old` for the release, or `new` for the working tree."""

    def __init__(self, deployment: Cluster, client: Client, folder: Path, released: str, direct: bool) -> None:
        self.folder = folder
        self.options = {"name": "job", "function": "row", "source": {}, "out": "out", "sink": {}, "direct": direct}
        self._named_jobs = client.named_jobs
        self._deployment = deployment
        (folder / "in").mkdir()
        old_client = copy_for_release(lake_job.__file__, released, folder / "old")
        self._client_scripts = {"old": old_client, "new": lake_job.__file__}
        self.old_worker = self._serve(released)

    def add_file(self, ids: range, text_columns: int = 0) -> None:
        columns = {f"text{number}": [f"{id:400}" for id in ids] for number in range(text_columns)}
        pyarrow.parquet.write_table(pyarrow.table({"id": ids} | columns), self.folder / f"in/{ids[0]:05}.parquet")

    def finish(self, age: str, **options: object) -> None:
        client = self._start(age, **options)
        assert client.wait(WAIT_S) == 0, client.output

    def upgrade(self) -> Running:
        """Replace the release's worker, and return the new one."""
        shut_down(self._deployment, self.old_worker)
        return self._serve("")

    def upgrade_halfway(self, delivered_before: int = 0) -> None:
        """Let the release commit a part of the job, finish it with the working tree, and check each row."""
        (self.folder / "slow").touch()
        client = self._start("old")
        wait_until((self.folder / "reached").exists, WAIT_S, lambda: client.output)
        self.old_worker.interrupt()
        wait_until(lambda: self._delivered() > delivered_before, WAIT_S, lambda: client.output)
        client.kill()
        committed = self._delivered()
        (self.folder / "slow").unlink()

        new_worker = self.upgrade()
        self.finish("new")
        assert self.select("id, day") == [(id, id % 3) for id in range(ROWS)]
        pids = [pid for _, pid in self.select("DISTINCT chunk, pid")]
        assert len(pids) == self._delivered() > committed
        assert pids == [self.old_worker.pid] * committed + [new_worker.pid] * (len(pids) - committed)

    def select(self, columns: str, out: str = "out") -> list[tuple]:
        return duckdb.execute(f"SELECT {columns} FROM '{self.folder / out}/**/*.parquet' ORDER BY 1").fetchall()

    def _delivered(self) -> int:
        return self._named_jobs.info("job").ledger.delivered

    def _serve(self, script: str) -> Running:
        arguments = f"{lake_job.__file__}:Lake", "--name", "lake", "--allow-files", str(self.folder)
        worker = self._deployment.start("run", *arguments, script=script)
        worker.wait_for("serves at", within_s=WAIT_S)
        return worker

    def _start(self, age: str, **options: object) -> Running:
        return self._deployment.start(json.dumps(self.options | options), script=self._client_scripts[age], fresh=True)


@pytest.fixture
def job(released: str, direct: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Job]:
    monkeypatch.setenv("JOB_FOLDER", str(tmp_path))
    with cluster() as deployment, Client(deployment.endpoint, journal=str(tmp_path / "journal.db")) as client:
        yield Job(deployment, client, tmp_path, released, direct)


def test_incremental_job_continues_in_its_second_night(job: Job) -> None:
    job.options.update(source={"incremental": True}, sink={"partition_by": "day"})
    job.add_file(range(1000))
    job.finish("old")
    job.add_file(range(1000, ROWS))
    job.upgrade_halfway(delivered_before=1000)

    job.add_file(range(ROWS, ROWS + 10))
    job.finish("new")
    assert job.select("id") == [(id,) for id in range(ROWS + 10)]


@pytest.mark.parametrize("sink", [{"partition_by": "day"}, pytest.param({}, marks=pytest.mark.long)])
def test_replacing_job_continues_and_removes_the_earlier_output(job: Job, sink: dict) -> None:
    job.add_file(range(1000))
    job.finish("old", name="earlier", sink=sink)
    job.add_file(range(1000, ROWS))
    job.options.update(sink=sink | {"replace": True})
    job.upgrade_halfway()


@pytest.mark.parametrize("source", [{"chunk": 3000}, pytest.param({}, marks=pytest.mark.long)])
def test_wide_table_job_continues_with_the_same_chunks(job: Job, source: dict) -> None:
    """A row has 8 kB, so the limit on a chunk's size decides where it ends."""
    job.options.update(function="table", source=source)
    job.add_file(range(ROWS), text_columns=20)
    job.finish("old", name="uninterrupted", out="expected")
    job.upgrade_halfway()
    assert job.select("id, chunk") == job.select("id, chunk", "expected")


@pytest.mark.long
def test_job_with_select_continues_with_the_same_chunks(job: Job, release: str) -> None:
    """The size of the selected columns decides where a chunk ends."""
    if release == COMMITS["0.8.0"]:
        pytest.skip("release 0.8.0 lacks the option")
    job.options.update(function="table", source={"select": [*(f"text{number}" for number in range(10)), "id"]})
    job.add_file(range(ROWS), text_columns=20)
    job.finish("old", name="uninterrupted", out="expected")
    job.upgrade_halfway()
    assert job.select("id, chunk") == job.select("id, chunk", "expected")


def test_successor_that_the_release_began_continues(job: Job, release: str) -> None:
    if release == COMMITS["0.8.0"]:
        pytest.skip("release 0.8.0 lacks the option")
    earlier = {"name": "earlier", "source": {"incremental": True}}
    job.options.update(
        source={"incremental": True, "continues": "earlier", "select": ["id"]}, sink={"partition_by": "day"}
    )
    job.add_file(range(ROWS, ROWS + 10))
    job.finish("old", **earlier, out="before")
    job.add_file(range(ROWS), text_columns=1)
    job.upgrade_halfway()

    job.add_file(range(ROWS + 10, ROWS + 20))
    job.finish("new", **earlier, out="before")
    job.finish("old" if release == PREVIOUS else "new")
    job.add_file(range(ROWS + 20, ROWS + 30))
    job.finish("new", name="third", source={"incremental": True, "continues": "job"})
    assert sorted(job.select("id", "before") + job.select("id")) == [(id,) for id in range(ROWS + 30)]


def test_job_of_a_release_without_successors_gets_one(job: Job, release: str, direct: bool) -> None:
    """The successor has sent nothing after its first run."""
    if release != COMMITS["0.8.0"]:
        pytest.skip("later releases know the option")
    successor = {"name": "next", "direct": not direct, "source": {"incremental": True, "continues": "job"}}
    job.add_file(range(10))
    job.finish("old", source={"incremental": True})
    job.upgrade()
    job.finish("new", **successor)
    job.add_file(range(10, 20))
    job.finish("new", **successor)
    assert job.select("id") == [(id,) for id in range(20)]
