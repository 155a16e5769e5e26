"""The workloads on Dask. Single calls have a higher priority, and a task is cancelled when its deadline has passed."""

from __future__ import annotations

import time
from collections import deque
from typing import Any

from distributed import Client, wait

from bench.harness.processes import free_port
from bench.scheduling import work
from bench.scheduling.system import Workers


def dask_setup(worker: object) -> None:
    """Called by Dask in each worker that is started with `--preload`."""
    work.report_ready()


class DaskCluster:
    def __init__(self, workers: Workers) -> None:
        self._workers = workers
        port = free_port()
        self._address = f"tcp://127.0.0.1:{port}"
        local = "--host", "127.0.0.1", "--no-dashboard", "--dashboard-address", "127.0.0.1:0"
        workers.fleet.start("-m", "dask", "scheduler", "--port", str(port), *local)

    def add_worker(self, name: str) -> None:
        options = "--nthreads=1", "--no-nanny", "--host=127.0.0.1", "--no-dashboard", f"--preload={__name__}"
        self._workers.start(name, "-m", "dask", "worker", self._address, *options)

    def connect(self) -> DaskCaller:
        return DaskCaller(self._address)


class DaskCaller:
    def __init__(self, address: str) -> None:
        self._client = Client(address, set_as_default=False)

    def call(self, seconds: float) -> None:
        self._client.submit(work.nap, seconds, pure=False, priority=10).result()

    def batch(self, count: int, seconds: float, *, retries: bool = False) -> int:
        futures = self._client.map(work.nap, [seconds] * count, pure=False, retries=2 if retries else 0)
        with self._client.as_current():
            wait(futures)
        return sum(future.status == "error" for future in futures)

    def offer(self, times: list[float], seconds: float, deadline_s: float) -> list[float]:
        answered: list[float] = []
        waiting: deque[tuple[float, Any]] = deque()

        def note(future: Any, sent: float) -> None:
            if future.status == "finished" and (now := time.time()) <= sent + deadline_s:
                answered.append(now)

        for number, sent in enumerate(times):
            time.sleep(max(0.0, sent - time.time()))
            # Newest first. In arrival order, every task would start just before its deadline and finish too late.
            future = self._client.submit(work.nap, seconds, pure=False, priority=number)
            future.add_done_callback(lambda done, sent=sent: note(done, sent))
            waiting.append((sent, future))
            while waiting[0][0] + deadline_s < time.time():
                waiting.popleft()[1].release()
                if not waiting:
                    break
        time.sleep(deadline_s)
        return answered

    def close(self) -> None:
        self._client.close()
