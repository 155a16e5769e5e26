"""The verdict on a history of calls, against a search that tries every order."""

from __future__ import annotations

import threading
from collections import defaultdict
from copy import deepcopy
from dataclasses import dataclass, replace
from itertools import combinations, permutations
from typing import Any

import numpy as np
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import palm
from palm.errors import BadRequest, WaitTimeout
from palm.messaging.remote import inspect_method
from palm.testing import LostAnswer
from palm.testing.machine.history import Call
from palm.testing.machine.linearizability import NEEDS_LOST_ANSWER, TOO_LARGE, Violation, judge_history
from palm.testing.machine.model import Model, check_model


class Empty(palm.ApplicationError):
    status = 404


@dataclass
class Point:
    x: int


class Server:
    """Only the signatures matter."""

    @palm.rpc
    def push(self, value: int) -> None: ...
    @palm.rpc
    def pop(self) -> int: ...
    @palm.rpc
    def items(self) -> list[int]: ...
    @palm.rpc
    def issue(self) -> int: ...
    @palm.rpc
    def array(self) -> np.ndarray: ...
    @palm.rpc
    def mean(self) -> float: ...
    @palm.rpc
    def point(self) -> Point | None: ...
    @palm.rpc
    def report(self, result: int) -> int: ...
    def echo(self, result: int) -> int: ...


class Queue:
    def __init__(self):
        self.values, self.issued = [], set()

    def push(self, value):
        self.values.append(value)

    def pop(self):
        if not self.values:
            raise Empty
        return self.values.pop(0)

    def items(self):
        return self.values

    def issue(self, result):
        assert result not in self.issued
        self.issued.add(result)


def call(name, called, returned, answer=None, payload=None):
    function = inspect_method(getattr(Server, name))
    error = WaitTimeout() if returned is None else None
    return Call(0, function, {} if payload is None else payload, called, 0, returned, 0, answer, error)


def in_turn(*calls):
    """Each call is a name, an answer and optionally a payload. The answer `...` is lost."""
    return [
        call(name, 2 * n + 1, None if answer is ... else 2 * n + 2, None if answer is ... else answer, *payload)
        for n, (name, answer, *payload) in enumerate(calls)
    ]


def judge(model, history, repeats=()):
    return judge_history(Model(model), history, repeats)


# -- brute force ------------------------------------------------------------------------------------------------------


def answer_of(queue, one):
    try:
        if one.function.name == "issue":
            queue.issue(object() if one.returned is None else one.answer)
            return one.answer
        return deepcopy(getattr(queue, one.function.name)(**one.payload))
    except Empty:
        return Empty
    except AssertionError:
        return AssertionError


def fits(order):
    queue = Queue()
    for index, one in enumerate(order):
        if any(later.returned is not None and later.returned < one.called for later in order[index + 1 :]):
            return False
        answer = answer_of(queue, one)
        if one.returned is not None and answer != (Empty if isinstance(one.answer, Empty) else one.answer):
            return False
    return True


def has_order(history):
    answered = [one for one in history if one.returned is not None]
    lost = [one for one in history if one.returned is None]
    choices = [chosen for size in range(len(lost) + 1) for chosen in combinations(lost, size)]
    return any(fits(order) for chosen in choices for order in permutations([*answered, *chosen]))


def until(last, history):
    begun = [one for one in history if one.called < last.returned]
    return [replace(one, returned=None) if (one.returned or 0) > last.returned else one for one in begun]


@st.composite
def histories(draw):
    """Run the calls on a real queue, each at some moment of its span, and then spoil a few answers."""
    size = draw(st.integers(1, 5))
    times = draw(st.permutations(range(1, 3 * size + 1)))
    spans = sorted((sorted(times[3 * n : 3 * n + 3]) for n in range(size)), key=lambda span: span[1])
    queue, history = Queue(), []
    for called, moment, returned in spans:
        name = draw(st.sampled_from(["push", "push", "pop", "items", "issue"]))
        one = call(name, called, returned, moment, {"value": draw(st.integers(1, 2))} if name == "push" else {})
        answer = answer_of(queue, one)
        fate = draw(st.sampled_from(["right", "right", "right", "lost", "wrong", "twice"]))
        if fate == "twice":
            answer_of(queue, one)
            one.runs = [None, None]
        elif fate == "wrong" and name != "push":
            answer = draw({"items": st.lists(st.integers(1, 2), max_size=2)}.get(name, st.integers(1, 2)))
        one.answer = Empty() if answer is Empty else answer
        history.append(replace(one, returned=None, error=WaitTimeout()) if fate == "lost" else one)
    return history


