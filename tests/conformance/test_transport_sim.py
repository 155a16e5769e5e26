"""The transport's conformance suite on the simulated network."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from palm.ports.transport import Address, Peer
from palm.sim.kernel import NANOSECONDS, Future
from palm.sim.transport import TransportSettings
from palm.sim.world import World
from tests.conformance.ports.transport import CHECKS, Check, Inbox, Member
from tests.conformance.ports.transport_guards import CHECKS as GUARD_CHECKS
from tests.conformance.ports.transport_guards import GuardCheck
from tests.support.kernels import run_to_end

MIN_POLL_INTERVAL_NS, MAX_POLL_INTERVAL_NS = 200_000, 2_000_000


class SimWorld:
    """`tests.conformance.ports.transport.World` in simulated time."""

    def __init__(self, seed: int, *, guarded: bool = False) -> None:
        self.guarded = guarded
        self.outsiders: set[Peer] = set()
        self.settings = TransportSettings(
            connect_timeout_s=1.0,
            hold_when_refused=True,
            hold_frames=1000,
            high_water_bytes=16 << 20,
            drain=128,
            max_frame_bytes=4 << 20,
        )
        self.connect_timeout_s = self.settings.connect_timeout_s
        self.hold_frames = self.settings.hold_frames
        self.high_water_bytes = self.settings.high_water_bytes
        self.drain = self.settings.drain
        self.max_frame_bytes = self.settings.max_frame_bytes
        self.at_once_s = 0.5
        self.world = World(seed)
        self.made = 0

    async def member(self, name: str, at: Address | None = None) -> Member:
        self.made += 1
        host_name = f"{name}-{self.made}" if at is None else at.removeprefix("sim://").partition(":")[0]
        host = self.world.host(f"{name}-{self.made}", machine=host_name, settings=self.settings, listen=at)
        inbox = Inbox()
        host.transport.start(inbox)
        if self.guarded:
            host.transport.guard(self.may_join)
        return Member(host.transport, inbox)

    def may_join(self, peer: Peer) -> bool:
        return peer not in self.outsiders

    def reserve(self) -> Address:
        self.made += 1
        self.world.network.add_host(f"place-{self.made}")
        return self.world.fabric.reserve(f"place-{self.made}")

    async def crash(self, member: Member) -> None:
        for host in self.world.processes.values():
            if host.transport is member.transport:
                host.crash()

    async def run_until(self, reached: Callable[[], bool], timeout_s: float) -> bool:
        start = self.now()
        while not reached():
            if (waited_ns := self.now() - start) >= timeout_s * NANOSECONDS:
                return False
            # Long waits poll less often.
            await self.world.kernel.sleep(max(MIN_POLL_INTERVAL_NS, min(waited_ns // 100, MAX_POLL_INTERVAL_NS)))
        return True

    async def sleep(self, duration_s: float) -> None:
        await self.world.kernel.sleep(round(duration_s * NANOSECONDS))

    def now(self) -> int:
        return self.world.kernel.now


@pytest.mark.conformance
@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__.removeprefix("check_"))
@pytest.mark.parametrize("seed", [7, 41])
def test_simulated_transport_conforms_to_the_port(check: Check, seed: int) -> None:
    world = SimWorld(seed)

    async def run() -> None:
        await check(world)

    run_to_end(world.world.kernel, run())


@pytest.mark.conformance
@pytest.mark.parametrize("check", GUARD_CHECKS, ids=lambda check: check.__name__.removeprefix("check_"))
@pytest.mark.parametrize("seed", [7, 41])
def test_simulated_transport_rejects_outsiders(check: GuardCheck, seed: int) -> None:
    """Each check of `tests.conformance.ports.transport_guards` holds on the simulated network."""
    world = SimWorld(seed, guarded=True)

    async def run() -> None:
        await check(world)

    run_to_end(world.world.kernel, run())


def test_check_that_never_ends_fails_the_run() -> None:
    """`complete` raises when no event is left that could finish the check."""
    world = SimWorld(1)

    async def wait_for_nothing() -> None:
        await Future[None]()

    with pytest.raises(Exception, match="still waiting, but no events"):
        run_to_end(world.world.kernel, wait_for_nothing())
