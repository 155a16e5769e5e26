"""The CPU time of a quick pandas function in a direct job, with the default chunks and with large ones."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pandas

import palm
from bench.files.file_jobs import SMOKE_ROWS
from bench.files.folder_jobs import Workers, clear
from bench.harness.figures import Figure, by_system, without_target
from bench.harness.processes import Fleet, journal_folder
from bench.tables.table_data import Parcels

ROWS = 1_000_000
CHUNK_ROWS = {"table_frames": None, "table_frames_large": 50_000}


class Frames(palm.RegisteredServer):
    def wide(self, frame: pandas.DataFrame) -> pandas.DataFrame:
        return frame.assign(total=frame["quantity"] * frame["cents"])


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    parcels = Parcels("wide", SMOKE_ROWS if smoke else ROWS)
    with journal_folder() as folder, Fleet() as fleet:
        parcels.write(Path(folder, "in"))
        workers = Workers(fleet, "bench.tables.table_frames:Frames", folder)
        jobs = {name: _start_client(workers, parcels, Path(folder), chunk) for name, chunk in CHUNK_ROWS.items()}
        for warm_up in [] if smoke else jobs.values():
            warm_up()
        cpu_seconds = by_system(rounds, jobs)
    for name, seconds in cpu_seconds.items():
        yield without_target(name, "s", seconds)


def _start_client(workers: Workers, parcels: Parcels, folder: Path, chunk: int | None) -> Callable[[], float]:
    """Return a function that runs and checks a job, and returns its CPU time."""
    expected = parcels.expected_summary(folder / "in")
    source = {"path": f"{folder}/in/*.parquet", "chunk": chunk}
    next_job = workers.start_client("wide", source, {"path": f"{folder}/out/{{id}}.parquet"}, direct=True)

    def run() -> float:
        clear(folder / "out")
        measured = next_job()
        assert parcels.summary(folder / "out") == expected, "the output has wrong rows"
        return measured.client_cpu_s + measured.workers_cpu_s

    return run
