"""With `cold_start`, a call waits for its instance in proportion to the cost of a miss, so that the misses die down."""

import asyncio
import functools
import time
import uuid
from collections import defaultdict
from contextlib import contextmanager
from itertools import cycle, islice
from random import Random

import pytest

import palm
from palm.errors import BadRequest
from palm.testing import simulate
from tests.support.examples_from_seeds import random_examples

INSTANCES, KEYS_EACH, CACHED = 3, 6, 8


@contextmanager
def models(load_s: float, seed: int = 1):
    """Yield a simulation of servers whose models take `load_s` to load, and the keys of each instance."""

    class Models(palm.RegisteredServer):
        def __init__(self):
            self.identity = uuid.uuid4().hex
            self.model_of = functools.lru_cache(maxsize=CACHED)(lambda key: time.sleep(load_s))

        def who(self, _: bytes) -> str:
            return self.identity

        @palm.rpc(cold_start=load_s)
        def predict(self, key: str, seconds: float) -> int:
            before = self.model_of.cache_info().misses
            self.model_of(key)
            time.sleep(seconds)
            return self.model_of.cache_info().misses - before

    with simulate(Models, name="models", instances=INSTANCES, seed=seed) as sim:
        sim._let_servers_start()
        client, keys, number = sim.client(), defaultdict(list), 0
        while len(keys) < INSTANCES or min(map(len, keys.values())) < KEYS_EACH:
            key, number = f"tenant-{number}", number + 1
            keys[client.call("models.who", b"", affinity=key)].append(key)
        yield sim, [share[:KEYS_EACH] for share in keys.values()]


async def predict(client, key: str, seconds: float) -> int:
    return await client.call("models.predict", {"key": key, "seconds": seconds}, affinity=key, returns=int, timeout=300)


def run_callers(sim, keys: list[str], *, clients: int, callers: int, seconds: float) -> list[tuple[float, int]]:
    """Make the calls from tasks that each make one at a time. Return when each ended, and whether it was a miss."""
    upcoming, ends = iter(keys), []

    async def work(client) -> None:
        for key in upcoming:
            is_miss = await predict(client, key, seconds)
            ends.append((time.monotonic(), is_miss))

    async def main() -> None:
        opened = [sim.async_client(name=f"web{number}") for number in range(clients)]
        await asyncio.gather(*(work(opened[number % clients]) for number in range(callers)))

    sim.complete(main())
    return ends


@random_examples(5)
def test_misses_die_down(seed: int) -> None:
    rng = Random(seed)
    load_s, callers = rng.choice([0.05, 0.5, 0.5, 2, 5]), rng.choice([4, 4, 8, 16])
    with models(load_s, seed) as (sim, shares):
        keys = rng.choices([key for share in shares for key in share], k=300)
        ends = run_callers(sim, keys, clients=rng.choice([1, 2, 4, callers]), callers=callers, seconds=0.005)
    misses = [is_miss for _, is_miss in ends]
    assert sum(misses) <= 1.5 * INSTANCES * KEYS_EACH and sum(misses[200:]) <= 2, (load_s, callers, sum(misses))


def test_key_that_a_client_uses_twice_by_chance_is_loaded_once() -> None:
    with models(1, seed=5) as (sim, shares):
        keys = Random(5).choices([key for share in shares for key in share[:4]], k=400)
        ends = run_callers(sim, keys, clients=16, callers=16, seconds=0.05)
    assert sum(is_miss for _, is_miss in ends) == len(set(keys))


@pytest.mark.parametrize(
    ("load_s", "hot_keys", "clients", "callers"),
    [
        (0.5, 1, 1, 8),
        (0.5, 1, 1, 400),
        pytest.param(0.05, 1, 2, 8, marks=pytest.mark.long),
        pytest.param(0.5, 1, 8, 8, marks=pytest.mark.long),
        pytest.param(0.5, 2, 1, 16, marks=pytest.mark.long),
        pytest.param(5, 1, 1, 8, marks=pytest.mark.long),
    ],
)
def test_hot_key_still_uses_every_instance(load_s: float, hot_keys: int, clients: int, callers: int) -> None:
    seconds = max(0.02, load_s / 20)
    with models(load_s) as (sim, shares):
        keys = Random(1).choices(shares[0][:hot_keys], k=400)
        ends = run_callers(sim, keys, clients=clients, callers=callers, seconds=seconds)
    assert 200 * seconds / (ends[-11][0] - ends[-211][0]) >= 0.8 * INSTANCES


@pytest.mark.parametrize(("seconds", "clients"), [(0.3, 8), pytest.param(0.1, 16, marks=pytest.mark.long)])
def test_hot_key_spreads_within_a_few_calls_of_callers_with_their_own_clients(seconds: float, clients: int) -> None:
    with models(0.5) as (sim, shares):
        ends = run_callers(sim, [shares[0][0]] * 8 * clients, clients=clients, callers=clients, seconds=seconds)
    third_round, sixth_round = ends[3 * clients][0], ends[6 * clients][0]
    assert 3 * clients * seconds / (sixth_round - third_round) >= 0.75 * INSTANCES


@pytest.mark.parametrize(("load_s", "seconds", "clients"), [(0.5, 1, 1), (5, 1, 1), (0.05, 2, 1), (2, 2, 3)])
def test_burst_that_the_cluster_can_answer_is_spread_and_not_shed(load_s: float, seconds: int, clients: int) -> None:
    work_s = 34
    count = work_s * INSTANCES // seconds
    with models(load_s) as (sim, shares):
        opened = [sim.async_client(name=f"web{number}") for number in range(clients)]
        request = {"key": shares[0][0], "seconds": seconds}

        async def main() -> float:
            began, callers = time.monotonic(), islice(cycle(opened), count)
            await asyncio.gather(*(one.call("models.predict", request, affinity=shares[0][0]) for one in callers))
            return time.monotonic() - began

        # The key waits for twice the cost of a miss, and the other instances then load its model.
        assert sim.complete(main()) < work_s + 3 * load_s + 2 * seconds


@pytest.mark.parametrize(("ahead_s", "is_miss", "max_wait_s"), [(0.8, False, 0.9), (30, True, 2.7)])
def test_call_leaves_a_busy_instance_only_after_twice_the_cost_of_a_miss(ahead_s, is_miss, max_wait_s) -> None:
    with models(0.5) as (sim, shares):
        one, other = shares[0][:2]
        client = sim.async_client()

        async def main() -> tuple[int, float]:
            for key in (one, other):
                await predict(client, key, 0)
            ahead = asyncio.create_task(predict(client, one, ahead_s))
            await asyncio.sleep(0.01)
            began, outcome = time.monotonic(), await predict(client, other, 0)
            ahead.cancel()
            return outcome, time.monotonic() - began

        outcome, waited_s = sim.complete(main())
    assert outcome == is_miss and min(ahead_s, 1.5) - 0.02 < waited_s < max_wait_s


@pytest.mark.parametrize("value", [0, -1, "0.5", True])
def test_option_must_be_a_number_of_seconds(value: object) -> None:
    with pytest.raises(BadRequest, match="cold_start is .*; expected a number of seconds above 0"):
        palm.function(cold_start=value)(lambda self, payload: payload)
