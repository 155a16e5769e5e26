"""Calls, a job, a direct job and tasks on 1,000 simulated workers, of which a third are killed and not replaced.

Each workload has five messages of about a second for each worker, and must return every result exactly once. Simulated
time does not pass while PALM's own code runs, so `--json` also shows where the real CPU time went. For another size:

    python -m bench.harness.child bench.capacity.large_cluster:simulate '{"workload": "job", "workers": 200}'

Tasks on 1,000 workers exceed the limit of CPU time, over half of which goes to the workers decoding each other's
registry records. The simulator's comparison of files, which detects writes from C, is turned off here, because it takes
half the time of a direct job on 64 workers.
"""

from __future__ import annotations

import json
import os
import resource
import shutil
from collections import Counter
from collections.abc import Iterator
from typing import Any, NoReturn
from unittest.mock import patch

from bench.capacity.cluster_workloads import WORKLOADS, Square, Work, naps_of
from bench.capacity.cpu_profile import CpuProfile, used_cpu_s
from bench.harness.figures import Figure
from bench.harness.processes import ask
from palm.sim.journal import SimJournal
from palm.sim.user_code.environment import outside_user_code
from palm.sim.user_code.unsupported.real_io import RealIO
from palm.testing import Simulation

NAPS_PER_WORKER = 5
MEAN_NAP_S = 1.0
KILL_AT_NAP = 2
"""The kill comes when the workers have begun this many naps on average."""

JOURNAL_ROUND_TRIP_NS = 1_000_000
MAX_CPU_S = 300.0
MAX_MIB = 7000


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    """There is only one round, because simulated times repeat exactly."""
    workers = 6 if smoke else 1000
    for workload in WORKLOADS:
        report = ask("bench.capacity.large_cluster:simulate", workload=workload, workers=workers)
        yield Figure(
            bench=f"large_cluster_{workload}",
            unit=f"simulated s on {workers} workers" + ("" if report["finished"] else ", unfinished"),
            palm=report["simulated_s"],
            raw=None,
            ratio=None,
            target=f"all results within {MAX_CPU_S:g} s of CPU time and {MAX_MIB} MiB",
            met=report["finished"],
            more=report,
        )


def simulate(workload: str, workers: int, max_cpu_s: float = MAX_CPU_S) -> None:
    """Print the report of one workload as JSON, and exit. Raises AssertionError if the results are wrong."""
    # The simulated journal has one lock, so commits that take time would limit it to 900 transactions a second.
    with patch.object(SimJournal, "_spend_time", lambda *_: None), Simulation(seed=7) as sim:
        sim.cluster.world.journal.round_trip_ns = JOURNAL_ROUND_TRIP_NS
        RealIO.active = None  # it would compare up to 200 files whenever a worker blocks, to detect writes from C
        sim.serve(Work, instances=workers, service_s=0, allow_files=[sim.folder])
        sim.run(1)
        Trial(sim, workers, max_cpu_s).run(workload)


class Trial:
    """One workload on workers that have started. It ends the process, as closing a large simulation is slow."""

    def __init__(self, sim: Simulation, workers: int, max_cpu_s: float) -> None:
        self._sim = sim
        self._workers = workers
        self._max_cpu_s = max_cpu_s
        self._naps = naps_of(NAPS_PER_WORKER * workers, MEAN_NAP_S)
        self._began_at = sim.now
        self._start_cpu_s = used_cpu_s()
        self._profile = CpuProfile(self._check_limits)

    def run(self, workload: str) -> NoReturn:
        self._sim.when("handling", self._kill_a_third, nth=KILL_AT_NAP * self._workers)
        self._profile.start()
        results = WORKLOADS[workload](self._sim, self._naps, self._workers)
        expected = [Square(nap.number, nap.number**2) for nap in self._naps]
        assert Counter(results) == Counter(expected), "results are wrong, missing or duplicated"
        assert self._sim.count("handling") > len(expected), "the kill interrupted no function"
        self._report_and_exit(finished=True)

    def _kill_a_third(self, instance: str) -> None:
        for index in range(2, self._workers, 3):
            self._sim.crash(f"work[{index}]")

    def _check_limits(self) -> None:
        if used_cpu_s() > self._max_cpu_s or _peak_mib() > MAX_MIB:
            with outside_user_code():
                self._report_and_exit(finished=False)

    def _report_and_exit(self, *, finished: bool) -> NoReturn:
        entries = self._sim.cluster.recorder.entries
        starts = [entry for entry in entries if entry.kind.value == "handling"]
        starts_by_second = Counter(int(entry.at / 1e9 - self._began_at) for entry in starts)
        report: dict[str, Any] = {
            "finished": finished,
            "simulated_s": round(self._sim.now - self._began_at, 2),
            "messages": len(self._naps),
            "function_calls": len(starts),
            "function_calls_by_second": starts_by_second,
            "workers_used": len({entry.instance for entry in starts}),
            "connections": self._sim.cluster.world.fabric.connections,
            "peak_mib": _peak_mib(),
            "cpu_s": round(used_cpu_s(), 1),
            "cpu_s_to_start": round(self._start_cpu_s, 1),
            "cpu_s_by_part": {part: round(seconds, 2) for part, seconds in self._profile.parts.items()},
            "cpu_s_by_function": self._profile.costliest(10),
        }
        print(json.dumps(report), flush=True)
        shutil.rmtree(self._sim.folder)
        os._exit(0)


def _peak_mib() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024
