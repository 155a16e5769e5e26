"""Calls with the same affinity key find the same instance, unless they would wait for it."""

import asyncio
import random
import time
import uuid
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterator

import pytest

import palm
from palm.core.client import affinity
from palm.errors import BadRequest, DeadlineExpired
from palm.testing import Simulation, explore

KEYS = [f"tenant-{number}" for number in range(60)]


class Models(palm.RegisteredServer):
    def __init__(self):
        super().__init__()
        self.identity, self.cache = uuid.uuid4().hex, OrderedDict()

    def who(self, seconds: float) -> str:
        time.sleep(seconds)
        return self.identity

    def whos(self, seconds: float) -> Iterator[str]:
        yield self.identity

    def misses(self, key: str) -> bool:
        is_miss = not self.cache.pop(key, False)
        self.cache[key] = True
        if len(self.cache) > 25:
            self.cache.popitem(last=False)
        time.sleep(0.05 if is_miss else 0.001)
        return is_miss

    def started_at(self, _: bytes) -> float:
        return time.monotonic()

    @palm.function(batch=16)
    def batched(self, seconds: list[float]) -> list[float]:
        time.sleep(sum(seconds))
        return seconds

    @palm.function(concurrency=10)
    async def limited(self, seconds: float) -> str:
        await asyncio.sleep(seconds)
        return self.identity

    async def unlimited(self, seconds: float) -> str:
        await asyncio.sleep(seconds)
        return self.identity

    @palm.function(retries=2)
    def only_at(self, identity: str) -> str:
        if identity != self.identity:
            raise ValueError("not here")
        return identity


class Front(palm.RegisteredServer):
    def same(self, text: str) -> str:
        return text

    def ask(self, key: str) -> list[str]:
        return [
            self.call("models.who", 0, returns=str, affinity=key),
            self.remote(Models.who, affinity=key)(0),
            *self.remote(Models.whos, affinity=key)(0),
        ]

    async def aask(self, key: str) -> list[str]:
        return [
            await self.acall("models.who", 0, returns=str, affinity=key),
            await self.aremote(Models.who, affinity=key)(0),
        ]

    def ask_without_key(self, _: bytes) -> str:
        return self.call("models.who", 0, returns=str)


@pytest.fixture
def sim():
    with Simulation(seed=1) as sim:
        sim.serve(Models, name="models", instances=3)
        sim.run(2)
        yield sim


def owners(client, route="models.who"):
    return {key: client.call(route, 0, returns=str, affinity=key) for key in KEYS}


def evenly_owned_keys(sim, per_instance):
    """Return equally many keys of each instance. With an uneven share, an instance's load would depend on the seed."""
    client, keys_of = sim.client(), defaultdict(list)
    for number in range(150):
        key = f"tenant-{number}"
        keys_of[client.call(Models.who, 0, affinity=key)].append(key)
    return [keys[index] for keys in keys_of.values() for index in range(per_instance)]


def in_parallel(sim, work, *, clients=2, callers=4):
    """Run `work(client)` in several tasks of each client, and return the results and the simulated seconds."""

    async def main():
        opened = [sim.async_client(name=f"web{number}") for number in range(clients)]
        began = time.monotonic()
        results = await asyncio.gather(*(work(client) for client in opened for _ in range(callers)))
        return results, time.monotonic() - began

    return sim.complete(main())


@pytest.mark.parametrize("workers", [3, 8])
def test_clients_agree_on_every_key_even_outside_their_subsets(workers):
    with Simulation(seed=2) as sim:
        sim.serve(Models, name="models", instances=workers)
        sim.serve(Front, name="front")
        sim.run(2)
        one, other = sim.client(name="one"), sim.client(name="other")
        expected = owners(one)
        assert len(set(expected.values())) == workers
        assert owners(other) == owners(one, ["models.who", "front.same"]) == expected
        sim.run(30)  # the connections close
        assert owners(other) == expected


def test_every_way_to_call_finds_the_same_instance(sim):
    sim.serve(Front, name="front")
    client = sim.client()
    for key, owner in list(owners(client).items())[:6]:
        found = [*client.stream(Models.whos, 0, affinity=key), client.remote(Models.who, affinity=key)(0)]
        assert {*found, *client.call(Front.ask, key), *client.call(Front.aask, key)} == {owner}


def test_nested_calls_do_not_inherit_the_key(sim):
    sim.serve(Front, name="front")
    client = sim.client()
    assert len({client.call(Front.ask_without_key, b"", affinity="a") for _ in range(6)}) == 3


def test_only_the_keys_of_a_lost_instance_move(sim):
    client = sim.client()
    before = owners(client)
    sim.drain("models[0]")
    sim.run(2)
    after = owners(client)
    [lost] = set(before.values()) - set(after.values())
    assert all(after[key] == before[key] for key in KEYS if before[key] != lost)


