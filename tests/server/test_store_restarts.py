"""An in-memory store survives a graceful rolling restart of the instances that hold it."""

from __future__ import annotations

import pytest

from palm.sim.draws import Fixed
from palm.sim.network import Link
from palm.testing.simulate import Simulation, simulate
from tests.support import store_servers

KEYS = [f"k{number}" for number in range(6)]


def drain_and_restart(sim: Simulation, name: str) -> None:
    """Drain an instance, restart it, and run only until it serves."""
    sim.drain(name)
    while sim.instance(name).is_up:
        sim.run(0.01)
    sim.restart(name)
    sim.run(0.2)


@pytest.mark.parametrize("kind", [store_servers.Plain, store_servers.Parallel])
@pytest.mark.parametrize("durable", [False, True])
def test_rolling_restart_keeps_a_store(kind: type, durable: bool) -> None:
    """An instance that is drained as soon as the other is back stays until the other has a replica."""
    with simulate(kind, name="kv", instances=2, seed=1, durable=durable) as sim:
        sim.link("* <-> *", Link(delay=Fixed(20_000_000)))
        store = sim.client().store("kv")
        for key in KEYS:
            store.set(b"x", key)
        for name in ("kv[0]", "kv[1]") * 2:
            drain_and_restart(sim, name)
        assert store.list() == sorted(KEYS)


def test_last_instance_does_not_wait_for_others() -> None:
    """An in-memory store ends with the last instance of its server, even if another server exists."""
    with simulate(store_servers.Plain, name="kv", instances=2, seed=1) as sim:
        sim.client().store("kv").set(b"x", "a")
        sim.drain("kv[0]")
        sim.drain("kv[1]")
        sim.run(2)
        assert not sim.instance("kv[0]").is_up and not sim.instance("kv[1]").is_up


def test_store_on_disk_fails_over_as_fast_as_one_in_memory() -> None:
    """An instance that has reported its replica is not mistaken for the dead leader returning with its disk."""
    took = []
    for durable in (False, True):
        with simulate(store_servers.Plain, name="kv", instances=3, seed=1, durable=durable) as sim:
            store = sim.client().store("kv")
            store.set(b"x", "a")
            sim.run(2)
            begin = sim.now
            leader = next(f"kv[{n}]" for n in range(3) if is_leader(sim, f"kv[{n}]"))
            sim.crash(leader)
            store.set(b"y", "a")
            took.append(sim.now - begin)
    assert took[1] < took[0] + 0.5, took


def is_leader(sim: Simulation, name: str) -> bool:
    serving = sim.instance(name).serving
    return serving is not None and serving.store.primary is not None
