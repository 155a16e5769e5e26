"""A client's middleware runs around its calls, streams and jobs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator

import pytest

import palm
from palm.errors import BadRequest
from palm.testing import simulate


class Identity(palm.RegisteredServer):
    def user(self, text: str) -> str:
        if text == "fail":
            raise KeyError(text)
        return ",".join(self.message.headers.values())


class Login:
    """Middleware that adds a header and records what happens."""

    def __init__(self) -> None:
        self.events: list[str] = []

    def __call__(self, call: palm.ClientCall) -> Iterator[None]:
        if "banned" in call.headers:
            raise PermissionError("banned")
        call.headers["user"] = "ann"
        self.events.append(" ".join(call.route))
        try:
            yield
        except palm.HandlerFailed as error:
            raise LookupError(error.kind) from error
        self.events.append("done")

    async def slowly(self, call: palm.ClientCall) -> AsyncIterator[None]:
        await asyncio.sleep(0.02)
        call.headers["token"] = "t"
        yield
        await asyncio.sleep(0.02)
        self.events.append("awaited")


def test_middleware_surrounds_calls_streams_and_jobs() -> None:
    login, own_headers = Login(), {"tenant": "x"}
    with simulate(Identity, name="identity", seed=1) as sim:
        client = sim.client(middleware=[login])
        assert client.remote(Identity.user, headers=own_headers)("") == "x,ann"
        assert list(client.stream(Identity.user, "")) == ["ann"]
        results = client.map(["", ""], [Identity.user, Identity.user], headers=own_headers)
        assert next(results) == "x,ann" and login.events[-1] == "identity.user identity.user"
        del results
        client.store("identity").put("key", b"store operations are not calls")
    assert login.events == ["identity.user", "done", "identity.user", "done", "identity.user identity.user", "done"]
    assert own_headers == {"tenant": "x"}


def test_middleware_can_reject_a_call_and_replace_its_error() -> None:
    with simulate(Identity, name="identity", seed=1) as sim:
        client = sim.client(middleware=[Login()])
        for send in (client.call, lambda *arguments, **options: list(client.stream(*arguments, **options))):
            with pytest.raises(LookupError, match="KeyError"):
                send("identity.user", "fail")
            with pytest.raises(PermissionError):
                send("identity.user", "", headers={"banned": ""})


def test_async_client_runs_plain_and_async_middleware() -> None:
    login = Login()
    with simulate(Identity, name="identity", seed=1) as sim:
        client = sim.async_client(middleware=[login.slowly, login])

        async def main() -> None:
            assert await client.call(Identity.user, "") == "t,ann"
            assert [result async for result in client.map(["", ""], Identity.user)] == ["t,ann"] * 2
            job = client.job([""], Identity.user)
            client.submit(job)
            assert (await job.wait()).delivered == 1
            await asyncio.sleep(1)
            with pytest.raises(PermissionError):
                await anext(client.stream(Identity.user, "", headers={"banned": ""}))

        sim.complete(main())
    assert login.events == ["identity.user", "done", "awaited"] * 3


def test_middleware_surrounds_a_named_job() -> None:
    login = Login()
    with simulate(Identity, name="identity", seed=1) as sim:
        sim.client(middleware=[login]).run("nightly", ["", ""], Identity.user)
    assert login.events == ["identity.user", "done"]


def test_unusable_middleware_is_refused() -> None:
    with simulate(Identity, name="identity", seed=1) as sim:
        with pytest.raises(BadRequest, match="must be a list of functions"):
            sim.client(middleware=Login())  # type: ignore[arg-type]  # the mistake under test
        with pytest.raises(BadRequest, match="'slowly' is async"):
            sim.client(middleware=[Login().slowly]).call(Identity.user, "")


@pytest.mark.parametrize("error", [StopIteration, StopAsyncIteration])
def test_middleware_that_finds_no_token_sends_nothing(error: type[Exception]) -> None:
    def sign(call: palm.ClientCall) -> None:
        raise error

    with simulate(Identity, name="identity", seed=1) as sim:
        client, async_client = sim.client(middleware=[sign]), sim.async_client(middleware=[sign])
        for send in (
            lambda: client.call("identity.user", ""),
            lambda: list(client.map([""], "identity.user")),
            lambda: list(client.stream("identity.user", "")),
            lambda: sim.complete(async_client.call("identity.user", "")),
        ):
            with pytest.raises(RuntimeError, match=f"a middleware raised {error.__name__}"):
                send()
