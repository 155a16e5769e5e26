"""An example as plain steps, and the function that runs them on a `ModelMachine`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from traceback import walk_tb
from typing import Any, NamedTuple
from unittest import SkipTest

from hypothesis import Phase, Verbosity, example, given, settings
from hypothesis import strategies as st
from hypothesis.errors import UnsatisfiedAssumption

from palm.testing import notes
from palm.testing.machine.hypothesis_internals import pretty, with_reporter
from palm.testing.machine.model_tally import Passed
from palm.testing.machine.search.own_steps import Machine as Machine
from palm.testing.machine.search.own_steps import Step as Step
from palm.testing.machine.search.own_steps import with_own_steps
from palm.testing.notes import Output
from palm.testing.recorder import Recording

WAIT = "palm_wait"


class Failure(NamedTuple):
    """An example that has failed.

    Attributes:
        notes: The texts that it passed to `hypothesis.note`.
        run: The steps that have run, including the machine's own.
    """

    steps: list[Step]
    error: BaseException
    recording: Recording | None
    notes: Sequence[str] = ()
    output: Output = Output()
    run: Sequence[Step] = ()

    @property
    def origin(self) -> object:
        """The exception's class and line, by which Hypothesis also tells failures apart."""
        frame, line = list(walk_tb(self.error.__traceback__))[-1]
        return type(self.error), frame.f_code, line


Outcome = Passed | Failure | None
"""None stands for an example that `assume` has rejected, or that was not judged."""
Replay = Callable[[list[Step]], Outcome]


def run_steps(state: Machine, steps: list[Step]) -> Outcome:
    """Run the steps on a new machine, exactly as they run when they are pasted into a test."""
    __tracebackhide__ = True
    state._palm_is_searched = True
    run: list[Step] = []
    try:
        try:
            for name, arguments in with_own_steps(state, steps):
                run.append((name, arguments))
                getattr(state, name)(**arguments)
        finally:
            state.teardown()
    except (UnsatisfiedAssumption, SkipTest):
        raise
    except failure_classes() as error:
        return Failure(steps, error, Recording.latest, output=notes.swap_output(Output()), run=run)
    passed: Passed | None = state._palm_passed
    return passed


def replay(machine: Machine, steps: list[Step]) -> Outcome:
    """Run the steps as a Hypothesis test of their own, because `judge` may call `assume`, `note` or `event`."""
    outcome: Outcome = None
    texts: list[Any] = []

    @settings(phases=[Phase.explicit], deadline=None, database=None, verbosity=Verbosity.normal)
    @example(None)
    @given(st.none())
    def run(_: None) -> None:
        nonlocal outcome
        with suppress(UnsatisfiedAssumption), with_reporter(texts.append):
            outcome = run_steps(machine(), steps)

    run()
    return outcome._replace(notes=texts) if isinstance(outcome, Failure) else outcome


def failure_classes() -> tuple[type[BaseException], ...]:
    pytest = sys.modules.get("pytest")
    return (Exception,) if pytest is None else (Exception, pytest.fail.Exception)


def as_code(machine: Machine, steps: Sequence[Step]) -> list[str]:
    lines = [f"state = {machine.__name__}()"]
    for name, arguments in steps:
        keywords = ", ".join(f"{keyword}={pretty(value)}" for keyword, value in arguments.items())
        lines.append(f"state.{name}({keywords})")
    return [*lines, "state.teardown()"]


def payloads_in(steps: Sequence[Step]) -> list[tuple[str, Any]]:
    """Return the function and the payload of each call. The final calls come first."""
    closing = list(steps[0][1]["closing"].items())
    return closing + [(name, payload) for _, arguments in steps for _, name, payload, _ in arguments.get("calls", ())]
