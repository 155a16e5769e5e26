"""File jobs with default settings whose cost is not that of quick rows: small, slow and failing ones, and those
whose function has retries or middleware.

All but the failing ones are compared with the previous release, which sends every row singly.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from bench.files.file_jobs import bounded
from bench.files.folder_jobs import Measured, Workers, clear, memory_growth
from bench.harness.figures import Figure, among, by_system
from bench.harness.processes import REPOSITORY, Fleet, journal_folder, python_path
from bench.harness.release import released_tree
from bench.harness.table import RELEASE

SHARE_OF_RELEASE = 1.1
"""The multiple of the previous release's time that counts as no slower, given the noise of a measurement."""
SHARE_IN_BLOCKS = 0.7
MAX_FAILED_ROW_MS = 0.2
MAX_MEMORY_GROWTH = 1.2


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    scale = 100 if smoke else 1
    with journal_folder() as folder, released_tree("palm") as release, ExitStack() as stack:
        source, out = Path(folder, "in"), Path(folder, "out")
        files = {"path": f"{source}/*.csv"}, {"path": f"{out}/{{id}}.parquet"}

        def start(server: str, package: Path) -> Workers:
            fleet = stack.enter_context(Fleet(package))
            return Workers(fleet, f"bench.files.job_costs_palm:{server}", PYTHONPATH=python_path(package))

        packages = {"PALM": REPOSITORY, RELEASE: release}
        systems = {system: start("Billing", package) for system, package in packages.items()}

        def run(workers: Workers, function: str, rows: int, **options: Any) -> Measured:
            """Run a job in a new client, and check that it writes this many rows."""
            clear(out)
            job = workers.start_client(function, *files, **options)()
            _check_output(out, rows)
            return job

        def seconds(workers: Workers, function: str, rows: int) -> float:
            return run(workers, function, rows).seconds

        for name, function, file_count, file_rows in (
            ("job_ten_rows", "bill", 1, 10),
            ("job_tiny_files", "bill", 2000 // scale, 20),
            ("job_slow_rows", "bill_slowly", 1, 2000 // scale),
        ):
            _write_input(source, file_count, file_rows)
            rows = file_count * file_rows
            sides = {system: partial(seconds, workers, function, rows) for system, workers in systems.items()}
            yield among(name, "s", by_system(rounds, sides), RELEASE, "at most", SHARE_OF_RELEASE)

        rows = 500_000 // scale**2
        _write_input(source, 1, rows)
        guarded = {system: start("GuardedBilling", package) for system, package in packages.items()}
        for name, servers, function in (
            ("job_quick_rows", systems, "bill"),
            ("job_retries", systems, "bill_with_retries"),
            ("job_middleware", guarded, "bill"),
        ):
            sides = {system: partial(seconds, workers, function, rows) for system, workers in servers.items()}
            yield among(name, "s", by_system(rounds, sides), RELEASE, "at most", SHARE_IN_BLOCKS)

        rows = 50_000 // scale
        _write_input(source, 1, rows)
        jobs = [run(systems["PALM"], "fail", 0, max_failures=None) for _ in range(rounds)]
        costs = [1000 * (job.client_cpu_s + job.workers_cpu_s) / rows for job in jobs]
        yield bounded("job_failing_rows", "ms of CPU per row", {"PALM": costs}, "at most", MAX_FAILED_ROW_MS)

        peaks = []
        for rows in 500_000 // scale**2, 5_000_000 // scale**2:
            _write_input(source, 10, rows // 10)
            job = run(systems["PALM"], "bill", rows)
            peaks.append(job._replace(peaks_kib={"client": job.peaks_kib["client"]}))
        yield memory_growth("job_memory", peaks[0], peaks[1], MAX_MEMORY_GROWTH)


def _write_input(folder: Path, file_count: int, file_rows: int) -> None:
    clear(folder)
    for first in range(0, file_count * file_rows, file_rows):
        lines = "".join(f"{id},{id % 100}\n" for id in range(first, first + file_rows))
        (folder / f"{first}.csv").write_text(f"id,cents\n{lines}")


def _check_output(folder: Path, rows: int) -> None:
    import numpy
    from pyarrow import parquet

    written = parquet.read_table(folder)
    assert len(written) == rows, "the output has the wrong number of rows"
    if rows:
        ids, cents = (column.to_numpy() for column in written.sort_by("id").columns)
        assert (ids == numpy.arange(rows)).all() and (cents == 2 * (ids % 100)).all(), "the output has wrong rows"
