"""`limit` and `key_rate` with real workers that share only the journal, and with overlapping transactions."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

import palm
from palm.journal.urls import open_journal
from palm.tasks.dispatch.function_limits import FunctionLimits
from palm.tasks.limit_use import Limits
from palm.tasks.records import Lane, queue_for
from palm.tasks.transaction import task_transaction
from tests.support.cluster import cluster, wait_until
from tests.tasks.table_dispatcher import TableDispatcher

SERVER = """
import os, time
from pathlib import Path
import palm

class Api(palm.RegisteredServer):
    @palm.function(limit=3, key_rate="1/h", concurrency=2)
    def hold(self, folder: str) -> None:
        Path(folder, f"started-{self.message.id}").touch()
        while not Path(folder, "go").exists():
            time.sleep(0.02)

    def echo(self, number: int) -> int:
        return number
"""


@pytest.mark.parametrize("dialect", ["sqlite", "postgresql"])
def test_machines_share_the_limits_and_why_names_them(dialect: str, request, tmp_path: Path) -> None:
    def started() -> int:
        return len(list(tmp_path.glob("started-*")))

    url = f"sqlite:///{tmp_path}/journal.db" if dialect == "sqlite" else request.getfixturevalue("postgres_url")
    (script := tmp_path / "api.py").write_text(SERVER)
    with cluster() as one, cluster() as other, palm.Client(journal=url) as client:
        for machine in one, other:
            machine.serve("--journal", url, script=str(script))
        first, early = client.enqueue_many("api.hold", [str(tmp_path)] * 2, key="tenant", limit=2)
        wait_until(lambda: early.info().due_at is not None and started() == 1, 30, lambda: str(client.tasks()))
        others = client.enqueue_many("api.hold", [str(tmp_path)] * 6)
        wait_until(lambda: started() >= 3, 30, lambda: str(client.tasks()))
        assert client.enqueue("api.echo", 7).result(returns=int) == 7
        why = one.palm("why", "--journal", url).stdout.decode()
        assert "api.hold is at its limit of 3 at once" in why and "key_rate of 1/h at api.hold" in why
        assert started() == 3
        (tmp_path / "go").touch()
        for task in first, *others:
            task.result()
        assert (started(), early.state) == (7, "waiting")


def test_claim_neither_waits_for_an_open_one_nor_overlooks_it(postgres_url: str) -> None:
    lane = Lane(queue_for("api.hold", 0).key)
    with palm.Client(journal=postgres_url) as client:
        client.enqueue_many("api.hold", range(9))
    with closing(open_journal(postgres_url)) as journal:
        limits = []
        for id in "one", "other":
            dispatcher = TableDispatcher(journal, "palm", "api", id)
            with task_transaction(journal, "palm") as tx:
                tx.run(dispatcher.lanes.scan(tx))
            limits.append(FunctionLimits("api", {"hold": Limits(limit=3)}, dispatcher.claims, dispatcher.lanes))

        def claim(tx, of: FunctionLimits) -> int:
            return len(tx.run(of.claim(tx, lane, 2, leaves_retries=False)))

        with task_transaction(journal, "palm") as tx:
            assert claim(tx, limits[0]) == 2
            with task_transaction(journal, "palm") as overlapping:
                assert claim(overlapping, limits[1]) == 0
        with task_transaction(journal, "palm") as tx:
            assert claim(tx, limits[1]) == 1
