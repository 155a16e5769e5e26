"""The CPU time of a `ModelMachine` on two correct services, beside the previous release. It includes PostgreSQL's.

The auction has its data and its tasks on PostgreSQL. The order service, from examples/testing/models, uses the store
and an HTTP API. A pass has the default settings, so each release chooses its own examples and faults. The time of an
example is the mean of a pass without the sweep. Both sides have the same seed, which differs in each round.
"""

from __future__ import annotations

import json
import logging
import warnings
from collections import defaultdict
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from hypothesis import HealthCheck, seed, settings

from bench.harness.figures import Figure, compared
from bench.harness.processes import REPOSITORY, Fleet, answer_of, python_path
from bench.harness.release import released_tree
from palm.sim.services.cpu_time import cpu_time_s
from palm.testing import WeakTestWarning

EXAMPLE_TARGET, PASS_TARGET = 0.7, 1.5
EXAMPLES, EXAMPLE_ROUNDS = 20, 3
"""Examples are timed in several short rounds for each round of the passes, so that the machine's load evens out."""
PASS_TIMEOUT_S = 1800


class Pass(NamedTuple):
    cpu_s: float
    runs: int


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    with released_tree("palm") as release:
        ours, theirs = _alternate(release, "auction", 1 if smoke else rounds * EXAMPLE_ROUNDS, 2 if smoke else EXAMPLES)
        per_example = ([one.cpu_s / one.runs for one in side] for side in (ours, theirs))
        yield _at_most(EXAMPLE_TARGET, "model_example", "CPU s for an example", *per_example)
        for service in "auction", "orders":
            ours, theirs = _alternate(release, service, rounds, 2 if smoke else None)
            runs = {"runs": median(one.runs for one in ours), "raw_runs": median(one.runs for one in theirs)}
            seconds = ([one.cpu_s for one in side] for side in (ours, theirs))
            yield _at_most(PASS_TARGET, f"model_{service}", "CPU s for a pass", *seconds, **runs)


def _at_most(factor: float, name: str, unit: str, *sides: list[float], **more: float) -> Figure:
    ours, theirs = sides
    target = f"at most {factor:g} times the previous release"
    return compared(name, unit, ours, theirs, target, lambda _, ratio: ratio <= factor, **more)


def _alternate(release: Path, service: str, rounds: int, examples: int | None) -> tuple[list[Pass], list[Pass]]:
    passes = defaultdict(list)
    for number in range(rounds):
        for package in REPOSITORY, release:
            arguments = json.dumps({"service": service, "number": number, "examples": examples})
            command = "-P", "-m", "bench.harness.child", f"{__name__}:time_pass", arguments
            with Fleet() as fleet:
                child = fleet.start(*command, PYTHONPATH=python_path(package))
                passes[package].append(Pass(*answer_of(child, PASS_TIMEOUT_S)))
    return passes[REPOSITORY], passes[release]


def time_pass(service: str, number: int, examples: int | None) -> Pass:
    """Run the default test with the seed `number`, or else that many examples without the sweep."""
    logging.disable(logging.ERROR)  # the functions that faults have failed
    warnings.simplefilter("ignore", WeakTestWarning)  # a few examples do not reach every function
    _run(service, number, examples=1)  # starts PostgreSQL, and imports the libraries
    began_s = cpu_time_s()
    runs = _run(service, number, examples)
    return Pass(cpu_time_s() - began_s, runs)


def _run(service: str, number: int, examples: int | None) -> int:
    """Return the number of simulations."""
    if service == "auction":
        machine = import_module("bench.capacity.auction_model").AuctionUnderFaults
        server = machine.server
    else:
        models = import_module("examples.testing.models.test_models")
        machine, server = models.OrdersUnderFaults, models.FixedOrders
    runs = 0

    def palm_setup(self: Any, sim: Any) -> None:
        nonlocal runs
        runs += 1
        machine.palm_setup(self, sim)

    attributes = {"server": server, "palm_setup": palm_setup, "palm_sweep": examples is None}
    seeded: Any = seed(number)(type(machine.__name__, (machine,), attributes | {"__module__": machine.__module__}))
    test = seeded.TestCase()
    test.settings = settings(test.settings, database=None, suppress_health_check=list(HealthCheck))
    if examples is not None:
        test.settings = settings(test.settings, max_examples=examples)
    test.runTest()
    return runs
