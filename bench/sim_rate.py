"""The simulator's speed for a three-stage job at 1,000 calls per second, in simulated seconds per second of wall time.

The job is the scenario `bench/three-stages.yaml`. Its messages arrive one at a time, so batching helps little. The
figure includes sampling random delays and running the checks.
"""

from __future__ import annotations

from pathlib import Path
from statistics import median
from time import perf_counter

from bench.figures import Figure
from bench.processes import ask

FILE = Path(__file__).with_name("three-stages.yaml")
MIN_SPEED = 3.4
"""Twice the speed of release 0.2.0."""


def measure(*, smoke: bool, rounds: int) -> Figure:
    messages = 500 if smoke else 30_000
    speeds = [ask("bench.sim_rate:speed", messages=messages) for _ in range(rounds)]
    return Figure(
        bench="sim_rate",
        unit="simulated s per s at 1,000 calls/s",
        palm=median(speeds),
        raw=None,
        ratio=None,
        target=f"at least {MIN_SPEED} simulated s per s, for a job of three stages",
        met=median(speeds) >= MIN_SPEED,
        palm_rounds=speeds,
        more={"messages": messages, "stages": 3},
    )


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
