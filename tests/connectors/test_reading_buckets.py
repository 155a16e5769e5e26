"""Jobs read and list a distant bucket in few round trips, download each file about once, and notice changes."""

from __future__ import annotations

import asyncio
import gzip
import json
import time
import tracemalloc
from collections import Counter
from random import Random

import pytest

import palm
from palm import ConnectorError, Files
from palm.connectors.files.storage import read_ahead
from palm.connectors.files.storage.downloads import download
from palm.connectors.files.storage.locations import Location
from palm.direct.client import sizing
from palm.errors import Forbidden
from palm.testing import Simulation
from tests.connectors.test_concurrency import simulated
from tests.connectors.test_failing_requests import running_store, s3  # noqa: F401  # fixtures
from tests.connectors.test_reading_files import read
from tests.direct.buckets import ROOT, in_turn, object_store
from tests.support.examples_from_seeds import random_examples

both_kinds = pytest.mark.parametrize("direct", [False, True], ids=["ordinary", "direct"])


class Rows(palm.RegisteredServer):
    def plain(self, row: dict) -> int:
        time.sleep(row["work_s"])
        return row["id"]

    @palm.function(concurrency=4)
    async def concurrent(self, row: dict) -> int:
        await asyncio.sleep(row["work_s"])
        return row["id"]


class Sums(palm.MapReduceServer):
    def map(self, row: dict) -> list[tuple[int, int]]:
        return [(0, row["id"])]

    def add(self, left: int, right: int) -> int:
        return left + right


@pytest.fixture
def store():
    with object_store() as opened:
        opened.delay_s = lambda: 0.015
        yield opened


def lines(ids, work_s=0, padding=0):
    return "".join(json.dumps({"id": id, "work_s": work_s, "text": "x" * padding}) + "\n" for id in ids).encode()


def serve(sim, instances=1):
    sim.serve(Rows, name="rows", instances=instances, allow_files=[ROOT, sim.folder])
    sim.run(2)


def run_job(sim, direct, glob="in/*", function="plain", **options):
    """Return the sorted results."""
    source, sink = Files(f"{ROOT}/{glob}", **options), Files(sim.folder / "out/{id}.jsonl")
    run = sim.client().run("job", source, f"rows.{function}", into=sink, direct=direct, max_failures=None)
    assert not run.ledger.failed
    return sorted(int(line) for path in sim.folder.glob("out/*.jsonl") for line in path.read_text().split())


@both_kinds
@pytest.mark.parametrize("incremental", [False, True])
def test_small_files_are_downloaded_together(sim, store, direct, incremental):
    """Unlike S3, this store needs a HEAD to show the ETag of a download."""
    for id in range(100):
        store.put(f"in/f{id:03}.jsonl", lines([id]))
    serve(sim)
    assert run_job(sim, direct, incremental=incremental) == list(range(100))
    requests = store.select(prefix="in/f")
    assert Counter(request.operation for request in requests) == {"read": 100, "head": 100}
    assert in_turn(requests) <= 12 and store.most_at_once <= 32


def test_later_turns_repeat_no_request_for_the_glob_or_the_files_ahead(sim, store, monkeypatch):
    monkeypatch.setattr(sizing, "RUN_S", 0.3)
    for id in range(100):
        store.put(f"in/f{id:03}.jsonl", lines([id], work_s=0.01))
    serve(sim)
    assert run_job(sim, True) == list(range(100))
    turns = len(list(sim.folder.glob("out/*.jsonl")))
    assert turns > 3 and len(store.select(prefix="in/f")) <= 200 + 2 * turns
    assert not any(request.process.startswith("rows") for request in store.select(prefix="in/*"))


def test_turn_does_not_fetch_the_files_that_it_has_no_time_for(sim, store):
    """With slow downloads the window is large, and other workers get much of the rest."""
    store.delay_s = lambda: 0.15
    for id in range(80):
        store.put(f"in/{id:02}.jsonl", lines([id], work_s=0.04))
    serve(sim, 6)
    assert run_job(sim, True) == list(range(80))
    assert len(store.select("read")) <= 1.1 * 80


