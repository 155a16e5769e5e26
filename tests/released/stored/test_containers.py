"""Two Azure containers are two places, and the jobs of releases that took them for one continue."""

from __future__ import annotations

import json
import subprocess
import sys
from itertools import product
from pathlib import Path

import pyarrow.parquet
import pytest
from fsspec.registry import _registry

from palm import Client, Files, JobChanged, Merge
from palm.errors import BadRequest
from palm.named_jobs.azure_containers import as_stored
from tests.released.stored import container_job
from tests.released.stored.container_job import Azure, Rows, load
from tests.released.stored.shutdown import shut_down
from tests.released.trees import COMMITS, PREVIOUS, copy_for_release, released
from tests.support.cluster import cluster

__all__ = ["released"]  # a fixture

WAIT_S = 120


@pytest.fixture
def azure(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(_registry, "abfss", Azure)
    put("shop/in/a", 1)
    put("web/in/a", 9)


@pytest.fixture
def client(azure, sim):
    sim.serve(Rows, name="rows", allow_files=[f"abfss://{name}@account" for name in ("shop", "web", "lake")])
    return sim.client()


def put(name, number):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(f"{name}.jsonl").write_text(json.dumps({"n": number}))


def numbers_in(container):
    return sorted(pyarrow.parquet.read_table(f"{container}/out")["n"].to_pylist())


@pytest.mark.parametrize("direct", [False, True])
def test_job_refuses_another_container(client, direct):
    load(client, direct=direct)
    for role, former in ("source", "shop"), ("sink", "lake"):
        with pytest.raises(JobChanged, match=f"was .*//{former}@account.* but is now .*//web@account"):
            load(client, direct=direct, **{role: "web"})
    for _ in "before", "after":  # the successor exists, but has sent nothing
        with pytest.raises(BadRequest, match="in the container 'shop', and not in 'web'"):
            load(client, "next", "web", continues="job", direct=direct)
        load(client, "next", continues="job", direct=direct)
    put("shop/in/b", 2)
    load(client, direct=direct)
    load(client, "next", continues="job", direct=direct)
    assert numbers_in("lake") == [1, 2]


@pytest.mark.parametrize(("file", "replace"), [("all", False), ("{id}", False), ("{id}", True)])
def test_job_writes_the_same_path_in_two_containers(client, file, replace):
    sinks = [Files(f"abfss://{name}@account/out/{file}.parquet", replace=replace) for name in ("shop", "web")]
    if replace:
        for number, sink in enumerate(sinks):
            client.run(f"old-{number}", [{"n": 0}], "rows.same", into=sink)
    client.run("job", [{"n": 1}], "rows.same", into=sinks)
    assert numbers_in("shop") == numbers_in("web") == [1]


def test_job_without_a_container_continues_if_a_subclass_rewords_its_description(client):
    class Orders(Files):
        def describe(self):
            return super().describe().replace("Files", "Orders")

    class AsReleased(Orders):
        def describe(self):
            return super().describe().replace("shop@", "")

    def run(kind, container):
        return client.run("job", kind(f"abfss://{container}@account/in/*.jsonl", incremental=True), "rows.same")

    assert [run(kind, "shop").ledger.sent for kind in (AsReleased, Orders, Orders)] == [1, 1, 1]
    with pytest.raises(JobChanged):
        run(Orders, "web")


def test_description_has_the_container_but_no_credentials():
    kept = {"shop@": "shop@", "$web@": "$web@", "ann:secret@": "", "c2VjcmV0==@": "", "shop@secret@": ""}
    for start, user in product(["abfs://", "abfss://", "az://", "zip://*.csv::abfss://"], kept):
        files = Files(f"{start}{user}account/a?sig=secret")
        assert files.describe() == f"Files('{start}{kept[user]}account/a?')"
        assert as_stored(Merge(a=files).describe()) == f"Merge(a=Files('{start}account/a?'))"
    assert Files("https://token@127.0.0.1/a").describe() == "Files('https://127.0.0.1/a')"
    assert as_stored("MyFiles('abfss://shop@account')") == "MyFiles('abfss://shop@account')"


@pytest.mark.long
@pytest.mark.parametrize(
    ("release", "ages"),
    [
        (COMMITS["0.9.0"], "old new new new"),
        (COMMITS["0.9.0"], "old old old new"),
        (PREVIOUS, "old new old new"),
        (PREVIOUS, "new old new old"),
    ],
)
def test_job_and_its_successor_continue_on_another_release(azure, released, ages):
    """The job runs twice, and then its successor does."""
    old_client = copy_for_release(container_job.__file__, released, Path("old"))
    jobs = [{}] * 2 + [{"name": "next", "continues": "job"}] * 2
    with cluster() as deployment:
        for number, (job, age) in enumerate(zip(jobs, ages.split(), strict=True), 2):
            arguments = "run", f"{container_job.__file__}:Rows", "--name", "rows"
            worker = deployment.start(*arguments, script=released if age == "old" else "")
            worker.wait_for("serves at", within_s=WAIT_S)
            put(f"shop/in/{number}", number)
            published = {file: file.stat().st_ino for file in Path().glob("lake/out/*.parquet")}
            if age == "old":
                arguments = json.dumps(job | {"standby": True}), deployment.endpoint
                subprocess.run([sys.executable, old_client, *arguments], check=True, timeout=WAIT_S)
            else:
                with Client(deployment.endpoint, journal="journal.db") as client:
                    load(client, **job)
                    with pytest.raises(JobChanged):
                        load(client, source="web", **job)
            assert numbers_in("lake") == list(range(1, number + 1))
            assert {file: file.stat().st_ino for file in published} == published, "a lost schema rewrites the files"
            shut_down(deployment, worker)
