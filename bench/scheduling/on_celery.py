"""The workloads on Celery with Redis, tuned as its manual advises for slow tasks.

Workers prefetch one task, single calls have the highest priority, and tasks with a deadline have `expires`.
"""

from __future__ import annotations

import os
import time
from typing import Any

from celery import Celery, signals

from bench.harness.processes import free_port
from bench.scheduling import work
from bench.scheduling.system import Workers

HIGH, LOW = 0, 6


def make_app(url: str) -> Any:
    celery = Celery("bench", broker=url, backend=url)
    celery.conf.update(worker_prefetch_multiplier=1, task_acks_late=True, broker_connection_retry_on_startup=True)
    return celery


app = make_app(os.environ.get("BENCH_REDIS", "memory://"))
app.task(work.nap, name="nap")
app.task(work.nap, name="retried", autoretry_for=(ConnectionError,), max_retries=2, default_retry_delay=0.1)
signals.worker_ready.connect(lambda **_: work.report_ready(), weak=False)


class CeleryCluster:
    def __init__(self, workers: Workers) -> None:
        self._workers = workers
        port = free_port()
        self._url = f"redis://127.0.0.1:{port}"
        workers.fleet.program("redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "")

    def add_worker(self, name: str) -> None:
        options = "--pool=solo", "--without-gossip", "--without-mingle", "--without-heartbeat", f"--hostname={name}"
        self._workers.start(
            name, "-m", "celery", "--quiet", "--app", __name__, "worker", *options, BENCH_REDIS=self._url
        )

    def connect(self) -> CeleryCaller:
        return CeleryCaller(self._url)


class CeleryCaller:
    def __init__(self, url: str) -> None:
        self._app = make_app(url)

    def call(self, seconds: float) -> None:
        self._app.send_task("nap", (seconds,), priority=HIGH).get(interval=0.001)

    def batch(self, count: int, seconds: float, *, retries: bool = False) -> int:
        tasks = [self._app.send_task("retried" if retries else "nap", (seconds,), priority=LOW) for _ in range(count)]
        return sum(isinstance(task.get(propagate=False), Exception) for task in tasks)

    def offer(self, times: list[float], seconds: float, deadline_s: float) -> list[float]:
        tasks = []
        for sent in times:
            time.sleep(max(0.0, sent - time.time()))
            # With the whole deadline, every task would start just before it and finish too late.
            tasks.append(self._app.send_task("nap", (seconds,), expires=deadline_s / 2))
        # A task counts when it has ended on the worker, which leaves out the way back.
        ends = ((sent, task.get(propagate=False)) for sent, task in zip(times, tasks, strict=True))
        return [end for sent, end in ends if isinstance(end, float) and end <= sent + deadline_s]

    def close(self) -> None:
        self._app.close()
