"""What the id of a lease tells of its registry: when that was started."""

from __future__ import annotations

import time

import pytest

from palm.dev_registry.registry import EmbeddedRegistry
from palm.net.etcd.registry import EtcdRegistry
from palm.net.etcd.settings import EtcdSettings
from palm.ports.registry import age_ms
from palm.runtime.store_io import YOUNG_REGISTRY_MS
from palm.sim.world import World
from tests.support.aio import in_loop
from tests.support.etcd import FLAVOURS, Flavour, etcd

pytestmark = pytest.mark.conformance


async def check_age(endpoint: str, began: float) -> None:
    """The registry at `endpoint` was started after `began`, by this machine's clock."""
    registry = EtcdRegistry(EtcdSettings(endpoints=(endpoint,)))
    try:
        lease = await registry.grant(5)
    finally:
        await registry.aclose()
    now = time.time()
    assert age_ms(lease.id, round(now * 1e3)) <= (now - began) * 1e3 + 1
    assert age_ms(lease.id, round((now + 60) * 1e3)) > 59_000


@pytest.mark.parametrize("flavour", FLAVOURS)
def test_etcd_tells_when_it_was_started(flavour: Flavour) -> None:
    began = time.time()
    with etcd(flavour) as cluster:
        in_loop(check_age)(cluster.endpoints[0], began)


@in_loop
async def test_the_development_registry_tells_when_it_was_started() -> None:
    began = time.time()
    registry = EmbeddedRegistry()
    try:
        await check_age(f"127.0.0.1:{await registry.start(port=0)}", began)
    finally:
        await registry.aclose()


def test_the_simulated_etcd_tells_when_it_was_started() -> None:
    """At first it has run for long."""
    world = World(1)
    host = world.host("client")
    ages: list[int] = []

    async def look() -> None:
        for _ in range(2):
            ages.append(age_ms((await host.registry.grant(5)).id, host.wall() // 1_000_000))
            world.registry.down()
            await host.sleep(2_000_000_000)
            world.registry.up()

    world.kernel.complete(look(), limit_ns=60_000_000_000)
    assert ages[0] > YOUNG_REGISTRY_MS > 2_000 > ages[1]
