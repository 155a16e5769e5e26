"""Runs the member failure checks on a real three-member etcd, and the user checks on one with authentication."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator

import pytest

from palm.errors import RegistryError
from palm.net.etcd.registry import EtcdRegistry
from palm.ports.registry import Registry, Revision
from palm.wire import etcd as wire
from tests.conformance.ports.registry_members import (
    MEMBER_CHECKS,
    MemberCheck,
    check_client_leaves_a_dead_member_and_reuses_it_later,
)
from tests.conformance.ports.registry_users import USER_CHECKS, UserCheck
from tests.support.aio import in_loop
from tests.support.etcd import OLDEST, ROOT_PASSWORD, Cluster, call, etcd, etcd_with_auth
from tests.support.planted import planted

pytestmark = pytest.mark.conformance
TOKEN_S = 1


class RealClock:
    late_s = 6.0

    def now(self) -> float:
        return time.monotonic()

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


class RealMembers(RealClock):
    """Implements `tests.conformance.ports.registry_members.MembersWorld`."""

    call_s = 3.0

    def __init__(self, cluster: Cluster, prefix: str) -> None:
        self._cluster = cluster
        self._dead: set[int] = set()
        self._frozen: set[int] = set()
        self.registry = EtcdRegistry(cluster.settings(timeout_s=self.call_s))
        self.prefix = prefix

    async def leader(self) -> int:
        while True:
            for number in self._healthy:
                endpoint = self._cluster.endpoints[number]
                status = await asyncio.to_thread(call, endpoint, wire.STATUS, wire.StatusRequest())
                if status.leader == status.header.member_id:
                    return number
            await asyncio.sleep(0.05)

    async def kill(self, member: int) -> None:
        self._cluster.members[member].kill()
        self._dead.add(member)

    async def restart(self, member: int) -> None:
        self._cluster.members[member].start()
        self._dead.discard(member)
        if not self._dead:
            for one in self._cluster.members:
                await asyncio.to_thread(one.wait_ready)

    async def freeze(self, member: int) -> None:
        self._cluster.members[member].freeze()
        self._frozen.add(member)

    async def thaw(self, member: int) -> None:
        self._cluster.members[member].thaw()
        self._frozen.discard(member)

    async def compact(self, revision: Revision) -> None:
        request = wire.CompactionRequest(revision=revision, physical=True)
        await asyncio.to_thread(call, self._cluster.endpoints[self._healthy[0]], wire.COMPACT, request)

    async def aclose(self) -> None:
        """Close the client and restart dead members, even after a failed check."""
        await self.registry.aclose()
        for member in sorted(self._dead):
            await self.restart(member)

    @property
    def _healthy(self) -> list[int]:
        return [number for number in range(3) if number not in self._dead | self._frozen]


class RealUsers(RealClock):
    """Implements `tests.conformance.ports.registry_users.UsersWorld`."""

    token_s = float(TOKEN_S)

    def __init__(self, cluster: Cluster, prefix: str) -> None:
        self._cluster = cluster
        self.prefix = prefix
        self.opened: list[EtcdRegistry] = []

    async def set_password(self, password: str) -> None:
        words = ("user", "passwd", "palm", "--interactive=false")
        root = f"root:{ROOT_PASSWORD}"
        await asyncio.to_thread(self._cluster.etcdctl, *words, user=root, stdin=f"{password}\n")

    def registry(self, user: str, password: str) -> Registry:
        registry = EtcdRegistry(self._cluster.settings(user=user, password=password))
        self.opened.append(registry)
        return registry


@pytest.fixture(scope="module")
def three() -> Iterator[Cluster]:
    """Three members of the older etcd version, which has more of the bugs that a client must tolerate."""
    with etcd(OLDEST, members=3) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def guarded() -> Iterator[Cluster]:
    with etcd_with_auth("wheel", flags=[f"--auth-token-ttl={TOKEN_S}"]) as cluster:
        yield cluster


@pytest.mark.parametrize("check", MEMBER_CHECKS, ids=lambda check: check.__name__.removeprefix("check_"))
@in_loop
async def test_real_etcd_passes_member_failure_checks(three: Cluster, check: MemberCheck) -> None:
    world = RealMembers(three, f"/palm/{check.__name__}/")
    try:
        async with asyncio.timeout(90):
            await world.leader()  # the previous check may have left an election running
            await check(world)
    finally:
        await world.aclose()


@in_loop
async def test_member_check_detects_a_client_without_failover(three: Cluster) -> None:
    world = RealMembers(three, "/palm/twin/")
    try:
        with planted("stays-at-a-dead-member"):
            async with asyncio.timeout(90):
                with pytest.raises((AssertionError, RegistryError)):
                    await check_client_leaves_a_dead_member_and_reuses_it_later(world)
    finally:
        await world.aclose()


@pytest.mark.parametrize("check", USER_CHECKS, ids=lambda check: check.__name__.removeprefix("check_"))
@in_loop
async def test_real_etcd_passes_authentication_checks(guarded: Cluster, check: UserCheck) -> None:
    world = RealUsers(guarded, f"/palm/{check.__name__}/")
    try:
        async with asyncio.timeout(60):
            await check(world)
    finally:
        for registry in world.opened:
            await registry.aclose()
