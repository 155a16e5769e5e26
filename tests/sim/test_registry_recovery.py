"""Processes return by themselves after etcd is restarted or restored, and no server becomes more open."""

from __future__ import annotations

import random
from contextlib import suppress
from functools import partial
from unittest.mock import Mock

import pytest

from palm.errors import BadRequest
from palm.runtime.client.engine import ClientEngine
from palm.runtime.registry.registration import Registration
from palm.runtime.security.secure_mode import disable_security, secure, security
from palm.sim.registry.client import RegistrySettings
from palm.sim.registry.server import PASSWORD, USER
from palm.sim.world import World
from palm.testing import Simulation
from palm.wire.record import instances_prefix
from tests.sim.test_secure import Echo
from tests.support.examples import seeds
from tests.support.kernels import run_to_end

S = 1_000_000_000
WAIT_NS = 3 * S


def register(world: World, count: int) -> list[Registration]:
    world.registry.enable_auth(300 * S)
    world.registry.auth.checks_renewals = True
    world.registry.auth.authenticate = Mock(wraps=world.registry.auth.authenticate)
    hosts = [world.host(f"host-{n}", registry=RegistrySettings(user=USER, password=PASSWORD)) for n in range(count)]
    registrations = [Registration(host, f"/palm/palm/{host.name}", b"record") for host in hosts]
    for registration in registrations:
        run_to_end(world.kernel, registration.start())
    return registrations


@pytest.mark.parametrize("is_restore", [False, True])
def test_each_of_many_processes_logs_in_once(is_restore: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The logins take etcd 6 s, which is longer than the timeout of any request that waits for them."""
    monkeypatch.setattr("palm.sim.registry.server.LOGIN_NS", S // 5)
    world = World(7)
    registrations = register(world, 30)
    world.registry.backup()
    world.registry.lose_data() if is_restore else world.registry.down()
    world.registry.auth.authenticate.reset_mock()
    world.registry.up()
    world.kernel.run(world.kernel.now + 15 * S)
    assert all(registration.valid_until > world.kernel.now for registration in registrations)
    assert world.registry.auth.authenticate.call_count == 30


def test_etcd_without_a_quorum_costs_no_login_and_is_reported() -> None:
    world = World(7)
    [registration] = register(world, 1)
    world.registry.lose_quorum()
    world.kernel.run(world.kernel.now + 3 * S)
    assert registration.problem == ""
    world.kernel.run(world.kernel.now + 10 * S)
    assert registration.problem.startswith("cannot register: ") and "quorum" in registration.problem
    world.registry.regain_quorum()
    world.kernel.run(world.kernel.now + 2 * S)
    assert (registration.problem, world.registry.auth.authenticate.call_count) == ("", 1)


@pytest.mark.parametrize("value", [None, b"{}"])
def test_instance_repairs_its_record(value: bytes | None) -> None:
    async def read(engine: ClientEngine) -> list[tuple[str, bytes, int]]:
        listing = await engine.host.registry.get(instances_prefix("palm", "echo"))
        return [(record.key, record.value, record.lease) for record in listing.records]

    with Simulation() as sim:
        sim.serve(Echo, name="echo")
        sim.run(1)
        client = sim.client()
        [(key, _, _)] = before = client.operate(read)
        registry = client.connect().host.registry
        client.operate(lambda _: registry.delete(key) if value is None else registry.put(key, value))
        sim.run(12)
        assert client.operate(read) == before


def states(sim: Simulation) -> list[str]:
    """Return the security state that each instance of `echo` enforces."""
    return [instance.serving.secure_listener.membership.state for instance in sim.cluster.instances["echo"]]


@pytest.mark.parametrize("seed", seeds(200, in_ci=4))
def test_only_secure_off_makes_a_server_more_open(seed: int) -> None:
    """Commands, backups, restores and partitions in a random order, with an instance that cannot switch."""
    rng, rank = random.Random(seed), {"open": 0, "opening": 0, "securing": 1, "on": 2}.__getitem__
    with Simulation(seed=seed, can_be_secure=True, registry={"auth": {"token": 300}} if seed % 2 else {}) as sim:
        sim.serve(Echo, name="echo", instances=2)
        admin = sim.client()

        def switch(change) -> None:
            with suppress(BadRequest):
                sim.client().operate(partial(change, timeout_ns=WAIT_NS))

        def add_earlier_release() -> None:
            sim.cluster.can_be_secure = False
            sim.serve(Echo, name=f"earlier{sim.now:.0f}")
            sim.run(1)
            sim.cluster.can_be_secure = True

        def restore() -> None:
            sim.inject("registry.forget", seconds=0.2)
            sim.run(rng.choice([0.3, 12]))

        on, off, backup = partial(switch, secure), partial(switch, disable_security), sim.cluster.registry.backup
        admin.call("echo.echo", b"")
        prelude = rng.choice([[backup, on], [on, off, backup, on], [on, backup], []])
        for step in [*prelude, *rng.sample([restore, add_earlier_release, on, on], 4), on]:
            before = states(sim)
            step()
            assert step is off or all(map(int.__ge__, map(rank, states(sim)), map(rank, before))), (before, step)


def test_secure_on_succeeds_after_a_restore_to_before_the_switch() -> None:
    with Simulation(can_be_secure=True) as sim:
        sim.serve(Echo, name="echo", instances=2)
        sim.run(1)
        sim.inject("registry.backup")
        sim.client().operate(partial(secure, timeout_ns=WAIT_NS))
        sim.inject("registry.forget", seconds=0.2)
        sim.run(12)
        admin = sim.client()
        assert len(admin.operate(security).guarded) == 2 and admin.call("echo.echo", b"x") == b"x"
        assert admin.operate(partial(secure, timeout_ns=WAIT_NS)).state == "on"
