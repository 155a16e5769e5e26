"""`palm simulate --guard`: reports the sources of nondeterminism that were detected, as text or JSON."""

from __future__ import annotations

import json
from dataclasses import asdict
from typing import Iterable

from palm.cli.output import print_text
from palm.lab.determinism import DeterminismChecker
from palm.lab.sweep import SweepTask

EXIT_DETERMINISTIC, EXIT_NONDETERMINISTIC = 0, 3


def check_determinism(tasks: Iterable[SweepTask], *, as_json: bool) -> int:
    """Check that each scenario runs deterministically with each seed.

    Stops with exit code 3 at the first nondeterministic run, because the simulator's results cannot be trusted unless
    they are reproducible.
    """
    with DeterminismChecker() as guard:
        for task in tasks:
            if _is_nondeterministic(guard, task, as_json=as_json):
                return EXIT_NONDETERMINISTIC
    return EXIT_DETERMINISTIC


def _is_nondeterministic(guard: DeterminismChecker, task: SweepTask, *, as_json: bool) -> bool:
    path, seed = task.path, task.seed
    comparison = guard.compare(path, seed)
    if as_json:
        print(
            json.dumps({"guard": "same" if comparison.difference is None else "differs", **asdict(comparison)}),
            flush=True,
        )
    else:
        print_text(f"palm simulate {path} --seed {seed} --guard")
        if comparison.difference is None:
            trace_hash = comparison.trace_hashes[0]
            print(f"SAME     seed {seed}: {comparison.events} events, trace {trace_hash} in both processes")
        else:
            print(f"DIFFERS  two runs of seed {seed} diverged")
            print("  note   the scenario is not shrunk, because shrinking needs reproducible runs")
            print_text("\n".join(comparison.difference.lines()))
    return comparison.difference is not None
