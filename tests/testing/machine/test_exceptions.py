"""A `PalmMachine` fails for an exception that no fault explains, and if no message ever has a result."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import run_state_machine_as_test

import palm
from palm.errors import BadRequest
from palm.testing import PalmMachine, WeakTestWarning


class Refused(palm.ApplicationError):
    pass


def answer(kind):
    if kind == "key":
        raise KeyError(kind)
    if kind == "wrapped":
        raise RuntimeError(kind) from KeyError(kind)
    if kind == "plain":
        raise RuntimeError(kind)
    if kind == "refused":
        raise Refused(kind)
    return kind


class Raising(palm.RegisteredServer):
    def single(self, kind: str) -> str:
        return answer(kind)

    async def awaiting(self, kind: str) -> str:
        return answer(kind)

    @palm.function(batch=4)
    def batched(self, kinds: list[str]) -> list[str]:
        return [answer(kind) for kind in kinds]

    def numeric(self, number: int) -> int:
        return number


def machine_for(function="single", **attributes):
    removed = dict.fromkeys(["restart", "freeze", "cut", "heal", "advance"])  # so that a few examples send messages
    own = {"server": Raising, "route": f"raising.{function}", **removed, **attributes}
    return type("Machine", (PalmMachine,), own)


def run_example(machine, messages):
    state = machine()
    state.begin(0)
    state.send(messages)
    state.crash(0)
    state.teardown()


def run_examples(machine, is_test_case, **options):
    few = settings(machine.TestCase.settings, max_examples=6, stateful_step_count=4, database=None, **options)
    machine.TestCase.settings = settings(few, derandomize=True)
    if is_test_case:
        machine.TestCase().debug()
    else:
        run_state_machine_as_test(machine, settings=machine.TestCase.settings)


@pytest.mark.parametrize("function", ["single", "awaiting", "batched"])
@pytest.mark.parametrize(
    ("kinds", "may_raise", "passes"),
    [
        (["fine", "key"], (), False),
        (["fine", "refused"], (), True),
        (["fine", "key"], {LookupError}, True),
        (["fine", "key"], "KeyError", True),
        (["fine", "key"], ValueError, False),
        (["wrapped"] * 6, {KeyError}, True),
        (["plain"] * 6, {KeyError}, False),
    ],
)
def test_exception_before_any_fault_fails_unless_it_is_allowed(function, kinds, may_raise, passes):
    """Neither `expected` nor the default `judge` is needed for that."""
    machine = machine_for(function, may_raise=may_raise, judge=lambda *_: None)
    with nullcontext() if passes else pytest.raises(AssertionError, match="(?s)failed before any fault.*`may_raise`"):
        run_example(machine, kinds)


@pytest.mark.parametrize("kinds", [["wrapped", "plain"], ["plain", "wrapped"]])
def test_cause_of_one_exception_does_not_allow_another(kinds):
    with pytest.raises(AssertionError, match="'plain' failed before any fault"):
        run_example(machine_for(may_raise={KeyError}), kinds)


def test_payload_that_the_function_cannot_take_fails():
    with pytest.raises(AssertionError, match="'rope' failed before any fault"):
        run_example(machine_for("numeric"), ["rope"])


def test_may_raise_must_hold_classes():
    with pytest.raises(BadRequest, match="Machine.may_raise must be a set of exception classes"):
        run_example(machine_for(may_raise=[KeyError("key")]), ["fine"])


def crash_first(self, sim):
    sim.serve(Raising, name="other")
    sim.crash("other[0]")


@pytest.mark.parametrize("is_test_case", [True, False])
@pytest.mark.parametrize(
    "attributes",
    [
        {"payload": st.just("key"), "palm_setup": crash_first},
        {"payload": st.just("key"), "may_raise": {KeyError}},
        {"payload": st.just("refused")},
        {"payload": st.just("rope"), "palm_setup": crash_first, "route": "raising.numeric"},
    ],
)
def test_machine_fails_if_every_message_has_an_excused_error(attributes, is_test_case):
    with pytest.raises(AssertionError, match="no message had a result"):
        run_examples(machine_for(**attributes), is_test_case, phases=[Phase.generate])


@pytest.mark.parametrize("is_test_case", [True, False])
@pytest.mark.parametrize(
    "attributes",
    [
        {"payload": st.sampled_from(["key", "fine"]), "may_raise": {KeyError}},
        {"payload": st.just("refused"), "expected": lambda *_: Refused()},
    ],
)
def test_one_result_or_expected_answer_is_enough(attributes, is_test_case):
    """The first example of Hypothesis has only the first payload."""
    run_examples(machine_for(**attributes), is_test_case)


@pytest.mark.parametrize("is_test_case", [True, False])
def test_shrinking_an_exception_reports_no_second_failure(is_test_case):
    with pytest.raises(AssertionError, match="failed before any fault"):
        run_examples(machine_for(payload=st.just("key")), is_test_case)


def test_machine_that_is_not_strict_only_warns():
    with pytest.warns(WeakTestWarning, match="no message had a result.*KeyError"):
        run_examples(machine_for(payload=st.just("key"), palm_strict=False), is_test_case=True)
