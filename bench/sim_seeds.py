"""Seeds per second of `palm simulate scenarios/partition.yaml --seeds ... --jobs 2`.

The whole command is timed, including interpreter startup, imports, checks and coverage.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from statistics import median
from time import perf_counter

from bench.figures import Figure
from bench.processes import REPOSITORY

FILE = "scenarios/partition.yaml"
SMOKE_FILE = "scenarios/registered/late-start.yaml"
JOBS = 2


def measure(*, smoke: bool, rounds: int) -> Figure:
    file, seeds = (SMOKE_FILE, 2) if smoke else (FILE, 40)
    speeds = [seeds_per_s(file, seeds) for _ in range(rounds)]
    return Figure(
        bench="sim_seeds",
        unit=f"seeds/s of {Path(file).name} on two cores",
        palm=median(speeds),
        raw=None,
        ratio=None,
        target="every seed holds; no speed target",
        met=True,
        palm_rounds=speeds,
        more={"seeds": seeds, "jobs": JOBS, "scenario": file},
    )


def seeds_per_s(file: str, seeds: int) -> float:
    """Return the seeds per second. Raises RuntimeError if a run fails, because the sweep would stop early."""
    command = [sys.executable, "-m", "palm", "simulate", file, "--seeds", f"1..{seeds}", "--jobs", str(JOBS)]
    begin = perf_counter()
    ended = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True)
    seconds = perf_counter() - begin
    if ended.returncode:
        raise RuntimeError(f"{' '.join(command)} ended with {ended.returncode}: {ended.stdout[-2000:]}")
    return seeds / seconds
