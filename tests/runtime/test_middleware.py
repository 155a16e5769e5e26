"""A server's middleware runs around every kind of function, once for each message."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial, partialmethod, wraps
from itertools import product
from typing import Any

import pytest

import palm
from palm.errors import BadRequest
from palm.runtime.user_code.declarations.functions import default_function_names, functions_of
from palm.runtime.user_code.declarations.options import options_of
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


# -- access checks fail closed -----------------------------------------------------------------------------------------


class Functions(palm.RegisteredServer):
    def plain(self, payload: bytes) -> bytes:
        return b"secret"

    async def coroutine(self, payload: bytes) -> bytes:
        return b"secret"

    def generator(self, payload: bytes) -> Iterator[bytes]:
        yield b"secret"

    async def async_generator(self, payload: bytes) -> AsyncIterator[bytes]:
        yield b"secret"

    @palm.function(batch=4)
    def batch(self, payloads: list[bytes]) -> list[bytes]:
        return [b"secret"] * len(payloads)

    @palm.function(process=True)
    def child(self, payload: bytes) -> bytes:
        return b"secret"


class NoErrors(Exception):
    def __len__(self) -> int:
        return 0


RAISED = [StopIteration, StopAsyncIteration, GeneratorExit, SystemExit, asyncio.CancelledError, NoErrors]


def raise_at(point: str, call: palm.ServerCall) -> None:
    if point in call.headers:
        raise RAISED[int(call.headers[point])]


class Raising(Functions):
    @palm.middleware
    def without_yield(self, call: palm.ServerCall) -> None:
        raise_at("plain", call)

    @palm.middleware
    def with_yield(self, call: palm.ServerCall) -> Any:
        raise_at("before", call)
        if "verdict" in call.headers:
            return False
        yield
        raise_at("after", call)


def test_any_exception_of_a_middleware_fails_the_message() -> None:
    with simulate(Raising, name="vault", seed=1) as sim:
        client = sim.client()
        for name in default_function_names(Functions()):
            assert client.call(f"vault.{name}", b"") == b"secret"
            for point, index in [*product(("plain", "before", "after"), range(len(RAISED))), ("verdict", 0)]:
                with pytest.raises(palm.HandlerFailed):
                    client.call(f"vault.{name}", b"", headers={point: str(index)})


def closure(method: Any) -> Any:
    return lambda *arguments: method(*arguments)


def default_argument(method: Any) -> Any:
    return lambda self, call, method=method: method(self, call)


class Descriptor:
    def __init__(self, method: Any) -> None:
        self.method = method

    def __get__(self, server: object, owner: type) -> Any:
        return partial(self.method, server)


DECORATORS = [closure, default_argument, Descriptor, partialmethod, lambda method: closure(closure(method))]


@pytest.mark.parametrize("decorator", DECORATORS)
def test_middleware_guards_its_server_under_any_decorator(decorator: Any) -> None:
    class Mixin:
        @decorator
        @palm.middleware
        @closure
        def authorize(self, call: palm.ServerCall) -> Iterator[None]:
            if "user" not in call.headers:
                raise palm.Forbidden("no user")
            yield

    class Vault(Mixin, palm.RegisteredServer):
        def read(self, payload: bytes) -> bytes:
            return payload

    assert default_function_names(Vault()) == ["read"]
    with simulate(Vault, name="vault", seed=1) as sim:
        assert sim.client().call("vault.read", b"x", headers=ANN) == b"x"
        with pytest.raises(palm.Forbidden):
            sim.client().call("vault.read", b"x")


@pytest.mark.parametrize("decorator", [*DECORATORS, palm.function(timeout=1)])
def test_callers_option_survives_any_decorator(decorator: Any) -> None:
    class Ledger(palm.RegisteredServer):
        @decorator
        @palm.function(callers=["billing"])
        def post(self, payload: bytes) -> bytes:
            return payload

    [post] = functions_of(Ledger(), ["post"]).values()
    assert options_of(post).callers == ("billing",) and post(b"x") == b"x"


def test_decorator_that_discards_a_generator_middleware_is_refused() -> None:
    def forgetful(method: Any) -> Any:
        @wraps(method)
        def wrapper(*arguments: Any) -> None:
            method(*arguments)

        return wrapper

    class Vault(Functions):
        @forgetful
        @closure
        @palm.middleware
        def authorize(self, call: palm.ServerCall) -> Iterator[None]:
            yield

    with pytest.raises(BadRequest, match="'authorize' of class Vault would never run"):
        functions_of(Vault(), ["plain"])


class Failing(palm.RegisteredServer):
    max_payload_bytes = 1_000

    def __init__(self) -> None:
        self.ends: list[str] = []

    @palm.middleware
    def transaction(self, call: palm.ServerCall) -> Iterator[None]:
        try:
            yield
        except BaseException as error:  # recorded
            self.ends.append("timeout" if isinstance(error, TimeoutError) else "rollback")
        else:
            self.ends.append("commit")

    def _result(self, problem: bytes) -> Any:
        time.sleep(2 if problem == b"late" else 0)
        return {b"large": bytes(2_000), b"object": object(), b"branch": ("unknown", b"")}.get(problem, b"ok")

    @palm.function(timeout=1)
    def plain(self, problem):
        return self._result(problem)

    @palm.function(timeout=1)
    def generator(self, problem):
        yield b"ok" if problem == b"late" else self._result(problem)
        self._result(problem)

    @palm.function(timeout=1, batch=2)
    def batch(self, problems):
        return list(map(self._result, problems))

    @palm.function(timeout=1)
    async def coroutine(self, problem):
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(2 if problem == b"late" else 0)
        return self._result(problem.replace(b"late", b""))

    @palm.function(timeout=1)
    async def async_generator(self, problem):
        yield self._result(problem.replace(b"late", b""))
        await self.coroutine(problem)

    def history(self, payload: bytes) -> list[str]:
        return self.ends


@pytest.mark.parametrize("name", ["plain", "generator", "batch", "coroutine", "async_generator"])
def test_middleware_sees_every_failure_that_follows_the_function(name: str) -> None:
    with simulate(Failing, name="failing", seed=1) as sim:
        client = sim.client()
        assert client.call(f"failing.{name}", b"") == b"ok"
        for problem, text in {b"large": "limit", b"object": "bytes", b"branch": "unknown", b"late": "timeout"}.items():
            with pytest.raises(palm.PalmError, match=text):
                client.call(f"failing.{name}", problem)
        assert client.call(Failing.history, b"") == ["commit", "rollback", "rollback", "rollback", "timeout"]