def test_map_reduce_downloads_its_tables_together(sim, store, monkeypatch):
    monkeypatch.setattr(sizing, "MAX_SPLIT_FILES", 1)
    for id in range(10):
        store.put(f"in/{id}.jsonl", lines([id]))
    sim.serve(Sums, name="sums", allow_files=[ROOT])
    sim.client().run("job", Files(f"{ROOT}/in/*"), "sums.add", into=Files(f"{ROOT}/out/{{id}}.jsonl"), direct=True)
    assert store.lines_in("out") == [b"[0,45]"]
    downloads = store.select("read", "out/")
    assert (len(downloads), in_turn(downloads)) == (10, 1)


def test_connection_limit_of_the_user_limits_the_requests(s3):  # noqa: F811  # the fixture
    options = {"key": "a", "secret": "b", "endpoint_url": s3.url, "config_kwargs": {"max_pool_connections": 3}}
    location = Location(f"s3://{s3.bucket}/in/*", options)
    assert location.max_requests == 3


def test_small_file_on_s3_takes_one_request(s3, monkeypatch):  # noqa: F811  # the fixture
    monkeypatch.setattr(read_ahead, "FRESH_S", 3600)
    files = {"a [1]?.jsonl": lines([1]), "b.jsonl.gz": gzip.compress(lines([2])), "c.csv": b"id\n3\n", "d.jsonl": b""}
    for name, content in files.items():
        s3.put(f"in/{name}", content)
    requests = []
    s3.refusal = lambda request: requests.append((request.method, request.path.rpartition("/")[2]))
    assert [int(json.loads(row)["id"]) for row in read(s3.files("in/*"))[0]] == [1, 2, 3]
    assert sorted(request for request in requests if request[1] in files) == [("GET", name) for name in files]


def test_download_from_s3_refuses_another_version(s3):  # noqa: F811  # the fixture
    s3.put("in/a", b"old")
    location = s3.files("in/*")._locate(is_output=False)
    [file] = location.matches()
    assert download(location, file._replace(etag=file.etag.strip('"')), 1, 3) == b"ld"
    s3.put("in/a", b"new")
    with pytest.raises(OSError, match="has changed"):
        download(location, file, 0, 3)


@pytest.mark.parametrize(("suffix", "compress"), [("", bytes), (".gz", gzip.compress)])
def test_large_text_file_is_downloaded_once(store, monkeypatch, suffix, compress):
    monkeypatch.setattr(read_ahead, "MAX_AHEAD_BYTES", 0)
    store.put(f"in/a.jsonl{suffix}", content := compress(lines(range(5000))))
    assert len(read(Files(f"{ROOT}/in/*"))[0]) == 5000
    assert store.served_bytes == len(content)


@both_kinds
def test_folders_are_listed_together_and_once_and_no_deeper_than_the_glob(sim, store, direct):
    for id in range(60):
        store.put(f"in/{id % 3}/{id}/a.jsonl", lines([id]))
        store.put(f"in/{id % 3}/{id}/deeper/b.jsonl", b"")
    serve(sim)
    assert run_job(sim, direct, "in/*/*/*.jsonl") == list(range(60))
    listings = store.select("list")
    assert (len(listings), in_turn(listings)) == (1 + 3 + 60, 4)


def test_slow_concurrent_function_does_not_look_fast_at_the_start_of_a_turn(sim, store):
    for id in range(40):
        store.put(f"in/{id:02}.jsonl", lines([id], work_s=3))
    serve(sim, 3)
    assert run_job(sim, True, function="concurrent") == list(range(40))
    assert len(store.select("read")) < 1.3 * 40


