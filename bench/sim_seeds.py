"""Seeds per second of `palm simulate scenarios/partition.yaml --seeds ... --jobs 2`.

The whole command is timed, including interpreter startup, imports, checks and coverage. The baseline is the previous
release.
"""

from __future__ import annotations

import subprocess
import sys
from functools import partial
from pathlib import Path
from time import perf_counter

from bench.figures import Figure, alternate, compared
from bench.processes import REPOSITORY
from bench.release import NO_SLOWER, is_no_slower, measure_in, released_tree

FILE = "scenarios/partition.yaml"
SMOKE_FILE = "scenarios/registered/late-start.yaml"
JOBS = 2


def measure(*, smoke: bool, rounds: int) -> Figure:
    file, seeds = (SMOKE_FILE, 2) if smoke else (FILE, 40)
    run = partial(measure_in, target="bench.sim_seeds:seeds_per_s", file=file, seeds=seeds)
    with released_tree() as release:
        current, released = alternate(rounds, partial(run, REPOSITORY), partial(run, release))
    unit = f"seeds/s of {Path(file).name} on two cores"
    return compared("sim_seeds", unit, current, released, NO_SLOWER, is_no_slower)


def seeds_per_s(file: str, seeds: int) -> float:
    """Return the seeds per second. Raises RuntimeError if a run fails, because the sweep would stop early."""
    command = [sys.executable, "-m", "palm", "simulate", file, "--seeds", f"1..{seeds}", "--jobs", str(JOBS)]
    begin = perf_counter()
    ended = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True)
    seconds = perf_counter() - begin
    if ended.returncode:
        raise RuntimeError(f"{' '.join(command)} ended with {ended.returncode}: {ended.stdout[-2000:]}")
    return seeds / seconds
