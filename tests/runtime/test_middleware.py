"""A server's middleware runs around every kind of function, once for each message."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import pytest

import palm
from palm.errors import BadRequest
from palm.runtime.user_code.declarations.functions import default_function_names, functions_of
from palm.testing import simulate

USER: ContextVar[str] = ContextVar("user", default="nobody")
ANN = {"user": "ann"}


class Guarded(palm.RegisteredServer):
    @palm.middleware
    def authorize(self, call: palm.ServerCall) -> None:
        if "user" not in call.headers:
            raise palm.Forbidden(f"{call.message.caller} named no user for {call.server}.{call.function}")


class Shop(Guarded):
    def __init__(self) -> None:
        self.events: list[str] = []

    @palm.middleware
    def transaction(self, call: palm.ServerCall) -> Iterator[None]:
        if call.function == "history":
            return
        token = USER.set(call.headers["user"])
        self.events.append(f"begin {USER.get()}")
        try:
            yield
        except BaseException as error:  # recorded, but not raised again: that must not hide it
            self.events.append(f"rollback {type(error).__name__}")
        else:
            self.events.append(f"commit {USER.get()}")
        USER.reset(token)

    def _work(self, text: str) -> str:
        self.events.append("work")
        if text == "fail":
            raise KeyError(text)
        return USER.get()

    def plain(self, text: str) -> str:
        return self._work(text)

    @palm.rpc(concurrency=2)
    def named(self, text: str) -> str:
        return self._work(text)

    async def coroutine(self, text: str) -> str:
        await asyncio.sleep(0.02)
        return self._work(text)

    def generator(self, text: str) -> Iterator[str]:
        yield self._work(text)

    async def async_generator(self, text: str) -> AsyncIterator[str]:
        await asyncio.sleep(0.02)
        yield self._work(text)

    @palm.function(process=True)
    def child(self, text: str) -> list[str]:
        return [*self.events, USER.get()]

    @palm.function(batch=8)
    def batch(self, texts: list[str]) -> list[str | Exception]:
        users = [message.headers["user"] for message in self.messages]
        return [KeyError() if text == "fail" else f"{'+'.join(users)} as {USER.get()}" for text in texts]

    @palm.function(timeout=1)
    async def slow(self, text: str) -> None:
        await asyncio.sleep(20)

    def endless(self, text: str) -> Iterator[str]:
        while True:
            yield text
            time.sleep(0.02)

    @palm.function(retries=1)
    def flaky(self, text: str) -> str:
        return self._work("fail" if self.message.tries == 1 else text)

    def history(self, payload: bytes) -> list[str]:
        return self.events


@pytest.mark.parametrize("name", ["plain", "named", "coroutine", "generator", "async_generator"])
def test_middleware_surrounds_the_function_and_sees_its_error(name: str) -> None:
    with simulate(Shop, name="shop", seed=1) as sim:
        client = sim.client(name="web")
        ok, bad = ({"text": text} if name == "named" else text for text in ("ok", "fail"))
        assert client.call(f"shop.{name}", ok, returns=str, headers=ANN) == "ann"
        with pytest.raises(palm.HandlerFailed, match="KeyError") as failed:
            client.call(f"shop.{name}", bad, headers=ANN)
        with pytest.raises(palm.Forbidden, match=f"web named no user for shop.{name}$"):
            client.call(f"shop.{name}", ok)
        history = client.call(Shop.history, b"", headers=ANN)
    assert history == ["begin ann", "work", "commit ann", "begin ann", "work", "rollback KeyError"]
    assert "user_code/middleware.py" not in failed.value.remote_traceback


def test_middleware_runs_in_the_child_process() -> None:
    with simulate(Shop, name="shop", seed=1) as sim:
        client = sim.client()
        assert client.call(Shop.child, "", headers=ANN) == ["begin ann", "ann"]
        with pytest.raises(palm.Forbidden):
            client.call(Shop.child, "")
        assert client.call(Shop.history, b"", headers=ANN) == []


def test_middleware_sees_a_timeout_as_a_cancellation() -> None:
    with simulate(Shop, name="shop", seed=1) as sim:
        client = sim.client()
        with pytest.raises(palm.HandlerFailed, match="timeout"):
            client.call(Shop.slow, "", headers=ANN)
        assert client.call(Shop.history, b"", headers=ANN) == ["begin ann", "rollback CancelledError"]


def test_middleware_runs_for_each_try_and_ends_with_a_cancelled_stream() -> None:
    with simulate(Shop, name="shop", seed=1) as sim:
        client = sim.client()
        assert client.call(Shop.flaky, "", headers=ANN) == "ann"
        assert next(client.stream(Shop.endless, "token", headers=ANN)) == "token"
        history = client.call(Shop.history, b"", headers=ANN)
    ends = [event for event in history if event.startswith(("commit", "rollback"))]
    assert ends == ["rollback KeyError", "commit ann", "rollback GeneratorExit"]


def test_middleware_surrounds_scatter_each_part_and_gather() -> None:
    class Words(palm.ScatterGatherServer):
        def __init__(self) -> None:
            self.seen: list[str] = []

        @palm.middleware
        def record(self, call: palm.ServerCall) -> None:
            self.seen.append(call.function)

        def scatter(self, text: str) -> list[str]:
            return text.split()

        def size(self, word: str) -> int:
            return len(word)

        def gather(self, sizes: list[int]) -> list[str]:
            return self.seen

    with simulate(Words, name="words", seed=1) as sim:
        assert sim.client().call("words.size", "a b", returns=list[str]) == ["scatter", "size", "size", "gather"]


def test_each_message_of_a_batch_is_admitted_and_finished_alone() -> None:
    with simulate(Shop, name="shop", seed=1) as sim:
        client = sim.async_client()
        sent = [("", {}), ("", ANN), ("fail", {"user": "bob"}), ("", {})]

        async def call_together() -> list[Any]:
            calls = (client.call("shop.batch", text, returns=str, headers=headers) for text, headers in sent)
            return await asyncio.gather(*calls, return_exceptions=True)

        first, ann, bob, last = sim.complete(call_together())
        history = sim.client().call(Shop.history, b"", headers=ANN)
    assert ann == "ann+bob as nobody"
    assert [type(one) for one in (first, bob, last)] == [palm.Forbidden, palm.HandlerFailed, palm.Forbidden]
    assert history == ["begin ann", "begin bob", "commit ann", "rollback KeyError"]


class Slow(palm.RegisteredServer):
    @palm.middleware
    async def session(self, call: palm.ServerCall) -> AsyncIterator[None]:
        await asyncio.sleep(0.02)
        USER.set(call.headers["user"])
        yield
        await asyncio.sleep(0.02)
        if USER.get() == "bob":
            raise OSError("the commit failed")

    async def who(self, payload: bytes) -> str:
        return USER.get()

    @palm.function(batch=4)
    async def batch(self, payloads: list[bytes]) -> list[str]:
        return [message.headers["user"] for message in self.messages]


@pytest.mark.parametrize("route", ["slow.who", "slow.batch"])
def test_async_middleware_can_fail_a_message_after_its_function(route: str) -> None:
    with simulate(Slow, name="slow", seed=1) as sim:
        client = sim.async_client()

        async def call_together() -> list[Any]:
            calls = (client.call(route, b"", returns=str, headers={"user": user}) for user in ("ann", "bob"))
            return await asyncio.gather(*calls, return_exceptions=True)

        ann, bob = sim.complete(call_together())
    assert ann == "ann" and bob.text == "the commit failed"


class Careless(palm.RegisteredServer):
    @palm.middleware
    def check(self, call: palm.ServerCall) -> Any:
        return contextmanager(self._twice)() if "twice" in call.headers else False

    def _twice(self) -> Iterator[None]:
        yield
        yield

    def echo(self, payload: bytes) -> bytes:
        return payload


def test_middleware_that_returns_a_verdict_or_yields_twice_fails_the_message() -> None:
    with simulate(Careless, name="careless", seed=1) as sim:
        with pytest.raises(palm.HandlerFailed, match="returned bool: to reject a call, raise palm.Forbidden"):
            sim.client().call("careless.echo", b"")
        with pytest.raises(palm.HandlerFailed, match="RuntimeError"):
            sim.client().call("careless.echo", b"", headers={"twice": ""})


def test_function_without_middleware_is_not_wrapped_and_may_have_any_name() -> None:
    class Plain(palm.RegisteredServer):
        def middleware(self, payload: bytes) -> bytes:
            return payload

    server = Plain()
    assert functions_of(server, default_function_names(server)) == {"middleware": server.middleware}


def test_middleware_is_not_callable_even_if_overridden() -> None:
    class Stricter(Shop):
        def authorize(self, call: palm.ServerCall) -> None:
            raise palm.Forbidden("closed")

    assert "authorize" not in default_function_names(Stricter())
    with pytest.raises(BadRequest, match="not a function for clients"):
        functions_of(Stricter(), ["authorize"])


def test_middleware_that_could_not_run_is_refused_at_startup() -> None:
    class Mixed(Slow):
        def blocking(self, payload: bytes) -> bytes:
            return payload

    class Total(palm.ReduceServer, Guarded):
        def add(self, a: int, b: int) -> int:
            return a + b

    with pytest.raises(BadRequest, match="'session' of class Mixed is async.*'blocking'"):
        functions_of(Mixed(), ["blocking"])
    with pytest.raises(BadRequest, match="put the middleware on an earlier stage"):
        functions_of(Total(), ["add"])
