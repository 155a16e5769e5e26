"""Jobs on many small files in a bucket that is 30 ms away, beside Daft and a pool of threads. Every result is checked.

`bucket_workloads` has the jobs and their targets. Daft needs the extra `bench`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from statistics import median
from typing import Any, NamedTuple

from bench.buckets.bucket import NAME, Bucket, serving
from bench.buckets.bucket_data import Input
from bench.buckets.bucket_workloads import WORKLOADS
from bench.files.file_jobs import bounded
from bench.files.folder_jobs import WORKERS, Workers
from bench.harness.figures import Figure, among, is_installed
from bench.harness.processes import Fleet, ask

DELAY_S = 0.03
MAX_DOWNLOADS = 1.3
FEW_FILES, FEW_ROWS = 4, 2
ROOT = f"s3://{NAME}/"

Systems = dict[str, Callable[[], float]]
"""For each system, the function that runs its next job and returns the time."""


class Run(NamedTuple):
    seconds: float
    requests: int
    downloads: float
    """The downloaded bytes, in multiples of the input."""


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    return compare("bucket_jobs", ["small", "hive", "night", "whole", "totals"], smoke=smoke, rounds=rounds)


def compare(benchmark: str, names: Sequence[str], *, smoke: bool, rounds: int) -> Iterator[Figure]:
    """Measure workloads in alternating rounds, each after one round that is not counted."""
    downloads: dict[str, list[float]] = {}
    with serving(DELAY_S) as bucket, Fleet() as fleet:
        systems = _start_systems(fleet, [name for name in names for _ in range(1 + rounds)])
        for name in names:
            runs = _run_rounds(bucket, systems, name, smoke, rounds)
            for kind in "direct", "ordinary":
                yield _figure_of(name, kind, runs)
                downloads[f"{name}, {kind}"] = [run.downloads for run in runs[kind]]
    highest = max(downloads.values(), key=median)
    figure = bounded(f"{benchmark}_downloads", "times the input", {"PALM": highest}, "at most", MAX_DOWNLOADS)
    yield replace(figure, more={"jobs": {job: round(median(values), 2) for job, values in downloads.items()}})


def _start_systems(fleet: Fleet, jobs: list[str]) -> Systems:
    systems: Systems = {}

    def start(system: str, target: str, **options: Any) -> None:
        systems[system] = fleet.rounds(target, jobs=jobs, source=f"{NAME}/in", out=f"{NAME}/out/{system}", **options)

    etcd = Workers(fleet, "bench.buckets.bucket_palm:Shop", ROOT).etcd
    if "totals" in jobs:
        fleet.server(
            "totals", etcd, "bench.buckets.bucket_palm:Totals", f"--workers={WORKERS}", f"--allow-files={ROOT}"
        )
        ask("bench.harness.client:instances", etcd=etcd, server="totals", count=WORKERS + 1)
    start("direct", "bench.buckets.bucket_palm:seconds", etcd=etcd, direct=True)
    start("ordinary", "bench.buckets.bucket_palm:seconds", etcd=etcd, direct=False)
    if is_installed("Daft", "daft"):
        start("daft", "bench.buckets.bucket_peers:daft_seconds", is_tuned=False)
        start("tuned_daft", "bench.buckets.bucket_peers:daft_seconds", is_tuned=True)
    start("pool", "bench.buckets.bucket_peers:pool_seconds")
    return systems


def _run_rounds(bucket: Bucket, systems: Systems, name: str, smoke: bool, rounds: int) -> dict[str, list[Run]]:
    def write_input(*, is_tiny: bool) -> Input:
        return Input(bucket, name, FEW_FILES, FEW_ROWS) if is_tiny else Input(bucket, name, WORKLOADS[name].files)

    needs_earlier_output = name in ("night", "replace")
    files = write_input(is_tiny=smoke or not needs_earlier_output)
    _run_round(bucket, systems, files)
    if not needs_earlier_output:
        files = write_input(is_tiny=smoke)
    runs = defaultdict(list)
    for _ in range(rounds):
        for system, run in _run_round(bucket, systems, files).items():
            runs[system].append(run)
    return runs


def _run_round(bucket: Bucket, systems: Systems, files: Input) -> dict[str, Run]:
    files.begin_round()
    runs = {}
    for system, next_job in systems.items():
        bucket.requests = bucket.downloaded_bytes = 0
        runs[system] = Run(next_job(), bucket.requests, bucket.downloaded_bytes / files.size_bytes)
        files.check(f"out/{system}")
    return runs


def _figure_of(name: str, kind: str, runs: dict[str, list[Run]]) -> Figure:
    seconds = {system: [run.seconds for run in runs[system]] for system in runs}
    shown = {"PALM": seconds[kind]}
    more: dict[str, Any] = {"requests": median(run.requests for run in runs[kind])}
    if "daft" in seconds:
        shown["Daft"] = min(seconds["daft"], seconds["tuned_daft"], key=median)
        more["daft_with_defaults"] = round(median(seconds["daft"]), 2)
    shown["32 threads"] = seconds["pool"]
    return replace(among(f"bucket_{name}_{kind}", "s", shown, "Daft", "at most", WORKLOADS[name].times_daft), more=more)
