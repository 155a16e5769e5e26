"""The order in which `palm restart` replaces instances, and when it stops."""

from __future__ import annotations

from dataclasses import replace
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
    """An instance that `palm run` has not started publishes no restart status."""
    with simulate(Shop, name="shop", instances=3, seed=1) as sim:
        rollout = Rollout(sim)
        [leader] = [instance for instance in rollout.instances if instance.role == "leader"]
        sim.instance(leader.host).serving.publish_restart_status(None)
        sim.run(1)
        with pytest.raises(BadRequest, match="not started by `palm run`"):
            rollout.run()
        assert not rollout.asked


def supervised(sim, *, start_s: float = 0.01):
    """Play a supervisor whose workers exit as soon as they are asked, and start again after `start_s`."""

    def obey(name, request) -> None:
        sim.at(sim.now + 0.001, lambda: sim.drain(name))
        sim.at(sim.now + 1 + start_s, lambda: sim.restart(name))

    sim.run(1)
    for name in "shop[0]", "shop[1]":
        serving = sim.instance(name).serving
        serving._on_restart = partial(obey, name)
        serving.publish_restart_status(RestartStatus("possible"))
    sim.run(0.2)


def restart_on_one_host(client, prefix: str = ""):
    """Each simulated instance reports its own name as its host, so this hides the difference."""

    async def run(engine):
        listed = engine.instances

        async def on_one_host(*server):
            return [replace(instance, host="one") for instance in await listed(*server)]

        engine.instances = on_one_host
        return await restart(engine, "shop", prefix, 10**9, lambda result: None)

    return client.operate(run)


@pytest.mark.parametrize("crashed", ["shop[0]", "shop[1]"])
@pytest.mark.parametrize("is_alone", [False, True])
def test_worker_that_crashed_before_the_request_needs_no_second_successor(crashed, is_alone) -> None:
    with simulate(Shop, name="shop", instances=2, seed=1) as sim:
        supervised(sim)
        dead = sim.instance(crashed).serving.host.transport.peer
        sim.restart(crashed)
        supervised(sim)
        results = restart_on_one_host(sim.client(), dead if is_alone else "")
        assert sim.now < 20
    assert [result.old.peer for result in results if result.new is None] == [dead]
    assert [result.error for result in results] == (["it had already exited (see `palm ps`)"] if is_alone else [""] * 3)


def test_worker_that_obeys_and_exits_between_two_polls_is_awaited(monkeypatch) -> None:
    monkeypatch.setattr("palm.runtime.client.restarting.POLL_INTERVAL_NS", 3 * 10**9)
    with simulate(Shop, name="shop", instances=2, seed=1) as sim:
        supervised(sim, start_s=20)
        results = restart_on_one_host(sim.client())
        assert [result.new is not None for result in results] == [True, True] and sim.now > 40


@pytest.mark.parametrize(("crashed", "age_s"), [("shop[0]", 60), ("shop[1]", 60), ("shop[1]", 0)])
def test_sibling_is_not_taken_for_the_successor_of_a_crashed_worker(crashed, age_s) -> None:
    with simulate(Shop, name="shop", instances=2, seed=1) as sim:
        sim.run(1)
        sim.restart("shop[1]")  # which makes it the younger one
        sim.run(10 + age_s)
        supervised(sim)
        sim.crash(crashed)
        sim.at(sim.now + 20, lambda: sim.restart(crashed))
        assert [result.new is not None for result in restart_on_one_host(sim.client())] == [True, True]