def test_keys_are_spread_evenly():
    peers = ("models-0-aaaa", "models-1-aaaa", "models-2-aaaa")
    shares = Counter(affinity._order(b"%d" % key, peers)[0] for key in range(3000))
    assert all(900 < shares[index] < 1100 for index in range(3))


def test_keys_open_a_bounded_number_of_connections(monkeypatch):
    monkeypatch.setattr("palm.core.client.load_balancer.MAX_CONNECTIONS", 4)
    with Simulation(seed=2) as sim:
        sim.serve(Models, name="models", instances=10)
        sim.run(2)
        client = sim.client()
        assert len({client.call(Models.who, 0, affinity=key) for key in KEYS[:7]}) <= 4


def test_a_retry_goes_to_an_instance_that_has_not_failed(sim):
    client = sim.client()
    for identity in set(owners(client).values()):
        assert client.call(Models.only_at, identity, affinity="a") == identity


@pytest.mark.parametrize("keys", [["a", "a", "a"], KEYS[:3], KEYS[3:6]])
def test_slow_calls_do_not_wait_beside_an_idle_instance(sim, keys):
    keys = iter(keys)
    found, seconds = in_parallel(sim, lambda one: one.call(Models.who, 5, affinity=next(keys)), clients=1, callers=3)
    assert len(set(found)) == 3 and seconds < 5.2


@pytest.mark.long
@pytest.mark.parametrize("is_own", [True, False])
@pytest.mark.parametrize("running_s", [0.001, 0.12, 0.35])
def test_a_call_leaves_an_unexpectedly_slow_call_of_another_key_after_100_ms(sim, is_own, running_s):
    found = owners(sim.client())
    slow_key, key = [key for key in KEYS if found[key] == found[KEYS[0]]][:2]

    async def main():
        client = sim.async_client(name="web")
        other = client if is_own else sim.async_client(name="api")
        for route in ("models.who", "models.started_at") * 5:  # quick calls widen the send windows
            await asyncio.gather(*(one.call(route, 0, affinity=key) for one in {client, other}))
        slow = asyncio.ensure_future(other.call(Models.who, 3, affinity=slow_key))
        await asyncio.sleep(running_s)
        sent_at = time.monotonic()
        started_at = await client.call(Models.started_at, b"", affinity=key)
        await slow
        return started_at - sent_at

    is_known_to_be_slow = is_own and running_s > 0.1
    assert sim.complete(main()) < (0.005 if is_known_to_be_slow else 0.11)


@pytest.mark.parametrize("route", ["models.limited", "models.unlimited"])
def test_concurrent_coroutines_stay_at_an_instance_that_has_room(sim, route):
    found, seconds = in_parallel(sim, lambda client: client.call(route, 0.5, affinity="a"))
    assert len(set(found)) == 1 and seconds < 0.6


def test_a_waiting_coroutine_does_not_displace_calls_with_its_key(sim):
    async def main():
        client = sim.async_client()
        waiting = asyncio.ensure_future(client.call(Models.unlimited, 1, affinity="a"))
        await asyncio.sleep(0.2)
        return await client.call(Models.who, 0, affinity="a"), await waiting

    assert len(set(sim.complete(main()))) == 1


@pytest.mark.long
def test_a_call_stays_at_an_idle_instance_that_is_slow_to_read_it(sim):
    client = sim.client()
    before = owners(client)
    for index in range(3):
        for key in KEYS[:4]:
            sim.freeze(f"models[{index}]", 0.3)
            assert client.call(Models.who, 0, affinity=key) == before[key]
            sim.run(0.5)


def test_light_load_reaches_one_instance_for_each_key(sim):
    found = defaultdict(Counter)

    async def work(client):
        for key in random.sample(KEYS * 3, 180):
            found[key][await client.call(Models.who, 0.002, affinity=key)] += 1

    in_parallel(sim, work, callers=1)
    assert sum(max(counts.values()) for counts in found.values()) >= 0.95 * 360


