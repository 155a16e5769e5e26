"""The simulator's speed for a three-stage job at 1,000 calls per second, in simulated seconds per second of wall time.

The job is the scenario `three-stages.yaml`. Its messages arrive one at a time, so batching helps little. The
figure includes sampling random delays and running the checks. The baseline is the previous release.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from time import perf_counter

from bench.harness.figures import Figure, alternate, compared
from bench.harness.processes import REPOSITORY
from bench.harness.release import NO_SLOWER, is_no_slower, measure_with, released_tree

FILE = Path(__file__).with_name("three-stages.yaml")


def measure(*, smoke: bool, rounds: int) -> Figure:
    run = partial(measure_with, target="bench.capacity.sim_rate:speed", messages=500 if smoke else 30_000)
    with released_tree("palm") as release:
        current, released = alternate(rounds, partial(run, REPOSITORY), partial(run, release))
    unit = "simulated s per s at 1,000 calls/s"
    return compared("sim_rate", unit, current, released, NO_SLOWER, is_no_slower)


def speed(messages: int) -> float:
    """Return the simulated seconds per second of wall time, including the checks."""
    from dataclasses import replace

    from palm.scenario.run.simulation import run
    from palm.scenario.scenario import load

    scenario = load(FILE)
    (job,) = scenario.load
    scenario = replace(scenario, load=(replace(job, messages=replace(job.messages, count=messages)),))
    begin = perf_counter()
    result = run(scenario, seed=7)
    seconds = perf_counter() - begin
    assert result.verdict.exit_code == 0 and result.ledger.delivered == messages, f"{result.checks}"
    # Simulated time after the job is nearly free, so it is not counted.
    return messages / 1_000 / seconds
