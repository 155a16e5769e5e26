"""The CPU time of a `ModelMachine`: the default test of a correct counter, and shrinking six servers' failures.

The bugs are a race in that counter, and five from examples/testing/models that need no PostgreSQL. Each round
uses another seed. Shrinking is timed from the first failure, and its result is counted in generated calls and faults.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from dataclasses import replace
from importlib import import_module
from statistics import median
from time import process_time
from typing import Any
from unittest.mock import patch

from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st

import palm
from bench.harness.figures import Figure, without_target
from palm.testing import ModelMachine

PASSING_TARGET_S, SHRINKING_TARGET_S = 15, 5
_FAULT_RULES = {"crash", "restart", "freeze", "cut", "cut_service"}


class Counter(palm.RegisteredServer):
    @palm.rpc
    def add(self, amount: int) -> int:
        return self.store.increment("count", amount)

    @palm.rpc
    def read(self) -> int:
        return int(self.store.get("count") or 0)


class RacyCounter(Counter):
    def add(self, amount: int) -> int:
        count = self.read() + amount
        self.store.put("count", b"%d" % count)
        return count


class Count:
    count = 0

    def add(self, amount: int) -> int:
        self.count += amount
        return self.count

    def read(self) -> int:
        return self.count


class CounterUnderFaults(ModelMachine):
    server, model = Counter, Count
    calls = {"add": st.fixed_dictionaries({"amount": st.integers(1, 5)}), "read": st.just({})}  # as users write it


class RacyCounterUnderFaults(CounterUnderFaults):
    server = RacyCounter


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    passing = [_time_passing(number, examples=2 if smoke else 100) for number in range(rounds)]
    yield _with_target("model_machine", "CPU s for a pass", passing, PASSING_TARGET_S)
    examples = import_module("examples.testing.models.test_models")
    machines = [RacyCounterUnderFaults, examples.LogUnderFaults, examples.IdsUnderFaults, examples.LeasesUnderFaults]
    machines += [examples.OrdersUnderFaults, examples.QueueUnderFaults]
    tries = [
        _shrink(machine, number, smoke) for number in range(rounds) for machine in machines[: 1 if smoke else None]
    ]
    seconds, calls, faults = zip(*filter(None, tries), strict=True)
    figure = _with_target("model_shrinking", "CPU s to shrink", list(seconds), SHRINKING_TARGET_S)
    sizes = {"calls": median(calls), "faults": median(faults), "found": len(seconds), "tries": len(tries)}
    yield replace(figure, more=sizes)


def _with_target(name: str, unit: str, rounds: list[float], target_s: float) -> Figure:
    figure = without_target(name, unit, rounds)
    return replace(figure, target=f"at most {target_s} s", met=figure.palm <= target_s)


def _run(machine: type[ModelMachine], number: int, **options: Any) -> None:
    seeded: Any = seed(number)(type(machine.__name__, (machine,), {"__module__": machine.__module__}))
    test = seeded.TestCase()
    test.settings = settings(test.settings, database=None, suppress_health_check=list(HealthCheck), **options)
    logging.disable(logging.ERROR)  # the functions that faults have failed
    try:
        test.runTest()
    finally:
        logging.disable(logging.NOTSET)


def _time_passing(number: int, examples: int) -> float:
    began_s = process_time()
    _run(CounterUnderFaults, number, max_examples=examples)
    return process_time() - began_s


def _shrink(machine: type[ModelMachine], number: int, smoke: bool) -> tuple[float, int, int] | None:
    """Return the CPU time of shrinking, and the calls and faults that are left, or None if the bug was not found."""
    failed_s = [process_time()]
    with patch("palm.testing.notes.print_now", lambda text: failed_s.append(process_time())):
        try:
            _run(machine, number, phases=[Phase.generate] if smoke else [Phase.generate, Phase.shrink])
        except AssertionError as error:
            return process_time() - failed_s[-1], *_size_of(error.__notes__)
    return None


def _size_of(notes: list[str]) -> tuple[int, int]:
    """Count the calls and faults in the steps of a failure, by running them on a recorder."""
    recorder = _Recorder()
    for step in notes:
        if step.startswith("state."):
            exec(step, {"state": recorder})  # the steps are Python
    calls = [call for _, arguments in recorder.steps for call in arguments.get("calls", ())]
    faults = sum(name in _FAULT_RULES for name, _ in recorder.steps) + sum(call[-1] is not None for call in calls)
    return len(calls), faults


class _Recorder:
    def __init__(self) -> None:
        self.steps: list[tuple[str, dict[str, Any]]] = []

    def __getattr__(self, name: str) -> Any:
        return lambda *_, **arguments: self.steps.append((name, arguments))
