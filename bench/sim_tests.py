"""How many small simulator tests run per second on one core. `explore` runs a test once for each fault it injects."""

from __future__ import annotations

from statistics import median
from time import perf_counter

from bench.figures import Figure
from bench.processes import ask

MESSAGES = 10
MIN_RATE = 50


def measure(*, smoke: bool, rounds: int) -> Figure:
    rates = [ask("bench.sim_tests:tests_per_s", tests=3 if smoke else 200) for _ in range(rounds)]
    return Figure(
        bench="sim_tests",
        unit=f"simulator tests of {MESSAGES} messages per s",
        palm=median(rates),
        raw=None,
        ratio=None,
        target=f"at least {MIN_RATE}",
        met=median(rates) >= MIN_RATE,
        palm_rounds=rates,
    )


def tests_per_s(tests: int) -> float:
    """Return the rate of tests that each start two instances and a client, and send ten messages."""
    from bench.servers import Bench
    from palm.testing import simulate

    payloads = [b"%d" % number for number in range(MESSAGES)]
    begin = perf_counter()
    for seed in range(tests):
        with simulate(Bench, name="bench", instances=2, seed=seed) as sim:
            assert sorted(sim.client().map(payloads, "bench.echo")) == payloads
    return tests / (perf_counter() - begin)
