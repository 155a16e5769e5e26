"""Calls, tasks and a named job lose nothing while each process of the previous release is replaced in turn."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

import palm
from tests.released.trees import COMMITS, PREVIOUS, copy_for_release, released
from tests.released.upgrade import shop
from tests.support.cluster import Cluster, Running, cluster, wait_until

__all__ = ["released"]  # a fixture

WAIT_S = 120
BOTH_RELEASES = {list(COMMITS)[-1], palm.__version__}


def values_in(*files: Path) -> list[Any]:
    """Read JSON lines, except one that is still being written."""
    return [json.loads(line) for file in files if file.exists() for line in file.read_text().split("\n")[:-1]]


class Shop:
    """The processes of `shop.py`. The `script` of a server is the release's command, or "" for the working tree."""

    def __init__(self, deployment: Cluster, client: palm.Client) -> None:
        self._deployment, self._client = deployment, client
        self.clients: dict[str, Running] = {}
        """The clients that must keep running."""

    def serve(self, server: str, script: str) -> Running:
        journal = ["--journal", f"sqlite:///{shop.file('journal.db')}"] if server == "Accounts" else []
        instance = self._deployment.start("run", f"{shop.__file__}:{server}", *journal, script=script)
        instance.wait_for("serves at", within_s=WAIT_S)
        return instance

    def start_client(self, name: str, script: str, *arguments: str) -> None:
        self.clients[name] = self._deployment.start(*arguments, script=script)

    def stop_client(self, name: str, flag: str) -> None:
        client = self.clients.pop(name)
        shop.file(flag).touch()
        assert client.wait(WAIT_S) == 0, client.output

    def replace(self, old: Running, server: str) -> None:
        """Start a successor, and then stop the old instance. All work must advance after both steps."""
        self.serve(server, "")
        self.wait_for_progress()
        old.interrupt()
        assert old.wait(WAIT_S) == 0, old.output
        self.wait_for_progress()

    def wait_for_progress(self) -> None:
        """Wait until every kind of work has advanced by more than a batch."""
        before = self._progress()
        wait_until(
            lambda: all(done > before[kind] + shop.BATCH for kind, done in self._progress().items()),
            WAIT_S,
            lambda: f"the progress was {before}, and is {self._progress()}",
        )

    def _progress(self) -> dict[str, int]:
        for client in self.clients.values():
            assert client.process.poll() is None, client.output
        progress = {name: len(values_in(shop.file(name))) for name in ("orders-0", "orders-1", "shipments")}
        return progress | {"job": sum(job.ledger.delivered for job in self._client.named_jobs.list())}


def numbers_of(results: Iterable[dict]) -> list[int]:
    """Return the numbers in the results, after checking that each release has computed some."""
    results = list(results)
    assert {result["release"] for result in results} == BOTH_RELEASES
    return [result["number"] for result in results]


@pytest.mark.timeout(600)  # it starts fifteen processes, one after another
@pytest.mark.parametrize("release", [PREVIOUS])
def test_rolling_upgrade_loses_and_repeats_nothing(
    released: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client of each release places orders throughout. The job's client is killed halfway, so that each release's
    client runs it on instances of both. The store is only in memory, so it must pass from the old replicas to the new.
    """
    monkeypatch.setenv("SHOP_FOLDER", str(tmp_path))
    old_script = copy_for_release(shop.__file__, released, tmp_path / "old")
    with cluster() as deployment, palm.Client(deployment.endpoint, journal=str(tmp_path / "journal.db")) as client:
        running = Shop(deployment, client)
        primary, backup = (running.serve("Accounts", released) for _ in range(2))
        leader, worker, last_worker = (running.serve("Squares", released) for _ in range(3))
        running.start_client("old orders", old_script, "orders", "0")
        running.start_client("new orders", shop.__file__, "orders", "1")
        running.start_client("old job", old_script, "job")
        running.wait_for_progress()

        running.replace(primary, "Accounts")
        running.replace(worker, "Squares")
        running.start_client("new job", shop.__file__, "job")
        running.clients.pop("old job").kill()
        running.wait_for_progress()
        running.replace(leader, "Squares")
        running.replace(backup, "Accounts")
        running.replace(last_worker, "Squares")
        for name, flag in ("old orders", "stop-0"), ("new orders", "stop-1"), ("new job", "stop-job"):
            running.stop_client(name, flag)
        assert [instance.release for instance in client.instances()] == [palm.__version__] * 5

        orders = []
        for first in 0, 1:
            answers = values_in(tmp_path / f"orders-{first}")
            own = range(first, first + 2 * len(answers), 2)
            assert numbers_of(answer["accounts.book"] for answer in answers) == [order * 7 for order in own]
            assert numbers_of(answer["accounts.charge"] for answer in answers) == [-order for order in own]
            assert numbers_of(answer["squares.square"] for answer in answers) == [order * order for order in own]
            orders = sorted([*orders, *own])
        assert sorted(values_in(tmp_path / "charges")) == orders

        tasks = [client.task(f"ship-{order}").result(timeout=WAIT_S, returns=dict) for order in orders]
        assert numbers_of(tasks) == [order + 1 for order in orders]
        assert sorted(values_in(tmp_path / "shipments")) == orders

        store = client.store("accounts")
        expected = {f"order/{order}": b"%d" % (order * 7) for order in orders} | {"booked": b"%d" % sum(orders)}
        assert {key: store.get(key) for key in store.list()} == expected

        length, job = int((tmp_path / "length").read_text()), client.named_jobs.info("job")
        assert (job.state, job.ledger.delivered, job.ledger.failed) == ("finished", length, 0)
        rows = values_in(*tmp_path.glob("out/*.jsonl"))
        assert sorted(numbers_of(rows), reverse=True) == [-number * number for number in range(length)]
