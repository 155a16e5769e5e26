"""The sweep of a `ModelMachine` that has rules, invariants, `begin` or `teardown` of its own."""

from __future__ import annotations

import re

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, initialize, invariant, precondition, rule

from palm.testing.machine.search.driver import Search
from tests.testing.machine.test_model_machine import KvUnderFaults
from tests.testing.machine.test_search import captured as captured
from tests.testing.machine.test_search import code_of, failure_of, search


class Plain(KvUnderFaults):
    faults, repeats = ["kill"], {"write"}


class WithRule(Plain):
    numbers = Bundle("numbers")

    @rule(target=numbers, number=st.integers())
    def remember(self, number):
        return number

    @precondition(lambda self: self.sim.now > 0)
    @rule(number=numbers)
    def write_again(self, number):
        self.make_calls([(0, "write", {"value": number}, None)])


class WithInitializer(Plain):
    @initialize(limit=st.integers(1000, 2000))
    def choose(self, limit):
        self.limit = limit

    @invariant()
    def is_below_the_limit(self):
        assert len(self.sim.timeline.executions) < self.limit

    @precondition(lambda self: False)
    @invariant()
    def is_never_checked(self):
        raise AssertionError


class WithBegin(Plain):
    @initialize(seed=st.integers(0, 3), name=st.just("ann"))
    def begin(self, seed, name):
        super().begin(seed)
        self.name = name
        self.make_calls([(0, "write", {"value": 1}, None)])

    def teardown(self):
        super().teardown()
        assert self.name == "ann"


@pytest.mark.parametrize("machine", [WithRule, WithInitializer, WithBegin])
def test_correct_machine_with_its_own_steps_passes_the_sweep(machine):
    assert re.search(r"in 4 examples.*the sweep tried [1-9]", search(machine, max_examples=4, database=None))


@pytest.mark.parametrize("base", [WithRule, WithInitializer, WithBegin])
def test_invariant_fails_in_the_sweep_with_steps_that_can_be_pasted(base, monkeypatch):
    is_sweeping, run_sweep = [], Search._run_sweep
    monkeypatch.setattr(Search, "_run_sweep", lambda search: is_sweeping.append(True) or run_sweep(search))

    class Machine(base):
        @invariant()
        def nothing_is_killed(self):
            assert not (is_sweeping and any(step.is_fault for step in self.sim.timeline.steps)), "killed"

    error = failure_of(Machine, max_examples=4, database=None)
    *steps, last = code_of(error).splitlines()
    assert steps[-1] == "state.nothing_is_killed()"
    scope = {"Machine": Machine}
    with pytest.raises(AssertionError, match="killed"):
        exec("\n".join(steps), scope)
    exec(last, scope)
