"""Heartbeats wait behind large messages on a slow link, which is no reason to replace a leader or a store's primary."""

from random import Random

import pytest

from palm import ButterflyServer, MapReduceServer, RegisteredServer
from palm.sim.rules import Link
from palm.testing.simulate import simulate
from tests.support.examples_from_seeds import random_examples

BYTES_PER_S = 250_000


class Mapped(MapReduceServer):
    def map(self, payload: bytes) -> dict[str, int]:
        return {"size": len(payload)}

    def combine(self, one: int, other: int) -> int:
        return one + other


class Queued(ButterflyServer):
    def combine(self, payload: bytes) -> int:
        return len(payload)


class Relay(RegisteredServer):
    def same(self, payload: bytes) -> bytes:
        return payload


@pytest.mark.parametrize("sender", ["client", "relay[0]"])
@pytest.mark.parametrize(
    ("server", "sizes", "results"),
    [
        (Mapped, [30_000] * 170, [b'["size",5100000]']),
        (Queued, [2_000_000] * 2, [b"2000000"] * 2),
    ],
)
def test_input_crosses_a_slow_link_once(server, sizes, results, sender):
    route = ["far.combine"]
    with simulate(server, name="far", instances=3) as sim:
        if sender != "client":
            route.insert(0, "relay.same")
            sim.serve(Relay, name="relay")
        for index in range(3):
            sim.link(f"{sender} <-> far[{index}]", Link(rate=BYTES_PER_S))
        client, started = sim.client(), sim.now
        assert list(client.map(map(bytes, sizes), route)) == results
        assert sim.count("elected", who="far") == 1
        assert sim.now - started < 1.2 * sum(sizes) / BYTES_PER_S


@random_examples(6)
def test_large_value_crosses_a_slow_link_once_and_deposes_no_primary(seed: int) -> None:
    rng = Random(seed)
    rate, seconds = rng.choice([100_000, 500_000, 1_000_000]), rng.choice([4, 8])
    value, operation = bytes(rate * seconds), rng.choice(["put", "put", "append", "get"])
    instances = rng.choice([2, 3, 5])
    with simulate(rng.choice([Relay, Relay, Queued]), name="far", instances=instances, seed=seed) as sim:
        store = sim.client().store("far")
        store.put("key", value if operation == "get" else b"")
        sim.run(1)
        for index in range(instances):
            sim.link(f"client <-> far[{index}]", Link(rate=rate))
        started = sim.now
        if operation == "put":
            store.put("key", value)
        elif operation == "append":
            store.append(value, "key")
        else:
            assert store.get("key") == value
        assert sim.count("elected", who="far") == 1
        assert seconds <= sim.now - started < 1.2 * seconds
