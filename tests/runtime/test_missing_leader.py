"""Operators are warned when a server has no leader, for how long and why. The registry is simulated."""

from __future__ import annotations

import re

import pytest

from palm.core.event import RegistryReachable
from palm.errors import AuthRefused
from palm.ports.registry import LeaseId
from palm.runtime.registry.election import WARN_AFTER_NS, MissingLeader
from palm.sim.registry.client import SimRegistry
from palm.sim.world import World
from tests.runtime.test_directory_and_registration import LossyEtcd
from tests.runtime.test_terms import KEY, Candidate, Scene
from tests.support.kernels import run_to_end


def test_missing_leader_and_recovery_are_each_logged_once() -> None:
    scene = Scene("a", "b")
    scene.world.registry.down()
    scene.run(20)
    for one in scene.all:
        [line] = one.warned
        assert line.startswith("one has had no elected leader for ")
        assert "the registry does not answer" in line
    scene.world.registry.up()
    scene.run(10)
    for one in scene.all:
        assert re.fullmatch(r"one has an elected leader again after 1\d s", one.warned[1])


def test_warning_comes_after_three_seconds_and_recovery_gives_the_duration() -> None:
    """The recovery is logged only if the warning was."""
    world, warned = World(1), list[str]()
    missing = MissingLeader(world.host("me"), "one", warned.append)
    run_to_end(world.kernel, world.kernel.sleep(WARN_AFTER_NS))
    missing.on_missing("why")
    missing.on_elected()
    assert warned == []
    for ns in (0, WARN_AFTER_NS - 1, 1, WARN_AFTER_NS):
        run_to_end(world.kernel, world.kernel.sleep(ns))
        missing.on_missing("why")
    missing.on_elected()
    assert warned == [
        "one has had no elected leader for 3 s: why",
        "one has an elected leader again after 6 s",
    ]


def test_short_outage_and_ordinary_election_log_nothing() -> None:
    scene = Scene("a", "b")
    scene.world.registry.down()
    scene.run(3)
    scene.world.registry.up()
    scene.run(3)
    leader = next(one for one in scene.all if one.term)
    run_to_end(scene.world.kernel, leader.election.resign(), scene.world.kernel.now + 10**10)
    scene.run(3)
    assert [line for one in scene.all for line in one.warned] == []


def test_registry_that_rejects_everyone_counts_as_unavailable(monkeypatch: pytest.MonkeyPatch) -> None:
    """An untrusted certificate is an example. No election is possible, so the current leader continues."""
    scene = Scene("a")
    [one] = scene.all

    async def refuse(self: SimRegistry, lease: LeaseId) -> int:
        raise AuthRefused("no TLS connection")

    monkeypatch.setattr(SimRegistry, "keep_alive", refuse)
    scene.run(3)
    assert one.events[-1] == RegistryReachable(0)


def test_leader_is_replaced_even_if_the_watch_misses_its_end() -> None:
    """Some etcd releases drop events."""
    scene = Scene()
    scene.world.registry.etcd = etcd = LossyEtcd()
    etcd.hidden.add(KEY.encode())
    for name in ("a", "b"):
        scene.all.append(Candidate(scene.world, name))
        scene.start(scene.all[-1])
    leader, other = scene.all
    assert leader.term and not other.term
    run_to_end(scene.world.kernel, leader.registration.aclose(), scene.world.kernel.now + 10**10)
    scene.run(20)
    assert other.term > leader.term
    assert any(line.startswith(f"the watch of {KEY} missed") for line in other.logged)
