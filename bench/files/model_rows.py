"""The workers' CPU time for the pydantic job of `everyday`, beside the previous release. Every cell is checked."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from bench.files.everyday_workloads import WORKLOADS
from bench.files.file_jobs import SMOKE_ROWS
from bench.files.folder_jobs import Workers, clear
from bench.harness.figures import Figure, among, by_system
from bench.harness.processes import REPOSITORY, Fleet, journal_folder, python_path
from bench.harness.release import released_tree
from bench.harness.table import RELEASE

ROWS = 200_000


def measure(*, smoke: bool, rounds: int) -> Figure:
    workload = WORKLOADS["model"]._replace(rows=SMOKE_ROWS if smoke else ROWS)
    with released_tree("palm") as release, journal_folder() as folder, Fleet() as fleet:
        source, out = Path(folder, "in"), Path(folder, "out")
        clear(source)
        expected = workload.write_input(source)

        def start(package: Path) -> Callable[[], float]:
            variables = {"PYTHONPATH": python_path(package), "PYTHONSAFEPATH": "1"}
            workers = Workers(fleet, "bench.files.everyday_palm:Hotel", folder, **variables)
            sink = {"path": f"{out}/{{id}}.parquet"}
            next_job = workers.start_client("model", {"path": f"{source}/*"}, sink, direct=True)

            def run() -> float:
                clear(out)
                cpu_s = next_job().workers_cpu_s
                workload.check_output(out, expected)
                return cpu_s / workload.rows * 1e6

            if not smoke:
                run()
            return run

        micros = by_system(rounds, {"PALM": start(REPOSITORY), RELEASE: start(release)})
    return among("model_rows", "µs of CPU per row", micros, RELEASE, "at most", 1.1)
