"""The CPU time of a `ModelMachine` with a clock, beside the same machine without one.

The servers are the correct lease and the correct seat with its sweeper, from examples/testing/models. Without a clock,
the test does what its author would otherwise have to do: nothing expires during an example, and the model's `now` is 0.
Both sides have the default settings and the same seed, which differs in each round.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from importlib import import_module
from time import process_time
from typing import Any
from unittest.mock import patch

from hypothesis import HealthCheck, seed, settings

from bench.harness.figures import Figure, compared

TARGET = 2
NEVER_S = 10**6


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    logging.disable(logging.ERROR)  # the functions that faults have failed
    examples = import_module("examples.testing.models.test_models")
    services = ("lease", examples.LeasesUnderFaults, "LEASE_S"), ("seat", examples.SeatUnderFaults, "HOLD_S")
    for name, machine, constant in services:
        server = examples.FIXES[machine]
        timed, untimed = list[float](), list[float]()
        for number in range(rounds):
            timed.append(_time_pass(machine, {"server": server}, number, smoke))
            without_clock = {"server": server, "palm_durations": (), "model": _at_time_zero(machine)}
            with patch.object(sys.modules[server.__module__], constant, NEVER_S):
                untimed.append(_time_pass(machine, without_clock, number, smoke))
        target = f"at most {TARGET} times a pass without a clock"
        yield compared(f"model_{name}", "CPU s for a pass", timed, untimed, target, lambda _, ratio: ratio <= TARGET)


def _at_time_zero(machine: Any) -> type:
    def start(self: Any) -> None:
        self.timed = machine.model()

    def at_zero(name: str) -> Any:
        return lambda self, *payload, **arguments: getattr(self.timed, name)(*payload, **arguments, now=0)

    return type("Untimed", (), {"__init__": start} | {name: at_zero(name) for name in machine.calls})


def _time_pass(machine: type, attributes: dict[str, object], number: int, smoke: bool) -> float:
    seeded: Any = seed(number)(type(machine.__name__, (machine,), attributes | {"__module__": machine.__module__}))
    test = seeded.TestCase()
    test.settings = settings(test.settings, database=None, suppress_health_check=list(HealthCheck))
    if smoke:
        test.settings = settings(test.settings, max_examples=2)
    began_s = process_time()
    test.runTest()
    return process_time() - began_s
