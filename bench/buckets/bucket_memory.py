"""The peak memory of the job `whole` of `bucket_jobs` with ten times the files.

That job both reads ahead and writes several files at once. Each size has fresh processes, because Linux keeps only one
peak for each.

The figure is that of the process that grows most.
"""

from __future__ import annotations

from collections.abc import Iterator

from bench.buckets.bucket import serving
from bench.buckets.bucket_data import Input
from bench.buckets.bucket_jobs import DELAY_S, ROOT
from bench.buckets.bucket_workloads import WORKLOADS
from bench.files.folder_jobs import Measured, Workers, memory_growth
from bench.harness.figures import Figure
from bench.harness.processes import Fleet
from bench.tables.table_memory import MAX_GROWTH


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    count = 1 if smoke else WORKLOADS["whole"].files
    for kind, direct in ("direct", True), ("ordinary", False):
        yield memory_growth(f"bucket_memory_{kind}", _run(count, direct), _run(10 * count, direct), MAX_GROWTH)


def _run(count: int, direct: bool) -> Measured:
    with serving(DELAY_S) as bucket, Fleet() as fleet:
        files = Input(bucket, "whole", count)
        workers = Workers(fleet, "bench.buckets.bucket_palm:Shop", ROOT)
        source, sink = {"path": f"{ROOT}in/*.jpg"}, {"path": f"{ROOT}out/{{id}}"}
        measured = workers.start_client("shrink", source, sink, direct=direct)()
        files.check("out")
        return measured
