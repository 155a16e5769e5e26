"""The registry's conformance suite on the simulated etcd, over the simulated network."""

from __future__ import annotations

import pytest

from palm.ports.registry import Revision
from palm.sim.draws import LogNormal
from palm.sim.kernel import NANOSECONDS
from palm.sim.network import Ends, Link
from palm.sim.world import World
from tests.conformance.ports.registry import CHECKS, Check
from tests.support.kernels import run_to_end


class SimWorld:
    """`tests.conformance.ports.registry.World` in simulated time."""

    def __init__(self, seed: int) -> None:
        self.world = World(seed)
        self.host = self.world.host("client")
        self.world.network.link(Ends("*", "*", True), Link(LogNormal(400_000, 3_000_000)))
        self.registry = self.host.registry
        self.prefix = "/conformance/"

    async def compact(self, revision: Revision) -> None:
        self.world.registry.compact(revision)

    async def sleep(self, seconds: float) -> None:
        await self.host.sleep(round(seconds * NANOSECONDS))


@pytest.mark.conformance
@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__.removeprefix("check_"))
def test_simulated_registry_conforms_to_the_port(check: Check) -> None:
    world = SimWorld(7)

    async def run() -> None:
        await check(world)

    run_to_end(world.world.kernel, run(), limit_ns=600 * NANOSECONDS)
