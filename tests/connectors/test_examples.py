"""The resumable batch and the Redis Streams connector in examples/, on real processes and in the simulator."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import redis
from fsspec.implementations.memory import MemoryFileSystem

from palm import Client, Files, Query, Table
from palm.process.palm_command import environment
from palm.testing import Simulation
from tests.manual.test_examples import EXAMPLES, load
from tests.support import forked
from tests.support.cluster import Cluster, wait_until


def serve_sales(sim: Simulation) -> None:
    sys.path.insert(0, str(EXAMPLES / "batch"))
    try:
        import sales
    finally:
        sys.path.pop(0)
    sim.serve(sales.Parse, name="parse")
    sim.serve(sales.Enrich, name="enrich", instances=2)


def test_the_batch_loads_its_samples_in_the_simulator(capsys: pytest.CaptureFixture[str]) -> None:
    with Simulation(seed=1) as sim:
        serve_sales(sim)
        client = sim.client()
        assert load("batch/nightly.py").main(client)[:3] == (6, 5, 1)
        run = client.run("check", Query('SELECT "order", amount FROM sales'), "enrich.euros", max_failures=None)
        rows = [outcome.payload for outcome in run.outcomes()]
    assert rows == [
        b'{"order":%d,"amount":%r}' % row
        for row in {1001: 108.0, 1002: 80.5, 1003: 18.0, 1004: 42.0, 1006: 76.5}.items()
    ]
    assert "could not convert string to float: 'n/a'" in capsys.readouterr().out


def test_a_bucket_of_csv_files_is_loaded_into_a_table(monkeypatch: pytest.MonkeyPatch) -> None:
    """A copy of fsspec's memory filesystem is registered for s3:// URLs."""

    class Bucket(MemoryFileSystem):
        store, pseudo_dirs = {}, [""]

        @classmethod
        def _strip_protocol(cls, path: str) -> str:
            return super()._strip_protocol(path.removeprefix("s3://"))

    monkeypatch.setitem(sys.modules["fsspec.registry"]._registry, "s3", Bucket)
    Bucket().pipe({f"/in/{path.name}": path.read_bytes() for path in (EXAMPLES / "batch/in").iterdir()})
    with Simulation(seed=1) as sim:
        serve_sales(sim)
        client = sim.client()
        run = client.run(
            "nightly", Files("s3://in/*.csv"), ["parse.row", "enrich.euros"], into=Table("sales"), max_failures=None
        )
        assert [len(outcome.results) for outcome in run.outcomes()] == [1, 1, 1, 1, 0, 1]


def test_the_batch_loads_each_row_once_although_it_is_killed(letters: Cluster, tmp_path: Path) -> None:
    count = 15_000
    for part in range(3):
        rows = (f"{n},c,{n}.00,EUR\n" for n in range(part, count, 3))
        (tmp_path / f"{part}.csv").write_text("order,customer,amount,currency\n" + "".join(rows))
    for name in ("Parse", "Enrich"):
        letters.serve(script=f"{EXAMPLES}/batch/sales.py:{name}")

    def start() -> subprocess.Popen[bytes]:
        command = [sys.executable, str(EXAMPLES / "batch/nightly.py"), "*.csv"]
        return forked.Popen(command, cwd=tmp_path, env={**environment(), "PALM_ETCD": letters.endpoint})

    with Client(letters.endpoint, journal=str(tmp_path / "shop.db")) as client, start() as first:
        try:
            wait_until(lambda: any(job.ledger.delivered for job in client.named_jobs.list()), 60, lambda: "no progress")
        finally:
            first.kill()
    with start() as second:
        assert second.wait(120) == 0
    with closing(sqlite3.connect(tmp_path / "shop.db")) as db:
        assert sorted(db.execute('SELECT "order", amount FROM sales')) == [(n, n) for n in range(count)]


def check_relay(client: Client, url: str, server: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The sink fails once after it has written, so the second run repeats those results under the same ids."""
    relay = load("redis_streams/relay.py")
    ids = [server.xadd("lines", {"data": f"Line {number}!"}) for number in range(20)]
    write = relay.RedisStream.write

    def write_and_fail(self: Any, output: Any) -> None:
        write(self, output)
        raise ConnectionError("the reply was lost")

    with monkeypatch.context() as patch, pytest.raises(ConnectionError, match="the reply was lost"):
        patch.setattr(relay.RedisStream, "write", write_and_fail)
        relay.main(client, url)
    assert relay.main(client, url, follow=False).delivered == 20
    written = [(fields[b"id"], fields[b"data"]) for _, fields in server.xrange("clean")]
    assert len(written) > 20 and set(written) == {(id, b"line %d" % number) for number, id in enumerate(ids)}
    assert server.xlen("lines") == 0


def test_redis_streams_on_real_processes(
    letters: Cluster, redis_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    letters.serve(script=str(EXAMPLES / "text/clean.py"))
    with Client(letters.endpoint, journal=str(tmp_path / "journal.db")) as client:
        check_relay(client, redis_url, redis.Redis.from_url(redis_url), monkeypatch)


def test_redis_streams_in_the_simulator(monkeypatch: pytest.MonkeyPatch) -> None:
    with Simulation(seed=1) as sim:
        server = sim.redis("redis://cache:6379")
        sim.serve(load("text/clean.py").Clean, name="clean")
        check_relay(sim.client(), "redis://cache:6379", server, monkeypatch)
