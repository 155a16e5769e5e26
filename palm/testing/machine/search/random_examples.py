"""Lets Hypothesis generate a machine's examples as plain steps.

A state machine with the same rules records them. A strategy for a list of steps would lack Hypothesis's swarm testing,
and its way of ending a long example before it becomes too large.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

from hypothesis import settings
from hypothesis.stateful import RuleBasedStateMachine, run_state_machine_as_test

from palm.testing.machine.hypothesis_internals import copy_seed, is_abandoned, with_rule_of
from palm.testing.machine.model_tally import Passed
from palm.testing.machine.search.own_steps import rules_of
from palm.testing.machine.search.steps import Machine, Step

Test = Callable[[Machine, list[Step]], None]


def for_each_example(machine: Machine, options: settings, test: Test) -> None:
    """Call `test` with a new machine and the steps of each example. An exception fails that example."""
    __tracebackhide__ = True
    rules = {name: with_rule_of(method, _recorder_of(method)) for name, method in rules_of(machine).items()}
    recorder = type(machine.__name__, (_StepRecorder,), rules)
    _run(machine, options, lambda: recorder(machine(), test))


def run_rule_by_rule(machine: Machine, options: settings, on_pass: Callable[[list[Step], Passed], None]) -> None:
    """Let Hypothesis run a machine that has steps of its own. Hypothesis then also shrinks and reports a failure."""
    __tracebackhide__ = True

    def create() -> object:
        state = machine()
        state._palm_on_pass = on_pass
        return state

    _run(machine, options, create)


def _run(machine: Machine, options: settings, create: Callable[[], object]) -> None:
    __tracebackhide__ = True
    factory = wraps(machine, updated=())(create)  # the machine's source determines `derandomize` and the database's key
    copy_seed(machine, factory)
    run_state_machine_as_test(factory, settings=options)  # type: ignore[arg-type]  # it also accepts a function


class _StepRecorder(RuleBasedStateMachine):
    """Strategies and preconditions see the attributes of `state`, a machine that has not begun."""

    def __init__(self, state: Machine, test: Test) -> None:
        self._state, self._test = state, test
        self._steps: list[Step] = []
        self.cuts = False
        """Whether the steps so far leave a link cut, which is the precondition of `heal`."""
        super().__init__()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._state, name)

    def bundle(self, name: str) -> Any:
        return self._state.bundle(name)

    def teardown(self) -> None:
        __tracebackhide__ = True
        if self._steps and not is_abandoned():
            self._test(self._state, self._steps)


def _recorder_of(method: Callable[..., None]) -> Callable[..., None]:
    name = method.__name__

    def record(self: _StepRecorder, **arguments: Any) -> None:
        self._steps.append((name, arguments))
        if name in ("cut", "cut_service", "heal"):
            self.cuts = name != "heal"

    record.__name__ = name
    return record
