"""Runs the member failure checks and the user checks on the simulated etcd."""

from __future__ import annotations

import pytest

from palm.errors import RegistryError
from palm.ports.registry import Registry, Revision
from palm.sim.draws import LogNormal
from palm.sim.kernel import NANOSECONDS
from palm.sim.network import Ends, Link
from palm.sim.registry.client import RegistrySettings
from palm.sim.registry.server import USER
from palm.sim.world import World
from tests.conformance.ports.registry_members import (
    MEMBER_CHECKS,
    MemberCheck,
    check_client_leaves_a_dead_member_and_reuses_it_later,
)
from tests.conformance.ports.registry_users import USER_CHECKS, UserCheck
from tests.support.kernels import run_to_end
from tests.support.planted import planted

pytestmark = pytest.mark.conformance
LIMIT_NS = 600 * NANOSECONDS


class Simulated:
    """`MembersWorld` and `UsersWorld` in simulated time."""

    prefix = "/palm/conformance/"
    token_s = 2.0
    call_s = 5.0
    late_s = 0.0

    def __init__(self, seed: int, members: int) -> None:
        self.world = World(seed, registry_members=members)
        self.world.network.link(Ends("*", "*", True), Link(LogNormal(400_000, 3_000_000)))
        self.host = self.world.host("client")
        self.server = self.world.registry
        self._clients = 0

    def now(self) -> float:
        return self.world.kernel.now / NANOSECONDS

    async def sleep(self, seconds: float) -> None:
        await self.host.sleep(round(seconds * NANOSECONDS))

    async def compact(self, revision: Revision) -> None:
        self.server.compact(revision)

    async def leader(self) -> int:
        while self.server.members.leader is None:
            await self.sleep(0.05)
        return self.server.members.leader

    async def kill(self, member: int) -> None:
        self.server.crash(member)

    async def restart(self, member: int) -> None:
        self.server.restart(member)
        await self.leader()

    async def freeze(self, member: int) -> None:
        self.server.members.freeze(member, "frozen")

    async def thaw(self, member: int) -> None:
        self.server.members.thaw(member)


class SimMembers(Simulated):
    def __init__(self, seed: int) -> None:
        super().__init__(seed, 3)
        self.registry = self.host.registry


class SimUsers(Simulated):
    def __init__(self, seed: int) -> None:
        super().__init__(seed, 1)
        self.server.enable_auth(round(self.token_s * NANOSECONDS))

    async def set_password(self, password: str) -> None:
        assert self.server.auth is not None
        self.server.auth.set_password(USER, password)

    def registry(self, user: str, password: str) -> Registry:
        self._clients += 1
        settings = RegistrySettings(user=user, password=password)
        return self.world.host(f"client-{self._clients}", registry=settings).registry


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("check", MEMBER_CHECKS, ids=lambda check: check.__name__.removeprefix("check_"))
def test_simulated_registry_passes_member_failure_checks(check: MemberCheck, seed: int) -> None:
    """The seeds vary the client's first member and the elected leader."""
    world = SimMembers(seed)

    async def run() -> None:
        await check(world)

    run_to_end(world.world.kernel, run(), limit_ns=LIMIT_NS)


def test_member_check_detects_a_client_without_failover() -> None:
    world = SimMembers(1)

    async def run() -> None:
        with pytest.raises((AssertionError, RegistryError)):
            await check_client_leaves_a_dead_member_and_reuses_it_later(world)

    with planted("stays-at-a-dead-member"):
        run_to_end(world.world.kernel, run(), limit_ns=LIMIT_NS)


@pytest.mark.parametrize("check", USER_CHECKS, ids=lambda check: check.__name__.removeprefix("check_"))
def test_simulated_registry_passes_authentication_checks(check: UserCheck) -> None:
    world = SimUsers(7)

    async def run() -> None:
        await check(world)

    run_to_end(world.world.kernel, run(), limit_ns=LIMIT_NS)
