"""Headers, trace ids, message ids and the caller's name reach every function that handles a message."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest

import palm
from palm.errors import BadRequest
from palm.messaging.jobs.job import runner_of
from palm.testing import simulate
from palm.wire.metadata import MAX_HEADERS_BYTES, encode_metadata
from tests.support.examples import seeds

TRACE = bytes(range(16))


def stamp(server: palm.RegisteredServer, seen: list[str]) -> list[str]:
    return [*seen, server.message.headers.get("user", "-")]


class Plain(palm.RegisteredServer):
    def stamp(self, seen: list[str]) -> list[str]:
        return stamp(self, seen)

    def twice(self, seen: list[str]) -> Iterator[list[str]]:
        yield stamp(self, seen)
        yield stamp(self, seen)

    @palm.function(process=True)
    def child(self, seen: list[str]) -> list[str]:
        return stamp(self, seen)

    @palm.function(batch=8)
    def batched(self, payloads: list[list[str]]) -> list[list[str]]:
        return [[*seen, one.headers.get("user", "-")] for seen, one in zip(payloads, self.messages, strict=True)]

    @palm.function(retries=1)
    def flaky(self, seen: list[str]) -> list[str]:
        if self.message.tries == 1:
            raise OSError("not yet")
        return stamp(self, seen)

    def describe(self, payload: bytes) -> dict[str, Any]:
        message = self.message
        return {"job": message.job, "trace": message.trace.hex(), "caller": message.caller, **message.headers}

    def id(self, payload: bytes) -> str:
        return self.message.id


class Front(palm.RegisteredServer):
    def ask(self, payload: bytes) -> dict[str, Any]:
        return self.remote(Plain.describe, headers={"role": "front"})(b"")

    async def ask_async(self, payload: bytes) -> dict[str, Any]:
        return await self.acall("plain.describe", b"", returns=dict[str, Any], headers={"role": "front"})

    @palm.function(process=True)
    def ask_in_child(self, payload: bytes) -> dict[str, Any]:
        return self.ask(payload)

    @palm.function(batch=4)
    def ask_once(self, payloads: list[bytes]) -> list[dict[str, Any]]:
        return [self.ask(b"")] * len(payloads)


class Parallel(palm.ButterflyServer):
    def stamp(self, seen: list[str]) -> list[str]:
        return stamp(self, seen)


class Scattering(palm.ScatterGatherServer):
    def scatter(self, seen: list[str]) -> Iterator[list[str]]:
        yield from [stamp(self, seen)] * 2

    def stamp(self, seen: list[str]) -> list[str]:
        return stamp(self, seen)

    def gather(self, parts: list[list[str]]) -> list[str]:
        return stamp(self, parts[1])


class Zip(palm.SinkServer):
    join = "zip"

    def stamp(self, parts: list[list[str]]) -> list[str]:
        return stamp(self, parts[1])


ROUTE = [
    "plain.stamp",
    "parallel.stamp",
    "scattering.stamp",
    "plain.child",
    "plain.batched",
    "plain.flaky",
    "plain.twice",
    "zip.stamp",
    "plain.stamp",
]
STAMPS = len(ROUTE) + 2


def test_headers_reach_every_kind_of_stage() -> None:
    with simulate(Plain, name="plain", instances=2, seed=1) as sim:
        sim.serve(Parallel, name="parallel", instances=3)
        sim.serve(Scattering, name="scattering", instances=3)
        sim.serve(Zip, name="zip")
        client = sim.async_client()
        users = [f"user-{number}" for number in range(20)]

        async def call_concurrently() -> list[list[str]]:
            headers = [{"user": user} for user in users] + [{}]
            return await asyncio.gather(*(client.call(ROUTE, [], returns=list[str], headers=one) for one in headers))

        assert sim.complete(call_concurrently()) == [[user] * STAMPS for user in [*users, "-"]]
        results = sim.client().map([[]] * 20, ROUTE, returns=list[str], headers={"user": "ann"})
        assert list(results) == [["ann"] * STAMPS] * 20


@pytest.mark.parametrize("seed", seeds(3))
def test_redelivered_and_returned_messages_keep_their_headers(seed: int) -> None:
    with simulate(Plain, name="plain", instances=3, seed=seed, service_s=0.02) as sim:
        sim.serve(Parallel, name="parallel", instances=3, service_s=0.02)
        sim.serve(Zip, name="zip", instances=2)
        client, route = sim.async_client(), ["plain.stamp", "parallel.stamp", "plain.twice", "zip.stamp"]
        sim._let_servers_start()
        sim.at(sim.now + 0.2, partial(sim.crash, f"parallel[{seed % 3}]"))
        sim.at(sim.now + 0.3, partial(sim.drain, "plain[0]"))
        sim.at(sim.now + 0.4, partial(sim.crash, "plain[1]"))

        async def call_concurrently() -> list[list[str]]:
            calls = (client.call(route, [], returns=list[str], headers={"user": str(n)}) for n in range(60))
            return await asyncio.gather(*calls)

        assert sim.complete(call_concurrently()) == [[str(n)] * 4 for n in range(60)]
        assert sim.count("redelivered")


def test_calls_with_their_own_headers_and_trace_ids_share_a_job() -> None:
    with simulate(Plain, name="plain", seed=1) as sim:
        client = sim.client()
        seen = [
            client.call("plain.describe", b"", returns=dict[str, Any], trace=bytes([n]) * 16, headers={"n": str(n)})
            for n in range(3)
        ]
        plain = client.call("plain.describe", b"", returns=dict[str, Any])
    assert plain["trace"] == "" and "n" not in plain
    assert seen == [plain | {"trace": f"{n:02x}" * 16, "n": str(n)} for n in range(3)]


@pytest.mark.parametrize("function", ["ask", "ask_async", "ask_in_child"])
def test_nested_call_inherits_headers_and_names_its_server_as_the_caller(function: str) -> None:
    with simulate(Plain, name="plain", seed=1) as sim:
        sim.serve(Front, name="front")
        headers = {"user": "ann", "role": "web"}
        seen = sim.client().call(f"front.{function}", b"", returns=dict[str, Any], headers=headers, trace=TRACE)
    assert seen == {"job": seen["job"], "trace": TRACE.hex(), "caller": "front", "user": "ann", "role": "front"}


def test_call_from_a_batch_inherits_only_the_headers_that_all_its_messages_have() -> None:
    with simulate(Plain, name="plain", seed=1) as sim:
        sim.serve(Front, name="front")
        client = sim.async_client()

        async def call_together() -> list[dict[str, Any]]:
            headers = [{"user": user, "tenant": "x"} for user in ("ann", "bob")]
            calls = (client.call("front.ask_once", b"", returns=dict[str, Any], headers=one) for one in headers)
            return await asyncio.gather(*calls)

        assert [(one.get("user"), one["tenant"]) for one in sim.complete(call_together())] == [(None, "x")] * 2


def test_each_message_and_part_has_its_own_id() -> None:
    with simulate(Plain, name="plain", seed=1) as sim:
        client = sim.client()
        by_default = list(client.map([[]] * 3, ["plain.twice", "plain.id"], returns=str))
        consecutive = client.job([[]] * 2, ["plain.twice", "plain.id"], returns=str, ordered=True)
        runner_of(consecutive).spec.metadata = encode_metadata(id="line-", id_offset=7)
        arbitrary = client.job([[]] * 100, ["plain.stamp", "plain.id"], returns=str, ordered=True)
        runner_of(arbitrary)._message_metadata = lambda sequences: [encode_metadata(id=f"{n * n}") for n in sequences]
        assert len(set(by_default)) == 6
        assert list(client.submit(consecutive)) == ["line-7#0", "line-7#1", "line-8#0", "line-8#1"]
        assert list(client.submit(arbitrary)) == [f"{n * n}" for n in range(100)]


class Copier(palm.SourceServer):
    def copy(self, payload: bytes) -> bytes:
        return payload


@pytest.mark.parametrize("count", [1, 40])
def test_each_branch_copy_has_its_own_id(count) -> None:
    """The ids differ even if both branches call the same function, and also if the copies travel as one range."""
    with simulate(Plain, name="plain", seed=1) as sim:
        sim.serve(Copier, name="copier")
        client = sim.client()
        job = client.job([[]] * count, ["copier.copy", [["plain.id"], ["plain.id"]]], returns=str, ordered=True)
        runner_of(job).spec.metadata = encode_metadata(id="line-", id_offset=0)
        assert list(client.submit(job)) == [f"line-{n}#{branch}" for n in range(count) for branch in (0, 1)]


@pytest.mark.parametrize(
    ("headers", "reason"),
    [
        ({"a": "é" * (MAX_HEADERS_BYTES // 2)}, "8193 bytes exceed the limit"),
        ({str(n): "" for n in range(65)}, "65 headers"),
        ({"user": 7}, "'user' has a value of type int"),
        ({"": "x"}, "empty name"),
        ({"a": "\ud800"}, "UTF-8"),
        ([("a", "b")], "must be a dict"),
    ],
)
def test_invalid_headers_are_refused_at_once(headers: Any, reason: str) -> None:
    with simulate(Plain, name="plain", seed=1) as sim:
        with pytest.raises(BadRequest, match=reason):
            sim.client().call("plain.id", b"", headers=headers)
        with pytest.raises(BadRequest, match=reason):
            sim.client().job([b""], "plain.id", headers=headers)
