"""`result_of`, which passes an earlier call's result to a later call."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import NamedTuple

import pytest
from hypothesis import HealthCheck, given
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, rule

from palm.errors import BadRequest
from palm.testing import WeakTestWarning, result_of
from palm.testing.machine.earlier_results import NoResult, Result, pinned, resolve
from tests.testing.machine.test_histories import Empty, Point, call, in_turn
from tests.testing.machine.test_model_machine import machine_with
from tests.testing.machine.test_search import captured as captured
from tests.testing.machine.test_search import checkout, code_of, failure_of, search


@dataclass(frozen=True)
class Box:
    item: object


class Pair(NamedTuple):
    first: object
    second: int = 0


WRAPPERS = [Box, Pair, lambda item: [0, item], lambda item: (item,), lambda item: {"key": item}]


def resolved(payload, history):
    made = replace(call("echo", 99, None), generated=payload)
    resolve(made, history)
    return made


@given(
    answers=st.lists(st.sampled_from([..., None, Empty(), {}, {"x": None}, {"x": 0}, {"x": 1}, Point(2)]), max_size=5),
    reference=result_of("issue", "x"),
    wrappers=st.lists(st.sampled_from(WRAPPERS), max_size=3),
)
def test_placeholder_gets_a_recent_usable_value_wherever_it_is(answers, reference, wrappers):
    def wrap(item):
        for wrapper in wrappers:
            item = wrapper(item)
        return item

    history = in_turn(*(("issue", answer) for answer in answers), ("pop", {"x": 8}), ("issue", {"x": 9}))
    values = [answer.get("x") if isinstance(answer, dict) else getattr(answer, "x", None) for answer in answers]
    values = [value for value in values if value is not None]
    if not values:
        with pytest.raises(NoResult):
            resolved(wrap(reference), history[:-1])
        return
    made = resolved(wrap(reference), history[:-1])
    assert repr(made.payload) == repr(wrap((values * 3)[reference.index]))
    assert resolved(pinned(made, history[:-1]), history).payload == made.payload


def test_different_fields_share_a_result_and_a_repeated_field_need_not():
    history = in_turn(("issue", ("a", 1)), ("issue", ("b", 2)))
    payload = [Result("issue", 0, -1), Result("issue", 1, -2), Result("issue", 0, -2)]
    assert resolved(payload, history).payload == ["b", 2, "a"]


def test_shrunk_steps_keep_the_source_of_a_result_and_run_without_an_import():
    machine = checkout(approvals=0, unsafe=1)
    code = code_of(failure_of(machine, max_examples=10))
    assert code.count("(0, 'create',") == 1 and "'approve'," not in code
    with pytest.raises(AssertionError, match="sent twice"):
        exec(code, {"Machine": machine})


@pytest.mark.parametrize(
    ("order", "text"),
    [
        (result_of("craete"), "unknown name 'craete' .did you mean 'create'"),
        (result_of("create", "id"), "which has no field 'id'"),
        (result_of("create"), "takes one string"),
        (result_of("create", "order").map("orders/{}".format), "cannot be formatted"),
        (Bundle("orders"), "uses the Bundle 'orders'.*result_of"),
    ],
)
def test_mistake_is_named(order, text):
    machine = checkout(approvals=0, unsafe=None)
    machine.calls = {"create": st.just("a"), "pay": order}
    with pytest.raises(BadRequest, match=text):
        search(machine, max_examples=2)


def test_function_that_never_had_a_result_to_use_gives_a_warning():
    machine = machine_with(calls={"read": st.just({}), "write": st.fixed_dictionaries({"value": result_of("read")})})
    with pytest.warns(WeakTestWarning, match="write never succeeded.*read had returned no result"):
        search(machine, max_examples=1)


def test_bundle_that_a_rule_fills_works_beside_an_alternative():
    values = Bundle("values")
    calls = {"write": st.fixed_dictionaries({"value": st.just(0) | values})}
    machine = machine_with(calls=calls, faults=(), fill=rule(target=values)(lambda self: 1))
    assert " in 6 examples" in search(machine, max_examples=6, suppress_health_check=list(HealthCheck))
