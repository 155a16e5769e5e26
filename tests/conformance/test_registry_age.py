"""A lease id reveals when its registry was started."""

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
from tests.support.kernels import run_to_end

pytestmark = pytest.mark.conformance


async def check_age(endpoint: str, began: float) -> None:
    """Check that the registry at `endpoint` was started after `began`, by this machine's clock."""
    registry = EtcdRegistry(EtcdSettings(endpoints=(endpoint,)))
    try:
        lease = await registry.grant(5)
    finally:
        await registry.aclose()
    now = time.time()
    assert (
        age_ms(lease.id, round(now * 1e3)) <= (now - began) * 1e3 + 1.5
    )  # the start is rounded down, and now to the nearest ms
    assert age_ms(lease.id, round((now + 60) * 1e3)) > 59_000


@pytest.mark.parametrize("flavour", FLAVOURS)
def test_etcd_lease_id_reveals_start_time(flavour: Flavour) -> None:
    began = time.time()
    with etcd(flavour) as cluster:
        in_loop(check_age)(cluster.endpoints[0], began)


@in_loop
async def test_development_registry_lease_id_reveals_start_time() -> None:
    began = time.time()
    registry = EmbeddedRegistry()
    try:
        await check_age(f"127.0.0.1:{await registry.start(port=0)}", began)
    finally:
        await registry.aclose()


def test_simulated_etcd_lease_id_reveals_start_time() -> None:
    """When a simulation begins, its registry appears to have been running for a long time."""
    world = World(1)
    host = world.host("client")
    ages: list[int] = []

    async def check_lease() -> None:
        for _ in range(2):
            ages.append(age_ms((await host.registry.grant(5)).id, host.wall() // 1_000_000))
            world.registry.down()
            await host.sleep(2_000_000_000)
            world.registry.up()

    run_to_end(world.kernel, check_lease(), limit_ns=60_000_000_000)
    assert ages[0] > YOUNG_REGISTRY_MS > 2_000 > ages[1]