@pytest.mark.long
@pytest.mark.parametrize("callers", [1, 4])
def test_affinity_avoids_four_fifths_of_the_misses(sim, callers):
    tenants = evenly_owned_keys(sim, 20)

    def misses(has_key):
        async def work(client):
            keys = random.choices(tenants, k=600 // callers)
            return sum([await client.call(Models.misses, key, affinity=key if has_key else None) for key in keys])

        return sum(in_parallel(sim, work, callers=callers)[0])

    random.seed(1)
    assert 5 * misses(has_key=True) <= misses(has_key=False)


@pytest.mark.parametrize(
    ("route", "clients", "callers", "seconds"),
    [
        ("models.who", 2, 2, 0.02),
        pytest.param("models.who", 2, 8, 0.2, marks=pytest.mark.long),
        pytest.param("models.batched", 2, 4, 0.02, marks=pytest.mark.long),
        pytest.param("models.batched", 2, 4, 0.06, marks=pytest.mark.long),
    ],
)
def test_a_hot_key_uses_every_instance(sim, route, clients, callers, seconds):
    def duration(key):
        async def work(client):
            for _ in range(200 // callers):
                await client.call(route, seconds, affinity=key)

        return in_parallel(sim, work, clients=clients, callers=callers)[1]

    assert 0.9 * duration("hot") <= duration(None)


@pytest.mark.long
def test_a_key_that_is_hot_only_for_three_clients_together_is_spread(sim):
    """No client overlaps its own calls, and the queue is short, so only heartbeats reveal the load."""

    async def work(client):
        for _ in range(100):
            await client.call(Models.who, random.uniform(0.045, 0.055), affinity="hot")

    random.seed(1)
    seconds_at_one_instance = 3 * 100 * 0.05
    assert in_parallel(sim, work, clients=3, callers=1)[1] < 0.65 * seconds_at_one_instance


@pytest.mark.long
def test_clients_with_a_key_each_keep_their_instances_at_half_load(sim):
    keys = iter(evenly_owned_keys(sim, 3))

    async def work(client):
        key, found = next(keys), Counter()
        for _ in range(100):
            await asyncio.sleep(random.expovariate(1 / 0.05))
            found[await client.call(Models.who, 0.01, affinity=key)] += 1
        return max(found.values())

    random.seed(1)
    assert sum(in_parallel(sim, work, clients=9, callers=1)[0]) >= 0.9 * 900


@pytest.mark.parametrize("calls", [25, pytest.param(300, marks=pytest.mark.long)])
def test_many_clients_with_one_key_are_not_shed_beside_idle_instances(sim, calls):
    """The longer run outlasts the time for which a key stays hot."""
    errors = []

    async def work(client):
        for _ in range(calls):
            try:
                await client.call(Models.who, 0.05, affinity="hot", deadline=0.4)
            except DeadlineExpired as error:
                errors.append(error)

    _, seconds = in_parallel(sim, work, clients=9, callers=1)
    assert not errors
    assert 0.9 * seconds < 9 * calls * 0.05 / 3


@pytest.mark.parametrize("base", [palm.ButterflyServer, palm.SinkServer])
def test_a_server_that_chooses_its_own_instance_refuses_a_key(base):
    class Own(base):
        def same(self, text):
            return text

    with Simulation() as sim:
        sim.serve(Own, name="own", instances=2)
        client = sim.client()
        for _ in range(3):  # the later calls could take the fast path
            with pytest.raises(BadRequest, match=f"affinity cannot be used with own.same: a {base.__name__}"):
                client.call("own.same", b"x", affinity="a")
            assert client.call("own.same", b"x") == b"x"
        with pytest.raises(BadRequest, match="affinity cannot be used"):
            list(client.stream("own.same", b"x", affinity="a"))


def test_jobs_and_invalid_keys_are_refused(sim):
    client = sim.client()
    for start in (client.job, client.map, lambda *more, **options: client.run("name", *more, **options)):
        with pytest.raises(BadRequest, match="a job cannot have affinity"):
            start([0], "models.who", affinity="a")
    for key in ("", 7, b"a", "a" * 1025):
        for send in (client.call, client.stream):
            with pytest.raises(BadRequest, match="must be a string of 1 to 1024"):
                send("models.who", 0, affinity=key)


def test_the_client_counts_the_calls_that_reach_their_first_choice(sim):
    client = sim.client()
    for identity in set(owners(client).values()):
        client.call(Models.only_at, identity, affinity="a")
    client.call(Models.who, 0)
    counts = client.connect().tally.by_route()
    assert (counts["models.who"].with_affinity, counts["models.who"].at_first_choice) == (60, 60)
    assert (counts["models.only_at"].with_affinity, counts["models.only_at"].at_first_choice) == (3, 1)


def test_explore_fails_code_that_assumes_one_owner():
    @explore(budget_s=1)
    def test(sim):
        sim.serve(Models, name="models", instances=2)
        client = sim.client()
        assert client.call(Models.who, 0, affinity="a") == client.call(Models.who, 0, affinity="a")

    with pytest.raises(AssertionError) as raised:
        test()
    assert "without their affinity key" in "".join(raised.value.__notes__)


def test_overrides_with_the_released_signatures_still_work(sim):
    class Logged(palm.Client):
        def call(self, route, payload, *, returns=None, timeout=None, deadline=None, trace=b""):
            return super().call(route, payload, returns=returns)

        def stream(self, route, payload, *, returns=None, timeout=None, deadline=None, trace=b""):
            return super().stream(route, payload, returns=returns)

    class OldFront(Front):
        async def acall(self, route, payload, *, returns=None, timeout=None):
            return await super().acall(route, payload, returns=returns)

        async def both(self, _: bytes) -> list[str]:
            return [await self.acall("models.who", 0, returns=str), await self.aremote(Models.who)(0)]

    sim.serve(OldFront, name="front")
    with Logged(world=sim.client()._core.world) as client:
        found = {client.remote(Models.who)(0), *client.remote(Models.whos)(0)}
        assert len(found | set(client.call("front.both", b"", returns=list[str]))) > 1
