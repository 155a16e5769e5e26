"""The README's job with `direct="shipped"`, on workers that are 20 ms away, and with ten times the rows.

Both are compared with `direct=True`, whose workers read a local disk. Every cell of every output is checked.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from bench.files.everyday_workloads import WORKLOADS
from bench.files.file_jobs import SMOKE_ROWS
from bench.files.folder_client import Direct
from bench.files.folder_jobs import WORKERS, Measured, Workers, clear
from bench.harness.figures import Figure, among
from bench.harness.processes import Fleet, free_port, journal_folder

FUNCTION = "rpc"
ROUND_TRIP_S = 0.02
SYSTEMS: dict[str, Direct] = {"PALM": "shipped", "PALM direct": True}


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    rows = SMOKE_ROWS if smoke else WORKLOADS[FUNCTION].rows
    distant = _run_jobs(rows, rounds, _DistantWorkers, warm_up_jobs=0 if smoke else 1)
    yield _figure("shipped_distant", "s", distant, lambda job: job.seconds)
    yield from _peaks("shipped", _run_jobs(rows, 1))
    large = _run_jobs(10 * rows, 1)
    yield _figure("shipped_large", "s", large, lambda job: job.seconds)
    yield from _peaks("shipped_large", large)


class _DistantWorkers(Workers):
    """Workers that each advertise a relay, which delays all that they send."""

    def _start(self, arguments: list[str], environment: dict[str, str]) -> list[int]:
        self._fleet.turn_encryption_off(self.etcd)
        pids = []
        for _ in range(WORKERS):
            port = free_port()
            relay = self._fleet.announcing("bench.harness.slow_link:serve", port=port, round_trip_s=ROUND_TRIP_S)
            addresses = f"--port={port}", f"--advertise=127.0.0.1:{relay}"
            pids.append(self._fleet.start(*arguments, *addresses, **environment).pid)
        return pids


def _run_jobs(
    rows: int, rounds: int, workers_class: type[Workers] = Workers, warm_up_jobs: int = 0
) -> dict[str, list[Measured]]:
    """Each system gets new processes, because their peak memory counts from their start."""
    workload = WORKLOADS[FUNCTION]._replace(rows=rows)
    with journal_folder() as folder, Fleet() as fleet:
        source, out = Path(folder, "in"), Path(folder, "out")
        clear(source)
        expected = workload.write_input(source)
        files = {"path": f"{source}/*"}, {"path": f"{out}/{{id}}.parquet"}
        clients = {}
        for system, direct in SYSTEMS.items():
            allowed = [] if direct == "shipped" else [folder]
            workers = workers_class(fleet, "bench.files.everyday_palm:Hotel", *allowed)
            clients[system] = workers.start_client(FUNCTION, *files, direct=direct)
        jobs: dict[str, list[Measured]] = {system: [] for system in SYSTEMS}
        for system in [*SYSTEMS] * (warm_up_jobs + rounds):
            clear(out)
            jobs[system].append(clients[system]())
            workload.check_output(out, expected)
    return {system: measured[warm_up_jobs:] for system, measured in jobs.items()}


def _peaks(name: str, jobs: dict[str, list[Measured]]) -> Iterator[Figure]:
    yield _figure(f"{name}_client", "MiB", jobs, lambda job: job.peaks_kib["client"] / 1024)
    yield _figure(f"{name}_worker", "MiB", jobs, lambda job: job.peaks_kib["worker"] / 1024)


def _figure(name: str, unit: str, jobs: dict[str, list[Measured]], value_of: Callable[[Measured], float]) -> Figure:
    values = {system: list(map(value_of, measured)) for system, measured in jobs.items()}
    return replace(among(name, unit, values, "PALM direct", "at most"), target="none", met=None)