@settings(max_examples=400, deadline=None)
@given(histories(), st.sets(st.sampled_from(["push", "pop"]), max_size=1))
def test_verdict_and_report_agree_with_brute_force(history, repeats):
    def with_runs(names):
        twice = [one for one in history if one.runs and one.function.name in names]
        return history + [replace(one, returned=None) for one in twice]

    calls, verdict = with_runs(repeats), judge(Queue, history, repeats)
    if has_order(calls):
        assert verdict is None
        return
    answered = sorted((one for one in history if one.returned), key=lambda one: one.returned)
    culprit = next(one for one in answered if not has_order(until(one, calls)))
    assert verdict.call is culprit
    if culprit.function.name == "pop":
        others = [one for one in until(culprit, calls) if one is not culprit]
        answers = {"1": 1, "2": 2, "Empty (status 404)": Empty()}
        allowed = {text for text, answer in answers.items() if has_order([*others, replace(culprit, answer=answer)])}
        assert set(verdict.allowed) == allowed
    assert bool(verdict.repeated) == has_order(with_runs({"push", "pop"}))
    assert not verdict.repeated or has_order(with_runs({*repeats, *verdict.repeated}))


def test_history_with_too_many_orders_is_undecided(monkeypatch):
    monkeypatch.setattr("palm.testing.machine.linearizability.STEPS", 500)
    pushes = [call("push", n + 1, 50 + n, payload={"value": n}) for n in range(9)]
    assert judge(Queue, [*pushes, call("items", 100, 101, [])]) is TOO_LARGE


def test_many_lost_writes_that_overwrite_each_other_are_decided():
    class Last:
        value = 0

        def push(self, value):
            self.value = value

        def pop(self):
            return self.value

    lost = [call("push", n, None, payload={"value": n}) for n in range(1, 21)]
    assert isinstance(judge(Last, [*lost, call("pop", 100, 101, -1)]), Violation)


def test_equal_predictions_may_have_different_pickles():
    class Counts:
        def items(self):
            return type("Fresh", (list,), {})()

    assert judge(Counts, in_turn(("items", []))) is None


def test_model_may_be_a_pydantic_model():
    class Stack(pydantic.BaseModel):
        values: list[int] = []
        push, items = Queue.push, Queue.items

    check_model(Stack, ["push", "items"])
    assert judge(Stack, in_turn(PUSH, ("items", [1]))) is None


# -- methods that judge -----------------------------------------------------------------------------------------------


class Rising:
    last = 0

    def issue(self, result):
        assert result > self.last
        self.last = result


class Bag(Queue):
    def pop(self, result):
        assert result in self.values
        self.values.remove(result)


class Gate(Queue):
    """Refuses while it has a value."""

    def issue(self, result):
        if self.values:
            raise Empty
        super().issue(result)


class Moody(Rising):
    def issue(self, result):
        if not isinstance(result, Empty | LostAnswer):
            super().issue(result)


class Catalog(Queue):
    """Looks its issued ids up, which it cannot do for one that was lost."""

    def report(self, result):
        return int(result in self.issued)


class Listed(Queue):
    def issue(self, result):
        assert result not in self.values
        self.values.append(result)


class Once:
    id = None

    def issue(self, result):
        assert self.id in (None, result)
        self.id = result

    def items(self):
        return [] if self.id is None else [1]


class Sold(Queue):
    """Only one answer has an effect, and it is not the first that is compared."""

    def issue(self, result):
        if result != 0 and result == 1:
            self.values.append(1)


class Tallied(Queue):
    def issue(self, result):
        self.values.append(1 if result == 1 else 0)


class Rationed(Queue):
    """Compares the answer only in some states."""

    def issue(self, result):
        if not self.values or result == 1:
            self.values.append(1)


PUSH = "push", None, {"value": 1}


@pytest.mark.parametrize(
    ("model", "history", "verdict"),
    [
        (Queue, [("issue", ...), ("issue", ...), ("issue", 1)], None),
        (Queue, [("issue", 1), ("issue", ...), ("issue", 1)], Violation),
        (Rising, [("issue", 1), ("issue", ...), ("issue", 2)], None),
        (Rising, [("issue", 2), ("issue", 1)], Violation),
        (Rising, [("issue", 2), ("issue", 1), ("issue", ...)], Violation),
        (Bag, [PUSH, ("pop", ...), ("items", [])], NEEDS_LOST_ANSWER),
        (Catalog, [("issue", ...), ("report", 1, {"result": 7})], NEEDS_LOST_ANSWER),
        (Catalog, [("issue", 6), ("report", 1, {"result": 7})], Violation),
        (Once, [("issue", ...), ("items", [1]), ("issue", 7)], NEEDS_LOST_ANSWER),
        (Catalog, [("issue", ...), PUSH, ("items", [])], Violation),
        (Listed, [("issue", ...), ("issue", 1), ("issue", 1)], Violation),
        (Sold, [("issue", ...), ("items", [1])], NEEDS_LOST_ANSWER),
        (Sold, [("issue", ...), ("items", [])], None),
        (Sold, [("issue", 2), ("items", [1])], Violation),
        (Tallied, [("issue", ...), ("items", [1])], NEEDS_LOST_ANSWER),
        (Tallied, [("issue", ...), ("items", [0])], None),
        (Rationed, [("issue", ...), ("issue", ...), ("items", [1, 1])], NEEDS_LOST_ANSWER),
        (Rationed, [("issue", 2), ("issue", 2), ("items", [1, 1])], Violation),
        (Gate, [PUSH, ("issue", Empty())], None),
        (Gate, [("issue", Empty())], Violation),
        (Rising, [("issue", Empty())], Violation),
        (Moody, [("issue", 1), ("issue", Empty()), ("issue", 2)], None),
        (Moody, [("issue", 2), ("issue", ...), ("issue", 1)], Violation),
    ],
)
def test_method_with_result_judges_results_errors_and_lost_answers(model, history, verdict):
    found = judge(model, in_turn(*history))
    assert isinstance(found, Violation) if verdict is Violation else found is verdict


