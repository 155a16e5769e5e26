"""Runs the pattern checks in the simulator."""

from __future__ import annotations

import inspect

import pytest

from palm.testing.simulate import Simulation
from tests.conformance.patterns import CHECKS, Check, message_can_have_thousands_of_results_or_parts
from tests.support import patterns

INSTANCES = {"split": 2, "butterfly": 3, "parts": 3, "folded": 2}
INSTANCES |= dict.fromkeys(["skipping", "showing", "hanging", "zipped", "ended", "ordered", "tens"], 1)
CHUNKING_MODULES = ("server.spread", "server.results", "server.forwarder", "parallel.scatter")


@pytest.mark.conformance
@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_patterns_in_the_simulator(check: Check, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the servers that the check mentions are started, because idle ones cost as much as most checks."""
    if check is message_can_have_thousands_of_results_or_parts:  # real processes run it at full size
        for module in (*(f"palm.core.{name}" for name in CHUNKING_MODULES), check.__module__):
            monkeypatch.setattr(f"{module}.CHUNK_RESULTS", 64)
    with Simulation(seed=5) as sim:
        source = inspect.getsource(check)
        if '"work' in source:
            sim.serve(patterns.Work, name="work", instances=2, service_s=0.001)
        for name, instances in INSTANCES.items():
            if f'"{name}' in source:
                sim.serve(getattr(patterns, name.title()), name=name, instances=instances)
        check(sim.client(timeout=60))
