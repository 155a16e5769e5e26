"""A shipped job over 2,000 CSV files of 20 rows, by the CPU time of its client and its workers together.

The target is 1.5 times the time of a direct job. An ordinary job is shown too. Every row of every output is checked.
"""

from __future__ import annotations

from pathlib import Path

from bench.files.folder_client import Direct
from bench.files.folder_jobs import Workers, clear
from bench.harness.figures import Figure, among
from bench.harness.processes import Fleet, journal_folder

FILES, SMOKE_FILES, ROWS_PER_FILE = 2000, 40, 20
SYSTEMS: dict[str, Direct] = {"PALM": "shipped", "PALM direct": True, "PALM ordinary": False}


def measure(*, smoke: bool, rounds: int) -> Figure:
    rows = (SMOKE_FILES if smoke else FILES) * ROWS_PER_FILE
    warm_up_jobs = 0 if smoke else 1
    cpu_s: dict[str, list[float]] = {system: [] for system in SYSTEMS}
    with journal_folder() as folder, Fleet() as fleet:
        source, out = Path(folder, "in"), Path(folder, "out")
        _write_input(source, rows)
        workers = Workers(fleet, "bench.files.job_costs_palm:Billing", folder)
        files = {"path": f"{source}/*.csv"}, {"path": f"{out}/{{id}}.parquet"}
        clients = {system: workers.start_client("bill", *files, direct=direct) for system, direct in SYSTEMS.items()}
        for system in [*SYSTEMS] * (warm_up_jobs + rounds):
            clear(out)
            job = clients[system]()
            cpu_s[system].append(job.client_cpu_s + job.workers_cpu_s)
            _check_output(out, rows)
    measured = {system: times[warm_up_jobs:] for system, times in cpu_s.items()}
    return among("shipped_small", "s of CPU", measured, "PALM direct", "at most", 1.5)


def _write_input(folder: Path, rows: int) -> None:
    clear(folder)
    for first in range(0, rows, ROWS_PER_FILE):
        lines = "".join(f"{id},{id % 100}\n" for id in range(first, first + ROWS_PER_FILE))
        (folder / f"{first}.csv").write_text(f"id,cents\n{lines}")


def _check_output(folder: Path, rows: int) -> None:
    from pyarrow import parquet

    written = parquet.read_table(folder).sort_by("id").to_pylist()
    if written != [{"id": id, "cents": 2 * (id % 100)} for id in range(rows)]:
        raise RuntimeError("the output is wrong")
