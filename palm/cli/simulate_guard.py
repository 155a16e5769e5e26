"""`palm simulate --guard`: reports the sources of nondeterminism that were detected, as text or JSON."""

from __future__ import annotations

import json
from dataclasses import asdict
from typing import Iterable

from palm.cli.output import tell
from palm.lab.guard import DeterminismChecker
from palm.lab.sweep import SweepTask

SAME, DIFFERS = 0, 3


def guard_all(tasks: Iterable[SweepTask], *, as_json: bool) -> int:
    """Check that each scenario runs deterministically with each seed.

    Stops with exit code 3 at the first nondeterministic run, because the simulator's results cannot be trusted unless
    they are reproducible.
    """
    with DeterminismChecker() as guard:
        for task in tasks:
            if _differs(guard, task, as_json=as_json):
                return DIFFERS
    return SAME


def _differs(guard: DeterminismChecker, task: SweepTask, *, as_json: bool) -> bool:
    path, seed = task.path, task.seed
    found = guard.compare(path, seed)
    if as_json:
        print(json.dumps({"guard": "same" if found.difference is None else "differs", **asdict(found)}), flush=True)
    else:
        tell(f"palm simulate {path} --seed {seed} --guard")
        if found.difference is None:
            print(f"SAME     seed {seed}: {found.events} events, trace {found.trace_hashes[0]} in both processes")
        else:
            print(f"DIFFERS  two runs of seed {seed} went apart")
            print("  small  it is not shrunk: two runs that differ tell nothing of a smaller one")
            tell("\n".join(found.difference.lines()))
    return found.difference is not None
