"""Only functions that cannot take long may run on the thread that keeps an instance alive."""

from __future__ import annotations

import time
from contextvars import copy_context
from functools import lru_cache, wraps
from typing import Any, Callable
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm import RegisteredServer
from palm.runtime.user_code.declarations.short_functions import is_short
from palm.sim.user_code.executor import SimExecutor
from tests.runtime.test_invoker import Scene


def _timed(function: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(function)
    def timed(*arguments: Any) -> Any:
        time.sleep(0)
        return function(*arguments)

    return timed


class Examples(RegisteredServer):
    def echo(self, payload: bytes) -> bytes:
        return payload

    def shout(self, payload: bytes) -> bytes:
        return payload.upper() + b"%d" % len(payload)

    def sleeps(self, payload: bytes) -> bytes:
        if payload == b"rare":
            time.sleep(1)
        return payload

    def asks(self, payload: bytes) -> bytes:
        return payload or self.call("other.f", payload)

    def find(self, payload: bytes) -> bytes:
        return payload

    def finds(self, payload: bytes) -> bytes:
        return self.find(payload)

    def loops(self, payload: bytes) -> bytes:
        while not payload.endswith(b"!"):
            payload += b"."
        return payload

    def hides(self, payload: bytes) -> bytes:
        return bytes([time.sleep(1) or byte for byte in payload])

    def has_a_default(self, payload: bytes, wait: Callable[[float], None] = time.sleep) -> bytes:
        wait(1)
        return payload

    @staticmethod
    def needs_no_self(payload: bytes) -> bytes:
        return payload

    @_timed
    def decorated(self, payload: bytes) -> bytes:
        return payload


@pytest.mark.parametrize("name", ["echo", "shout", "needs_no_self"])
def test_function_of_a_few_bytes_methods_is_short(name: str) -> None:
    assert is_short(getattr(Examples(), name))


@pytest.mark.parametrize("name", ["sleeps", "asks", "finds", "loops", "hides", "has_a_default", "decorated"])
def test_function_that_could_wait_or_loop_is_not_short(name: str) -> None:
    """This holds even if it does so for one payload in a million, or in code that it calls."""
    assert not is_short(getattr(Examples(), name))


def test_function_without_inspectable_code_is_not_short() -> None:
    assert not is_short(lru_cache(Examples().echo))
    assert not is_short(time.sleep)


def _outcomes(payloads, *, together):
    """Return the outcomes of a short function that returns a result, returns nothing, returns a list or raises."""

    def function(payload):
        return (payload, None, [payload, payload], 1.5)[int(payload)]

    assert is_short(function)
    scene = Scene({"f": function})
    scene.invoker.queues["f"].runner._begins = None

    def execute(self, label, run, items, done, run_all):
        done(run_all(items) if together else [run(item) for item in items])

    with mock.patch.object(SimExecutor, "execute", execute):
        copy_context().run(scene.invoke, *payloads)
    return [(outcome[0], outcome[2], getattr(outcome[1], "kind", outcome[1])) for outcome in scene.outcomes()]


@given(st.lists(st.sampled_from([b"0", b"0", b"00", b"1", b"2", b"3", b"4", b"x"]), min_size=1, max_size=8))
@settings(max_examples=40)
def test_running_messages_together_gives_the_same_outcomes_as_one_by_one(payloads) -> None:
    together = _outcomes(payloads, together=True)
    assert len(together) == len(payloads)
    assert together == _outcomes(payloads, together=False)
