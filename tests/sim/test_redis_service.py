"""Unchanged redis-py clients reach a simulated Redis server, which runs in simulated time."""

from __future__ import annotations

import asyncio
import gc
import inspect
import time
import weakref
from collections.abc import Callable
from typing import Any

import pytest
import redis
import redis.asyncio
from redis.backoff import NoBackoff
from redis.retry import Retry

from palm import RegisteredServer, function
from palm.errors import HandlerFailed
from palm.sim.user_code.effects import LoseReply, Refuse
from palm.testing import Simulation
from tests.sim.observing import observe

URL = "redis://bus:6379"


@pytest.fixture
def sim():
    with Simulation(seed=7) as sim:
        yield sim


def serve(sim: Simulation, body: Callable[[Any], Any], url: str = URL, **options: Any) -> list[Any]:
    """Serve `body(client)` as `worker.run`, and return the list that collects its results."""
    results: list[Any] = []

    class Blocking(RegisteredServer):
        @function(concurrency=4)
        def run(self, payload):
            results.append(body(redis.Redis.from_url(url, **options)))
            return b""

    class Awaiting(RegisteredServer):
        async def run(self, payload):
            async with redis.asyncio.Redis.from_url(url, **options) as client:
                results.append(await body(client))
            return b""

    sim.serve(Awaiting if inspect.iscoroutinefunction(body) else Blocking, name="worker")
    return results


def run(sim: Simulation, body: Callable[[Any], Any], url: str = URL, times: int = 1, **options: Any) -> list[Any]:
    results = serve(sim, body, url, **options)
    list(sim.client().map([b""] * times, "worker.run"))
    return results


@pytest.mark.parametrize("protocol", [2, 3])
def test_replies_have_the_types_of_a_real_server(sim, protocol) -> None:
    def body(client):
        with pytest.raises(redis.ResponseError, match="WRONGTYPE"):
            client.set("text", b"a\r\n\xff" * 5000), client.lpop("text")
        client.hset("hash", mapping={"a": 1}), client.sadd("set", "a"), client.zadd("scores", {"a": 1.5})
        doubled = client.register_script("return 2 * redis.call('INCR', KEYS[1])")(["count"])
        reads = client.hgetall("hash"), client.smembers("set"), client.zscore("scores", "a"), client.get("none")
        return client.get("text") == b"a\r\n\xff" * 5000, doubled, *reads

    sim.redis(URL)
    assert run(sim, body, protocol=protocol) == [(True, 2, {b"a": b"1"}, {b"a"}, 1.5, None)]


def test_the_url_selects_database_and_may_use_a_password_and_tls(sim) -> None:
    url = "rediss://user:secret@bus:6380/3"
    third = sim.redis(url, decode_responses=True)
    run(sim, lambda client: client.set("key", "value"), url)
    assert third.get("key") == "value" and sim.redis("redis://bus:6380").get("key") is None


def test_keys_expire_in_simulated_time_also_for_the_test() -> None:
    with Simulation() as sim:
        bus = sim.redis(URL)
        bus.set("long", 1, ex=600)
        results = run(sim, lambda client: (client.set("short", 1, ex=5), time.sleep(6), client.get("short")))
        assert results == [(True, None, None)]
    assert 590 < bus.ttl("long") < 595


def test_simulation_is_freed_with_the_last_client_of_the_test() -> None:
    with Simulation() as sim:
        client = sim.redis()
        client.set("key", "value")
        cluster = weakref.ref(sim.cluster)
    del sim
    gc.collect()
    assert client.get("key") == b"value"
    del client
    gc.collect()
    assert cluster() is None


def test_blocking_commands_wait_in_simulated_time(sim) -> None:
    async def body(client):
        began = time.monotonic()
        return await client.blpop("jobs", 2), await client.blpop("jobs", 0), round(time.monotonic() - began)

    bus = sim.redis(URL)
    sim.at(4.1, lambda: bus.rpush("jobs", "one"))
    assert run(sim, body) == [(None, (b"jobs", b"one"), 4)]


