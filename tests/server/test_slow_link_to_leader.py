"""Heartbeats wait behind a job's messages on a slow link, which is no reason to replace a parallel server's leader."""

import pytest

from palm import ButterflyServer, MapReduceServer, RegisteredServer
from palm.sim.rules import Link
from palm.testing.simulate import simulate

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
