"""Runs named jobs between any files on two workers, and measures them. `file_jobs` does so for its own workloads."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from bench.files.file_jobs import bounded
from bench.harness.figures import Figure
from bench.harness.processes import Fleet, ask, cpu_s, peak_rss_kib

WORKERS = 2


class Measured(NamedTuple):
    """The measurements of one job."""

    seconds: float
    client_cpu_s: float
    workers_cpu_s: float
    peaks_kib: dict[str, int]
    """The peak memory of the client and of the largest worker, since they started."""

    @property
    def ceiling(self) -> float:
        """How many workers one client can keep busy."""
        return self.workers_cpu_s / self.client_cpu_s


class Workers:
    """A registry, and the workers of the server class `target` under the name `work`, which may use `allowed`.

    The workers and their clients import `palm` from the fleet's folder.
    """

    def __init__(self, fleet: Fleet, target: str, *allowed: object, **environment: str) -> None:
        self._fleet = fleet
        self.etcd = fleet.registry()
        options = ["--name", "work", "--etcd", self.etcd]
        options += [f"--allow-files={root}" for root in allowed]
        started = self._start(["-m", "palm", "run", target, *options], environment)
        self._worker_pids = list(
            map(int, ask("bench.harness.client:instances", etcd=self.etcd, server="work", count=WORKERS))
        )
        self._pids = started + [child.pid for pid in started for child in psutil.Process(pid).children(recursive=True)]

    def _start(self, arguments: list[str], environment: dict[str, str]) -> list[int]:
        return [self._fleet.start(*arguments, "--workers", str(WORKERS), **environment).pid]

    def start_client(
        self, function: str, source: Mapping[str, Any], sink: Mapping[str, Any], **options: Any
    ) -> Callable[[], Measured]:
        """Return a function that runs a new job in one warm process. `source` and `sink` are arguments of `Files`, and
        `options` those of `Client.run`.
        """
        arguments = {"etcd": self.etcd, "function": function, "source": source, "sink": sink, **options}
        next_job = self._fleet.rounds("bench.files.folder_client:jobs", self._fleet.folder, **arguments)

        def run() -> Measured:
            begin_s = cpu_s(self._pids)
            seconds, client_cpu_s, client_kib = next_job()
            peaks = {"client": client_kib, "worker": max(map(peak_rss_kib, self._worker_pids))}
            return Measured(seconds, client_cpu_s, cpu_s(self._pids) - begin_s, peaks)

        return run


def clear(folder: Path) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()


def memory_growth(name: str, small: Measured, large: Measured, limit: float) -> Figure:
    """Compare the peaks of the process that grows most. The two jobs must have had fresh processes."""
    before, after = small.peaks_kib, large.peaks_kib
    growth = max(after[process] / before[process] for process in before)
    peaks = {f"{process}_mib": [before[process] // 1024, after[process] // 1024] for process in before}
    return replace(bounded(name, "times the memory", {"PALM": [growth]}, "at most", limit), more=peaks)
