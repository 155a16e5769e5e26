"""The order in which `palm restart` replaces instances, and when it stops."""

from __future__ import annotations

from functools import partial

import pytest

from palm import ButterflyServer
from palm.core.message import RestartStatus
from palm.errors import BadRequest
from palm.runtime.client.restarting import restart
from palm.testing import simulate


class Shop(ButterflyServer):
    def echo(self, payload: bytes) -> bytes:
        return payload


class Rollout:
    """Plays the supervisor of each simulated instance. The replacement that is requested `fails_at`-th fails."""

    def __init__(self, sim, fails_at: int = 0) -> None:
        self.client, self.asked = sim.client(), []
        self._sim, self._fails_at = sim, fails_at
        sim.run(3)
        self.instances = self.client.instances()
        for instance in self.instances:
            serving = sim.instance(instance.host).serving
            serving._on_restart = partial(self._on_restart, instance, serving)
            serving.publish_restart_status(RestartStatus("possible"))
        sim.run(1)

    def run(self, prefix: str = ""):
        return self.client.operate(lambda engine: restart(engine, "shop", prefix, 10**9, lambda result: None))

    def _on_restart(self, instance, serving, request) -> None:
        if instance in self.asked:
            return
        assert all(self._sim.instance(one.host).serving.host.transport.peer != one.peer for one in self.asked)
        self.asked.append(instance)
        if len(self.asked) == self._fails_at:
            serving.publish_restart_status(RestartStatus("failed", request.restart, "KeyError"))
        else:
            self._sim.at(self._sim.now + 0.01, lambda: self._sim.restart(instance.host))


def test_instances_are_replaced_one_at_a_time_and_the_leader_last() -> None:
    with simulate(Shop, name="shop", instances=3, seed=1) as sim:
        rollout = Rollout(sim)
        assert [result.error for result in rollout.run()] == [""] * 3
        assert [instance.role for instance in rollout.asked] == ["worker", "worker", "leader"]


def test_restart_stops_at_the_first_failure() -> None:
    with simulate(Shop, name="shop", instances=3, seed=1) as sim:
        rollout = Rollout(sim, fails_at=2)
        assert [result.error for result in rollout.run()] == ["", "KeyError"] and len(rollout.asked) == 2


def test_one_instance_can_be_chosen() -> None:
    with simulate(Shop, name="shop", instances=3, seed=1) as sim:
        rollout = Rollout(sim)
        rollout.run(rollout.instances[1].peer[:8])
        assert rollout.asked == [rollout.instances[1]]


def test_nothing_is_replaced_if_one_instance_cannot_be() -> None:
    """Instances of 0.2.0 publish no restart status."""
    with simulate(Shop, name="shop", instances=3, seed=1) as sim:
        rollout = Rollout(sim)
        [leader] = [instance for instance in rollout.instances if instance.role == "leader"]
        sim.instance(leader.host).serving.publish_restart_status(None)
        sim.run(1)
        with pytest.raises(BadRequest, match="older release"):
            rollout.run()
        assert not rollout.asked
