"""The previous release shares a journal and a cluster with file jobs that use blocks, and never gives wrong rows."""

from __future__ import annotations

import http.client
import json
import sqlite3
from contextlib import closing

import pytest

from tests.released.trees import PREVIOUS, SAME_MINOR, copy_for_release, released
from tests.released.upgrade import quick_job
from tests.released.upgrade.quick_job import REFUSED, ROWS
from tests.support.cluster import cluster

__all__ = ["released"]  # a fixture

against_previous = pytest.mark.parametrize("release", [PREVIOUS])

WAIT_S = 240


class Job:
    """The job of `quick_job.py`. A process is `old` for the release, or `new` for the working tree."""

    def __init__(self, deployment, folder, released):
        self._deployment, self._folder = deployment, folder
        self._servers = {"old": released, "new": ""}
        old_client = copy_for_release(quick_job.__file__, released, folder / "old")
        self._clients = {"old": old_client, "new": quick_job.__file__}
        (folder / "in.csv").write_text("id,cents\n" + "".join(f"{id},{id}\n" for id in range(ROWS)))

    def serve(self, age):
        arguments = f"{quick_job.__file__}:Shop", "--name", "shop"
        self._deployment.start("run", *arguments, script=self._servers[age]).wait_for("serves at", within_s=WAIT_S)

    def do(self, age, action):
        """Return whether the action has succeeded, and its output."""
        process = self._deployment.start(str(self._folder), action, script=self._clients[age], fresh=True)
        return process.wait(WAIT_S) == 0, process.output

    def begin(self, age):
        (self._folder / "stop").touch()
        has_succeeded, output = self.do(age, "run")
        assert not has_succeeded and "stopped" in output, output

    def finish(self, age):
        has_succeeded, output = self.do(age, "run")
        assert has_succeeded, output
        lines = [line for file in (self._folder / "out").glob("*.jsonl") for line in file.read_text().splitlines()]
        assert sorted(json.loads(line)["id"] for line in lines) == [id for id in range(ROWS) if id != REFUSED]

    def on_dashboard(self, age):
        """Return the job as a gateway's dashboard gets it."""
        options = "--port", "0", "--journal", f"sqlite:///{self._folder}/journal.db"
        gateway = self._deployment.start("gateway", *options, script=self._servers[age])
        ready = gateway.wait_for("serves at", within_s=WAIT_S)
        address = ready.partition("serves at http://")[2].split()[0].rstrip("/")
        with closing(http.client.HTTPConnection(address, timeout=WAIT_S)) as connection:
            connection.request("GET", "/events")
            line = next(line for line in connection.getresponse() if b'"named_jobs"' in line)
        [job] = json.loads(line.removeprefix(b"data:"))["named_jobs"]
        return job

    def is_marked(self):
        with closing(sqlite3.connect(self._folder / "journal.db")) as journal:
            [(source,)] = journal.execute("SELECT source FROM palm_jobs")
        return "blocks)" in source


@pytest.fixture
def job(released, tmp_path):
    with cluster() as deployment:
        yield Job(deployment, tmp_path, released)


@against_previous
def test_previous_release_refuses_a_job_with_blocks_and_shows_no_wrong_rows(job):
    job.serve("new")
    job.begin("new")

    has_succeeded, output = job.do("old", "run")
    assert not has_succeeded and "JobChanged" in output
    job.finish("new")

    shown = [line for line in job.do("old", "outcomes")[1].splitlines() if line.startswith("row ")]
    assert shown == job.do("new", "outcomes")[1].splitlines()[: len(shown)]
    listed = job.on_dashboard("old")
    assert [listed[key] for key in ("state", "sent", "delivered", "failed")] == ["finished", ROWS, ROWS - 1, 1]
    assert job.do("old", "retry")[0] and not job.do("old", "run")[0]
    job.finish("new")


@against_previous
@pytest.mark.long
@pytest.mark.parametrize(("first_client", "worker"), [("old", "new"), ("new", "old")])
def test_job_stays_row_by_row_if_the_previous_release_began_it_or_serves_it(job, first_client, worker):
    job.serve(worker)
    job.begin(first_client)

    job.finish("new")

    assert not job.is_marked()
    assert job.do("old", "outcomes") == job.do("new", "outcomes")


@pytest.mark.parametrize("release", SAME_MINOR.values())
@pytest.mark.parametrize(("first", "second"), [("old", "new"), pytest.param("new", "old", marks=pytest.mark.long)])
def test_releases_with_blocks_continue_each_others_jobs(job, first, second):
    job.serve(first)
    job.begin(first)

    job.finish(second)

    assert job.is_marked()
    assert job.do("old", "outcomes") == job.do("new", "outcomes")
