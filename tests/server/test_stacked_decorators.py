"""Stacked decorators merge their options, in any order and through any wrapper."""

from __future__ import annotations

import functools
import time
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

import palm
from palm.errors import BadRequest, FateUnknown
from palm.runtime.user_code.declarations.functions import functions_of
from palm.runtime.user_code.declarations.options import Options, options_of
from palm.testing import simulate

VALUES: dict[str, list[Any]] = {
    "at_most_once": [True, False],
    "retries": [0, 3],
    "timeout": [None, 5, 20],
    "concurrency": [None, 2],
    "rate": [None, "5/s"],
    "backoff": [0.1, 4],
    "max_backoff": [None, 1, 9],
    "cancellable": [None, False],
    "callers": [["a"], ["b"]],
    "prefetch": [None, 0.5],
    "retry_on": [Exception, OSError],
}


def with_wraps(method):
    @functools.wraps(method)
    def wrapper(self, cents):
        return method(self, cents)

    return wrapper


def without_wraps(method):
    def wrapper(self, cents):
        return method(self, cents)

    return wrapper


KEYWORDS = st.lists(st.sampled_from(list(VALUES)), max_size=3).flatmap(
    lambda names: st.fixed_dictionaries({name: st.sampled_from(VALUES[name]) for name in names})
)
DECORATORS = st.tuples(st.sampled_from([palm.function, palm.rpc]), KEYWORDS)


def new_method():
    def charge(self, cents):
        return cents

    return charge


def served(server_class: type) -> Options:
    return options_of(functions_of(server_class(), ["charge"])["charge"])


def in_one_decorator(decorators) -> Options | None:
    """Return the options of the equivalent single decorator, or None if the stack must be refused."""
    method, merged, is_rpc = new_method(), {}, False
    for decorator, keywords in decorators:
        if merged.get("at_most_once") and keywords.get("at_most_once") is False:
            return None
        merged |= keywords
        is_rpc |= decorator is palm.rpc
        try:
            method = (palm.rpc if is_rpc else palm.function)(**merged)(new_method())
        except BadRequest:
            return None
    return options_of(method)


@given(st.lists(st.tuples(DECORATORS, st.booleans()), min_size=1, max_size=4))
def test_stack_equals_one_decorator_with_all_its_options(layers) -> None:
    def build() -> Options:
        method = new_method()
        for (decorator, keywords), is_wrapped in layers:
            method = decorator(**keywords)(method)
            method = with_wraps(method) if is_wrapped else method
        return served(type("Bank", (palm.RegisteredServer,), {"charge": method}))

    if (expected := in_one_decorator(decorator for decorator, _ in layers)) is None:
        with pytest.raises(BadRequest, match="function 'charge'"):
            build()
    else:
        assert build() == expected


@given(DECORATORS, DECORATORS)
def test_options_merge_through_a_wrapper_without_wraps(inner, outer) -> None:
    def build() -> Options:
        class Bank(palm.RegisteredServer):
            @outer[0](**outer[1])
            @without_wraps
            @inner[0](**inner[1])
            def charge(self, cents):
                return cents

        return served(Bank)

    if (expected := in_one_decorator([inner, outer])) is None:
        with pytest.raises(BadRequest):
            build()
    elif in_one_decorator([outer]) is not None:  # the outer decorator cannot see the inner one when it is applied
        assert build() == expected


@given(DECORATORS, DECORATORS, st.booleans())
def test_subclass_adds_options_without_changing_its_base(inner, outer, is_mixin: bool) -> None:
    if (expected := in_one_decorator([inner, outer])) is None:
        return

    class Mixin:
        @inner[0](**inner[1])
        def charge(self, cents):
            return cents

    members = {"charge": inner[0](**inner[1])(new_method())}
    base = Mixin if is_mixin else type("Bank", (palm.RegisteredServer,), members)
    before = options_of(base.charge)

    class Branch(base, palm.RegisteredServer):
        charge = outer[0](**outer[1])(base.charge)

    assert served(Branch) == expected
    assert options_of(base.charge) is before


def test_decorator_outside_a_class_changes_the_method_itself() -> None:
    class Bank(palm.RegisteredServer):
        @palm.rpc(timeout=5)
        def charge(self, cents):
            return cents

    assert palm.function(at_most_once=True)(Bank.charge) is Bank.charge
    assert options_of(Bank.charge).at_most_once and options_of(Bank.charge).timeout_ns == 5e9


def test_redecorated_method_keeps_its_hints_defaults_and_super() -> None:
    class Root(palm.RegisteredServer):
        def _fee(self) -> int:
            return 1

    class Bank(Root):
        def charge(self, cents: int = 5, *, tip: int = 2) -> int:
            return cents + tip + super()._fee()

    class Branch(Bank):
        charge = palm.rpc(timeout=5)(Bank.charge)

    with simulate(Branch, name="branch") as sim:
        assert sim.client().call("branch.charge", {}, returns=int) == 8
    assert options_of(Bank.charge) == Options()


def test_function_assigned_to_the_object_does_not_get_the_options_of_the_method() -> None:
    class Bank(palm.RegisteredServer):
        def __init__(self) -> None:
            self.charge = lambda cents: cents

        @palm.function(batch=4)
        def charge(self, cents):
            return cents

    assert served(Bank) == Options()


def test_outer_decorator_cannot_lift_callers_or_turn_off_live() -> None:
    assert options_of(palm.function(callers=None)(palm.rpc(callers=["a"])(new_method()))).callers == ("a",)
    with pytest.raises(BadRequest, match="'charge' has live=True, and an outer decorator turns it off"):
        palm.function(live=False)(palm.function(live=True)(new_method()))


@pytest.mark.parametrize("wrap", [lambda method: method, with_wraps, without_wraps])
def test_message_is_not_repeated_after_a_crash(wrap) -> None:
    charged = []

    class Bank(palm.RegisteredServer):
        @palm.function(timeout=60)
        @wrap
        @palm.function(at_most_once=True)
        def charge(self, cents):
            charged.append(cents)
            time.sleep(5)
            return cents

    with simulate(Bank, name="bank", instances=2) as sim:
        sim.when("handling", sim.crash, who="bank")
        with pytest.raises(FateUnknown):
            sim.client().call("bank.charge", b"5")
    assert charged == [b"5"]
