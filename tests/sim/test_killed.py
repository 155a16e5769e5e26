"""A killed process is detected at once, because its host refuses connections. Nothing waits for its lease to expire."""

from __future__ import annotations

import time

import pytest

from palm import ButterflyServer, RegisteredServer
from palm.testing import simulate
from tests.support.examples import seeds

MAX_DELAY_S = 0.5


class Plain(RegisteredServer):
    def work(self, message):
        time.sleep(0.1)
        return message


class Shared(ButterflyServer):
    def work(self, message):
        time.sleep(0.1)
        return message


class Front(RegisteredServer):
    def pass_on(self, message):
        return message


@pytest.mark.parametrize(
    ("kind", "route"),
    [(Plain, ["killed.work"]), (Plain, ["front.pass_on", "killed.work"]), (Shared, ["killed.work"])],
    ids=["call", "stage", "worker"],
)
@pytest.mark.parametrize("seed", seeds(3))
def test_work_of_a_killed_process_is_redelivered_at_once(kind: type, route: list[str], seed: int) -> None:
    """The instance is killed in the middle of the message, while another one is idle."""
    with simulate(kind, name="killed", instances=3, seed=seed) as sim:
        sim.serve(Front, name="front")
        sim.run(3)
        client = sim.client(timeout=60)
        client.call(route, b"first")
        began = sim.now

        def kill() -> None:
            [busy] = {
                entry.instance
                for entry in sim.cluster.recorder.entries
                if entry.kind.value == "handling" and entry.server == "killed" and entry.at >= began * 1e9
            }
            sim.crash(busy)

        sim.at(began + 0.05, kill)
        assert client.call(route, b"second") == b"second"
        assert 0.15 <= sim.now - began <= 0.15 + MAX_DELAY_S


@pytest.mark.parametrize("seed", seeds(3))
def test_killed_leader_is_replaced_at_once(seed: int) -> None:
    """The client asks the new leader, and the worker that holds the message answers it, so nothing runs twice."""
    with simulate(Shared, name="killed", instances=3, seed=seed) as sim:
        sim.run(3)
        client = sim.client(timeout=60)
        client.call("killed.work", b"first")
        [leader] = [
            one for one in sim.cluster.instances["killed"] if one.is_up and one.serving.node.leader_state is not None
        ]
        began = sim.now
        sim.at(began + 0.05, lambda: sim.crash(leader.name))
        assert client.call("killed.work", b"second") == b"second"
        assert 0.1 <= sim.now - began <= 0.1 + MAX_DELAY_S and not leader.is_up
