"""Tasks on PALM with a SQLite journal, which syncs every commit to disk."""

from __future__ import annotations

import time
from pathlib import Path

import palm
from bench.processes import Fleet


class Work(palm.RegisteredServer):
    def now(self, payload: bytes) -> float:
        return time.time()


class Tasks:
    def __init__(self, fleet: Fleet, folder: Path, syncs: bool) -> None:
        journal = f"sqlite:///{folder}/journal.db"
        self.pids = [fleet.server("work", fleet.registry(), f"{__name__}:Work", "--journal", journal).pid]
        self._client = palm.Client(journal=journal)

    def round_trip(self) -> float:
        started_at: float = self._client.enqueue(Work.now).result()
        return started_at

    def run(self, count: int, in_bulk: bool) -> None:
        client = self._client
        if in_bulk:
            tasks = client.enqueue_many("work.now", [b""] * count)
        else:
            tasks = [client.enqueue("work.now") for _ in range(count)]
        tasks[-1].result(timeout=600)
        if any(client.tasks(state, limit=1) for state in ("waiting", "running", "failed")):
            raise RuntimeError("the last task has finished, but an earlier one has not")