def test_a_killed_client_does_not_take_the_next_item(sim) -> None:
    bus = sim.redis(URL)
    serve(sim, lambda client: client.blpop("jobs", 0), socket_timeout=None)
    client = sim.client()
    job = client.job([b""], "worker.run", errors="skip")
    client.submit(job)
    sim.run(2)
    sim.crash("worker[0]")
    job.cancel()
    sim.run(1)
    bus.rpush("jobs", "one")
    sim.run(1)
    assert bus.lrange("jobs", 0, -1) == [b"one"]


def test_a_blocking_command_of_the_test_runs_the_simulation(sim) -> None:
    bus = sim.redis(URL)
    sim.at(3, lambda: bus.rpush("jobs", "one"))
    assert bus.blpop("jobs", 10) == (b"jobs", b"one") and sim.now == 3


def test_locks_and_transactions_exclude_each_other(sim) -> None:
    def body(client):
        with client.lock("lock", timeout=10):
            value = int(client.get("locked") or 0)
            time.sleep(1)
            client.set("locked", value + 1)

        def add(pipeline):
            value = int(pipeline.get("watched") or 0)
            time.sleep(1.5)
            pipeline.multi()
            pipeline.set("watched", value + 1)

        client.transaction(add, "watched")

    bus = sim.redis(URL)
    run(sim, body, times=4)
    assert bus.mget("locked", "watched") == [b"4", b"4"]


def test_a_subscriber_gets_published_messages(sim) -> None:
    async def body(client):
        async with client.pubsub(ignore_subscribe_messages=True) as channel, asyncio.timeout(4):
            await channel.subscribe("news")
            return (await anext(channel.listen()))["data"]

    bus = sim.redis(URL)
    sim.at(2, lambda: bus.publish("news", "hello"))
    assert run(sim, body) == [b"hello"]


def test_pipeline_is_one_effect_and_the_handshake_is_not_an_effect(sim) -> None:
    seen = []
    sim.redis(URL)
    observe(sim, lambda one, phase: seen.append((one.description, one.writes, one.outcome)), "redis")
    run(sim, lambda client: (client.pipeline().incr("a").rpush("b", "x").execute(), client.get("a")))
    assert seen[1::2] == [("MULTI; INCRBY a 1; RPUSH b x; EXEC", True, "[1, 1]"), ("GET a", False, "1")]


@pytest.mark.parametrize(
    ("fault", "error", "count"), [(Refuse(), "ConnectionError", 1), (LoseReply(), "TimeoutError", 2)]
)
@pytest.mark.parametrize("is_async", [False, True])
def test_a_fault_reaches_the_client_which_then_reconnects(sim, fault, error, count, is_async) -> None:
    def blocking(client):
        with pytest.raises(redis.RedisError) as raised:
            client.incr("count")
        return raised.typename, client.incr("count")

    async def awaiting(client):
        with pytest.raises(redis.RedisError) as raised:
            await client.incr("count")
        return raised.typename, await client.incr("count")

    faults = [fault]
    sim.redis(URL)
    observe(sim, lambda effect, phase: faults.pop() if faults else None, "redis")
    retry = (redis.asyncio.retry.Retry if is_async else Retry)(NoBackoff(), 0)
    assert run(sim, awaiting if is_async else blocking, socket_timeout=1, retry=retry) == [(error, count)]


def test_without_the_service_the_refusal_names_the_call_to_add(sim) -> None:
    with pytest.raises(HandlerFailed, match=r'sim.redis\("redis://cache:7000"\)'):
        run(sim, lambda client: client.ping(), "redis://cache:7000")


def test_a_constructor_may_wait_for_a_service(sim) -> None:
    """This also works when the instance restarts during the run, and when it is drained while it waits."""

    class Configured(RegisteredServer):
        def __init__(self):
            self.value = redis.Redis.from_url(URL).get("setting")

        def read(self, payload):
            return self.value

    bus = sim.redis(URL)
    bus.set("setting", "old")
    [instance] = sim.serve(Configured, name="configured")
    assert sim.client().call("configured.read", b"") == b"old"
    bus.set("setting", "new")
    sim.at(1, lambda: (sim.restart("configured[0]"), sim.drain("configured[0]")))
    sim.run(2)
    assert not instance.is_up
    sim.at(3, lambda: sim.restart("configured[0]"))
    assert sim.client().call("configured.read", b"") == b"new"
