"""Tasks on Celery with Redis, tuned for short tasks.

The worker runs tasks in its main process, prefetches many, and sends no events. A producer of many tasks keeps one
connection and does not subscribe to their results, which it checks with a single Redis command instead.
"""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

import redis
from celery import Celery

from bench.processes import Fleet, free_port

POLL_S = 0.01


def make_app(url: str, backend: str | None) -> Any:
    celery = Celery("bench", broker=url, backend=backend)
    celery.conf.update(worker_prefetch_multiplier=256, task_acks_late=True, broker_connection_retry_on_startup=True)
    return celery


def now() -> float:
    return time.time()


app = make_app(os.environ.get("BENCH_REDIS", "memory://"), os.environ.get("BENCH_REDIS"))
app.task(now, name="now")


class Tasks:
    def __init__(self, fleet: Fleet, folder: Path, syncs: bool) -> None:
        port = free_port()
        url = f"redis://127.0.0.1:{port}"
        disk = ["--dir", str(folder), "--appendonly", "yes", "--appendfsync", "always"] if syncs else []
        server = fleet.program("redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "", *disk)
        assert server.stdout is not None
        next(line for line in server.stdout if "Ready to accept connections" in line)
        options = "--pool=solo", "--without-gossip", "--without-mingle", "--without-heartbeat"
        worker = fleet.start("-m", "celery", "--quiet", "--app", __name__, "worker", *options, BENCH_REDIS=url)
        self.pids = [worker.pid, server.pid]
        self._waiting, self._sending, self._redis = make_app(url, url), make_app(url, None), redis.Redis.from_url(url)

    def round_trip(self) -> float:
        started_at: float = self._waiting.send_task("now").get(timeout=60, interval=0.001)
        return started_at

    def run(self, count: int, in_bulk: bool) -> None:
        """Send the tasks one after another. A Celery `group` does the same, with more bookkeeping."""
        with self._sending.producer_or_acquire() as producer:
            keys = [f"celery-task-meta-{self._sending.send_task('now', producer=producer).id}" for _ in range(count)]
        while not self._redis.exists(keys[-1]):
            time.sleep(POLL_S)
        if self._redis.exists(*keys) != count:
            raise RuntimeError("the last task has finished, but an earlier one has not")