@pytest.mark.parametrize(("name", "payload"), [("report", {"result": 1}), ("echo", 1)])
def test_payload_may_be_named_result(name, payload):
    class Same:
        report = echo = lambda self, result: result

    assert judge(Same, in_turn((name, 1, payload))) is None
    assert judge(Same, in_turn((name, 2, payload))).allowed == ["1"]


# -- states and answers that `==` gets wrong --------------------------------------------------------------------------

MISSING = object()


class Odd:
    def __init__(self):
        self.counts, self.order, self.last = np.zeros(3), defaultdict(lambda: 0), MISSING

    def push(self, value):
        self.counts[value] += 1
        self.order[value] += 1
        self.last = value

    def items(self):
        return tuple(self.order)

    def array(self):
        return self.counts

    def mean(self):
        return 0 if self.last is MISSING else self.last

    def point(self):
        return None if self.last is MISSING else Point(self.last)


@pytest.mark.parametrize("order", [[1, 2], [2, 1]])
def test_equal_dicts_in_different_orders_are_different_states(order):
    pushes = [call("push", value, 5 + value, payload={"value": value}) for value in (1, 2)]

    class Ordered(Odd):
        def push(self, value):
            self.order[value] += 1

    assert judge(Ordered, [*pushes, call("items", 10, 11, order)]) is None


@pytest.mark.parametrize(
    ("name", "right", "wrong"),
    [
        ("array", np.array([0.0, 1, 0]), np.zeros(3)),
        ("items", [1], [2]),
        ("point", Point(1), None),
        ("mean", 1.0, 0.0),
    ],
)
def test_prediction_is_compared_as_the_client_would_get_it(name, right, wrong):
    assert judge(Odd, in_turn(("point", None), ("mean", 0.0), PUSH, (name, right))) is None
    assert isinstance(judge(Odd, in_turn(PUSH, (name, wrong))), Violation)


# -- mistakes in the model --------------------------------------------------------------------------------------------

SHARED: list[Any] = []


@pytest.mark.parametrize(
    ("members", "text"),
    [
        ({"pop": lambda self: self.absent}, r"Broken.pop\(\) raised AttributeError"),
        ({"pop": lambda self: Bag.pop(self, 5)}, "raised AssertionError"),
        ({"push": lambda self, other: None}, "unexpected keyword argument 'value'"),
        ({"pop": lambda self: None}, "returned None, but the server's function returns int"),
        ({"pop": lambda self, result: result == 7}, "judges it with assert"),
        ({"pop": lambda self, result: result.absent}, "raised AttributeError"),
        ({"__init__": lambda self, size: None}, r"Broken\(\) raised TypeError"),
        ({"__init__": lambda self: setattr(self, "lock", threading.Lock())}, "must be copied"),
        ({"pop": lambda self: SHARED.append(0) or len(SHARED)}, "two different answers"),
        ({"pop": lambda self, result: 7}, "judges it with assert"),
        ({"pop": lambda self: SHARED.append(0) or 1 + len(SHARED)}, "two different answers"),
        ({"box": Point(0), "pop": lambda self: 1}, "Broken.box is mutable"),
        ({"box": Once(), "pop": lambda self: self.box.issue(1) or 1}, "Broken.box is mutable"),
        ({"values": []}, "Broken.values is mutable"),
        ({"table": np.zeros(2)}, "Broken.table is mutable"),
        ({"pop": None}, "has no method 'pop'"),
    ],
)
def test_mistake_in_the_model_is_an_error_and_not_a_finding(members, text):
    SHARED.clear()
    model = type("Broken", (Queue,), members)
    with pytest.raises(BadRequest, match=text):
        check_model(model, ["push", "pop"])
        judge(model, in_turn(PUSH, ("pop", 1)))
