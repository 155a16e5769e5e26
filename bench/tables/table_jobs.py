"""Runs the benchmarks of functions on tables, from Parquet to Parquet on two cores, and checks every result.

The workload `wide` adds a column to three million rows of 24 columns, and `vectors` turns 200,000 texts into 384 random
floats each. Daft and Spark need the extra `bench`, and Spark needs Java.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.files.file_jobs import SMOKE_ROWS
from bench.files.folder_jobs import Measured, Workers, clear
from bench.harness.figures import Figure, among, is_installed, without_target
from bench.harness.processes import Fleet, journal_folder
from bench.tables import table_functions
from bench.tables.table_data import ROWS, Parcels

POOL = "tuned pool"
DEFAULT_CHUNK = "PALM with the default chunk"
DEFAULT_CHUNK_TIMES_DAFT = 1.3


class Setup:
    """One workload and its input. Each method starts a system, and returns a function that runs and checks a job."""

    def __init__(self, fleet: Fleet, folder: Path, parcels: Parcels) -> None:
        self._fleet = fleet
        self._folder = folder
        self._parcels = parcels
        self._in, self._out = folder / "in", folder / "out"
        parcels.write(self._in)
        self._expected = parcels.expected_summary(self._in)

    def start_palm(self, *, direct: bool, has_default_chunk: bool = False) -> Callable[[], Measured]:
        workload, workers = self._parcels.workload, Workers(self._fleet, "bench.tables.table_palm:Tables", self._folder)
        chunk = None if has_default_chunk else table_functions.CHUNK_ROWS[workload]
        source = {"path": f"{self._in}/*.parquet", "chunk": chunk}
        next_job = workers.start_client(workload, source, {"path": f"{self._out}/{{id}}.parquet"}, direct=direct)

        def run() -> Measured:
            clear(self._out)
            measured = next_job()
            self._check_rows()
            self._parcels.check_types(self._out)
            return measured

        return run

    def start_peer(self, function: str) -> Callable[[], float]:
        """`function` is one of `table_peers`."""
        next_job = self._fleet.rounds(
            f"bench.tables.table_peers:{function}",
            workload=self._parcels.workload,
            source=str(self._in),
            out=str(self._out),
        )

        def run() -> float:
            clear(self._out)
            seconds = float(next_job())
            self._check_rows()
            return seconds

        return run

    def _check_rows(self) -> None:
        assert self._parcels.summary(self._out) == self._expected, "the output has wrong rows"


@contextmanager
def set_up(parcels: Parcels) -> Iterator[Setup]:
    with journal_folder() as folder, Fleet() as fleet:
        yield Setup(fleet, Path(folder), parcels)


def usual_input(workload: str, *, smoke: bool) -> Parcels:
    return Parcels(workload, SMOKE_ROWS if smoke else ROWS[workload])


def compare(workload: str, share_of_daft: float, *, smoke: bool, rounds: int) -> Iterator[Figure]:
    """Measure a direct job, Daft and the pool in alternating rounds, after one round that warms them up."""
    with set_up(usual_input(workload, smoke=smoke)) as setup:
        on_palm, peers = setup.start_palm(direct=True), {}
        if is_installed("Daft", "daft"):
            peers["Daft"] = setup.start_peer("daft_seconds")
        peers[POOL] = setup.start_peer("pool_seconds")
        if workload == "wide":
            with_default = setup.start_palm(direct=True, has_default_chunk=True)
            peers[DEFAULT_CHUNK] = lambda: with_default().seconds
        for run in [] if smoke else [on_palm, *peers.values()]:
            run()
        direct: list[Measured] = []
        others: dict[str, list[float]] = {peer: [] for peer in peers}
        for _ in range(rounds):
            direct.append(on_palm())
            for peer, on_peer in peers.items():
                others[peer].append(on_peer())
    default_seconds = others.pop(DEFAULT_CHUNK, [])
    name, seconds = f"table_{workload}", {"PALM": [job.seconds for job in direct], **others}
    yield among(name, "s", seconds, "Daft", "at most", share_of_daft)
    yield without_target(f"{name}_ceiling", "workers", [job.ceiling for job in direct])
    if workload == "wide":
        yield among(f"{name}_pool", "s", seconds, POOL, "at most", 1.15)
        default_and_peers = seconds | {"PALM": default_seconds}
        yield among(f"{name}_default", "s", default_and_peers, "Daft", "at most", DEFAULT_CHUNK_TIMES_DAFT)
