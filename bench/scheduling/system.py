"""The interface through which a workload drives PALM, Celery or Dask."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Protocol

from bench.harness.processes import Fleet

START_TIMEOUT_S = 60.0


class Caller(Protocol):
    """One client. Every task sleeps for `seconds`."""

    def call(self, seconds: float) -> None:
        """Run one task and wait for it."""
        ...

    def batch(self, count: int, seconds: float, *, retries: bool = False) -> int:
        """Run many tasks, with two retries each if `retries` is set, and return how many failed."""
        ...

    def offer(self, times: list[float], seconds: float, deadline_s: float) -> list[float]:
        """Submit a task at each of these Unix times. Returns when each of those that met the deadline was answered."""
        ...

    def close(self) -> None: ...


class System(Protocol):
    """A cluster without workers. Its constructor takes the `Workers`."""

    def add_worker(self, name: str) -> None: ...

    def connect(self) -> Caller: ...


class Workers:
    """Starts worker processes, and finds out when they were ready."""

    def __init__(self, fleet: Fleet, folder: Path) -> None:
        self.fleet = fleet
        self.folder = folder

    def start(self, name: str, *arguments: str, **environment: str) -> None:
        self.fleet.start(*arguments, BENCH_WORKER=name, BENCH_FOLDER=str(self.folder), **environment)

    def ready_at(self, name: str) -> float:
        """Wait until the worker is ready, and return the Unix time at which it was."""
        give_up = time.monotonic() + START_TIMEOUT_S
        while not (self.folder / name).exists():
            if time.monotonic() > give_up:
                raise RuntimeError(f"worker {name} was not ready after {START_TIMEOUT_S:g} s")
            time.sleep(0.02)
        return float((self.folder / name).read_text())