@both_kinds
@random_examples(3)
def test_downloads_do_not_grow_for_a_slow_function(direct, seed):
    rng = Random(seed)
    files, rows, work_s = rng.choice([40, 100]), rng.choice([1, 4]), rng.choice([0.01, 0.1, 0.5, 3])
    with object_store() as store, Simulation(seed=seed) as sim:
        store.make_distant(rng)
        padding = rng.choice([0, 20_000])
        for first in range(0, files * rows, rows):
            store.put(f"in/{first:03}.jsonl", lines(range(first, first + rows), work_s, padding))
        serve(sim, rng.choice([1, 2, 3]))
        assert run_job(sim, direct, function=rng.choice(["plain", "concurrent"])) == list(range(files * rows))
    assert store.served_bytes < 1.3 * sum(map(len, store.objects.values()))


@both_kinds
@random_examples(5)
def test_files_that_change_after_the_listing_are_read_in_their_new_version(direct, seed):
    """Other downloads fail once. The second run must not take the new versions for changes."""
    rng = Random(seed)
    versions = {f"in/f{number:02}.jsonl": [100 + number] for number in range(30)}
    changing, failing = set(rng.sample(list(versions), 4)), set(rng.sample(list(versions), 4))

    def on_request(request):
        name = request.name
        if name in changing:
            changing.remove(name)
            versions[name] = [versions[name][0] + step for step in (100, 200)][: rng.randrange(3)]
            store.put(name, lines(versions[name]))
        elif name in failing:
            failing.remove(name)
            raise OSError("SlowDown")

    failing -= changing
    with object_store() as store, Simulation(seed=seed) as sim:
        store.make_distant(rng)
        store.on_request = on_request
        for name, ids in versions.items():
            store.put(name, lines(ids))
        serve(sim, 2)
        incremental = rng.random() < 0.5
        for _ in range(2):
            assert run_job(sim, direct, incremental=incremental) == sorted(sum(versions.values(), []))
    assert not changing and not failing


def test_file_that_changes_long_after_its_download_is_downloaded_again(store):
    for id in range(5):
        store.put(f"in/{id}.jsonl", b"1\n")

    def check():
        source, position, payloads = Files(f"{ROOT}/in/*", chunk=10), None, []
        while batch := source.read(position):
            position = batch.position
            payloads += batch.payloads
            if len(payloads) == 2:
                time.sleep(60)
                assert store.select("read", "in/4")
                store.put("in/4.jsonl", b"2\n")
        assert list(map(int, payloads)) == [1, 1, 1, 1, 2]

    simulated(check)


@both_kinds
def test_error_names_the_first_file_that_cannot_be_read(sim, store, direct):
    def on_request(request):
        if request.operation == "read" and request.name >= "in/5":
            raise PermissionError("archived")

    for id in range(10):
        store.put(f"in/{id}.jsonl", lines([id]))
    store.on_request = on_request
    serve(sim)
    with pytest.raises(ConnectorError, match=r"5\.jsonl in .* cannot be read: archived"):
        run_job(sim, direct)


def test_worker_does_not_fetch_a_file_that_it_may_not_read(sim, store):
    for name in "a", "b", "c/%2e%2e/d":
        store.put(f"in/{name}.jsonl", lines([1]))
    serve(sim)
    with pytest.raises(Forbidden):
        run_job(sim, True, "in/**")
    assert store.select("read", "in/b") and not store.select(prefix="in/c")


def test_window_is_limited_in_bytes(store, monkeypatch):
    monkeypatch.setattr(read_ahead, "MAX_AHEAD_BYTES", 500)
    for id in range(40):
        store.put(f"in/{id}", bytes(100))

    def check():
        location = Location(f"{ROOT}/in/*", {})
        ahead = read_ahead.ReadAhead(location, location.matches(), lambda file: download(location, file, 0, 100))
        assert max(ahead.take(index) and store.served_bytes - 100 * index for index in range(40)) == 500

    simulated(check)


def test_worker_does_not_keep_the_files_that_it_has_finished(sim, store):
    content = lines([1], padding=200_000)
    for id in range(50):
        store.put(f"in/{id}.jsonl", content)
    serve(sim)
    tracemalloc.start()
    try:
        run_job(sim, True)
        kept = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*/direct/worker/*")])
    finally:
        tracemalloc.stop()
    assert sum(trace.size for trace in kept.traces) < len(content)
