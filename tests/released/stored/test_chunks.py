"""Release 0.7.0 ends the chunks of a Parquet file at other rows, yet a job that it began has each row once."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path

import pyarrow.parquet
import pytest

from palm import Client
from tests.released.stored import chunk_job
from tests.released.stored.shutdown import shut_down
from tests.released.trees import COMMITS, PREVIOUS, copy_for_release, released
from tests.support.cluster import Cluster, Running, cluster, wait_until

__all__ = ["released"]  # a fixture

pytestmark = pytest.mark.parametrize("release", [COMMITS["0.7.0"], PREVIOUS])

ROWS = 12_000
WAIT_S = 120


class Job:
    """The files and processes of a job. A process is `old` for the release, or `new` for the working tree."""

    def __init__(self, deployment: Cluster, client: Client, folder: Path, released: str) -> None:
        self.folder, self.named_jobs = folder, client.named_jobs
        self.deployment = deployment
        self._server_scripts = {"old": released, "new": ""}
        old_client = copy_for_release(chunk_job.__file__, released, folder / "old")
        self._client_scripts = {"old": old_client, "new": chunk_job.__file__}
        # Only JSON repeats the long name in each row, so only the chunks of 0.7.0 end early, after about 680 rows.
        table = pyarrow.table({"id": range(ROWS), "x" * 6000: [os.urandom(64) for _ in range(ROWS)]})
        pyarrow.parquet.write_table(table, folder / "in.parquet")

    def serve(self, *ages: str) -> list[Running]:
        arguments = f"{chunk_job.__file__}:Chunks", "--name", "chunks", "--allow-files", str(self.folder)
        workers = []
        for age in ages:
            workers.append(self.deployment.start("run", *arguments, script=self._server_scripts[age]))
            workers[-1].wait_for("serves at", within_s=WAIT_S)
        return workers

    def start(self, age: str, kind: str) -> Running:
        return self.deployment.start(kind, script=self._client_scripts[age], fresh=True)

    def check_ending(self, client: Running) -> None:
        assert client.wait(WAIT_S) == 0, client.output
        lines = [line for file in self.folder.glob("out/*.jsonl") for line in file.read_text().splitlines()]
        assert sorted(json.loads(line)["id"] for line in lines) == list(range(ROWS))


@pytest.fixture
def job(released: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Job]:
    monkeypatch.setenv("JOB_FOLDER", str(tmp_path))
    with cluster() as deployment, Client(deployment.endpoint, journal=str(tmp_path / "journal.db")) as client:
        yield Job(deployment, client, tmp_path, released)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["direct", "ordinary"])
def test_job_that_the_release_began_has_each_row_once(job: Job, kind: str) -> None:
    """Two workers share the file, and drain in the middle of their parts."""
    (job.folder / "slow").touch()
    workers, client = job.serve("old", "old"), job.start("old", kind)
    wait_until(lambda: len(list(job.folder.glob("reached-*"))) == 2, WAIT_S, lambda: client.output)
    for worker in workers:
        worker.interrupt()
    assert [worker.wait(WAIT_S) for worker in workers] == [0, 0]
    wait_until(lambda: job.named_jobs.info("job").ledger.delivered > 0, WAIT_S, lambda: client.output)
    shut_down(job.deployment, client)
    assert job.named_jobs.info("job").ledger.delivered < ROWS // 1000

    (job.folder / "slow").unlink()
    job.serve("new")
    job.check_ending(job.start("new", kind))
