"""Workers on several machines that share only PostgreSQL. Each machine has a development registry of its own."""

from __future__ import annotations

import signal
from pathlib import Path

import psycopg
import pytest

from palm import Client
from tests.support.cluster import cluster, wait_until

SERVER = """
import os, time
from pathlib import Path
import palm

class Work(palm.RegisteredServer):
    def hold(self, path: str) -> int:
        with open(f"{path}.starts", "a") as starts:
            print(os.getpid(), file=starts)
        while not Path(path).exists():
            time.sleep(0.05)
        return os.getpid()
"""


@pytest.mark.parametrize("fault", ["kill", pytest.param("drain after a stall", marks=pytest.mark.long)])
def test_machines_share_tasks_and_take_over_from_each_other(fault: str, postgres_url: str, tmp_path: Path) -> None:
    def starts(name: str) -> list[int]:
        log = tmp_path / f"{name}.starts"
        return list(map(int, log.read_text().split())) if log.exists() else []

    (script := tmp_path / "work.py").write_text(SERVER)
    with cluster() as one, cluster() as other, Client(journal=postgres_url) as client:
        workers = [machine.serve("--journal", postgres_url, script=str(script)) for machine in (one, other)]
        tasks = {name: client.enqueue("work.hold", str(tmp_path / name)) for name in "ab"}
        wait_until(lambda: bool(starts("a") and starts("b")), 60, lambda: "the tasks do not run at the same time")
        [lost] = [worker for worker in workers if [worker.pid] == starts("a")]
        [survivor] = starts("b")
        if fault == "kill":
            lost.kill()
        else:
            with psycopg.connect(postgres_url) as maintenance:
                maintenance.execute("LOCK TABLE palm_tasks; SELECT pg_sleep(12)")
            with psycopg.connect(postgres_url) as idle:
                idle.execute("SELECT pg_sleep(5)")  # two heartbeats, in which a takeover would happen
            assert [task.info().attempts for task in tasks.values()] == [1, 1]
            lost.process.send_signal(signal.SIGTERM)
        for name in tasks:
            (tmp_path / name).touch()
        results = [task.result(returns=int) for task in tasks.values()]
    assert results == [survivor if fault == "kill" else lost.pid, survivor]
    assert (starts("a"), starts("b")) == ([lost.pid, survivor] if fault == "kill" else [lost.pid], [survivor])
