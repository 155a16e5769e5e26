"""How long a backlog takes under `@palm.function(limit=5)`, compared with five slots that are never idle.

Three workers run tasks of 200 ms from a local journal. The time runs from the first start to the last end.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import palm
from bench.harness.figures import Figure, among
from bench.harness.processes import Fleet, journal_folder
from bench.tasks.postgres_tasks import start_postgres

LIMIT, WORKERS, TASK_S = 5, 3, 0.2


class Api(palm.RegisteredServer):
    @palm.function(limit=LIMIT, concurrency=LIMIT)
    def request(self, seconds: float) -> tuple[float, float]:
        start = time.monotonic()
        time.sleep(seconds)
        return start, time.monotonic()


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    count = 10 if smoke else 100
    with journal_folder() as folder, Fleet() as fleet:
        postgres = f"{start_postgres(fleet, Path(folder))}/postgres"
        for name, url in {"sqlite": f"sqlite:///{folder}/journal.db", "postgres": postgres}.items():
            with Fleet() as workers, palm.Client(journal=url) as client:
                etcd = workers.registry()
                for _ in range(WORKERS):
                    workers.server("api", etcd, f"{__name__}:Api", "--journal", url)
                _backlog_s(client, count // 2)  # meanwhile all workers start
                times_s = [_backlog_s(client, count) for _ in range(rounds)]
            systems = {"PALM": times_s, "the ideal": [count * TASK_S / LIMIT] * rounds}
            yield among(f"limited_{name}", "s", systems, "the ideal", "at most", 1.2)


def _backlog_s(client: palm.Client, count: int) -> float:
    tasks = client.enqueue_many(Api.request, [TASK_S] * count)
    tasks[-1].result(timeout=120)
    spans = [task.result() for task in tasks]
    at_once = max(sum(start <= at < end for start, end in spans) for at, _ in spans)
    assert at_once <= LIMIT, f"{at_once} tasks have run at once"
    return float(max(end for _, end in spans) - min(start for start, _ in spans))
