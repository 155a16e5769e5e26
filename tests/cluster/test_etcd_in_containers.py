"""The registry adapter against real etcd containers that are killed, frozen and restarted."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import pytest

from palm.net.etcd.registry import EtcdRegistry
from palm.net.etcd.settings import EtcdSettings
from palm.ports.registry import Registry, Revision
from tests.conformance.ports.registry import CHECKS, Check
from tests.support.chaos import ACTIONS, Action, play, script
from tests.support.containers import Event, Member, etcd_members
from tests.support.registry_load import (
    LAST,
    LeaseKeeper,
    Writer,
    cancel_tasks,
    differences,
    gather_within,
    missing_writes,
    watch_to_the_end,
)

pytestmark = [pytest.mark.containers, pytest.mark.long]
"""In CI, tests/conformance has the same checks and faults with etcd as a process."""

# `nox -s whole` runs it for 90 s.
CHAOS_S = float(os.environ.get("PALM_CHAOS_S", "20"))
CHAOS_SEEDS = (11,)
CATCH_UP_S = 60.0
START_OF_HISTORY = Revision(0)
# This is over twice `probe_s`, so a freeze this long counts as a dead connection.
FAULT_S = 6.0
LEASE_TTL_S = 20


def registry_at(members: Sequence[Member]) -> Registry:
    return EtcdRegistry(EtcdSettings(endpoints=tuple(member.endpoint for member in members), timeout_s=3.0))


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainedWorld:
    """A conformance world on one member."""

    member: Member
    registry: Registry
    prefix: str

    async def compact(self, revision: Revision) -> None:
        await asyncio.to_thread(self.member.etcdctl, "compact", str(revision))

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


@pytest.fixture(scope="module")
def shared_member() -> Iterator[Member]:
    """One etcd for all tests, each of which has its own prefix."""
    with etcd_members("solo") as (member,):
        yield member


@pytest.mark.conformance
@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__.removeprefix("check_"))
def test_etcd_in_a_container_conforms_to_the_port(shared_member: Member, check: Check) -> None:

    async def checked() -> None:
        registry = registry_at([shared_member])
        try:
            async with asyncio.timeout(60):
                await check(ContainedWorld(member=shared_member, registry=registry, prefix=f"{check.__name__}/"))
        finally:
            await registry.aclose()

    asyncio.run(checked())


def inject(action: Action, member: Member) -> None:
    match action:
        case "kill":
            member.kill()
            time.sleep(FAULT_S)
            member.start()
        case "pause":
            member.pause()
            time.sleep(FAULT_S)
            member.unpause()
        case "restart":
            member.restart()
    member.wait_healthy()


@pytest.mark.parametrize("action", ACTIONS)
def test_watch_and_lease_survive_etcd_faults(shared_member: Member, action: Action) -> None:
    """When etcd is killed, frozen or restarted, each event arrives once and in order, and the lease is kept."""
    prefix, held_prefix = f"load-{action}/", f"held-{action}/"

    async def under_load(member: Member) -> tuple[Revision, list[Event], Writer]:
        registry, seen = registry_at([member]), list[Event]()
        start = (await registry.get(prefix)).revision
        writer = Writer(registry=registry, prefix=prefix)
        keeper = await LeaseKeeper.begin(registry, held_prefix + "one", LEASE_TTL_S)
        watching = asyncio.create_task(watch_to_the_end(registry, prefix, start, seen))
        running = [asyncio.create_task(writer.run()), asyncio.create_task(keeper.run())]
        await writer.confirm_more(40, within_s=30)
        await asyncio.to_thread(inject, action, member)
        await writer.confirm_more(40, within_s=30)
        await writer.finish(within_s=30)
        async with asyncio.timeout(CATCH_UP_S):
            await watching
        await registry.keep_alive(keeper.lease.id)
        held = await registry.get(held_prefix)
        assert [(record.key, record.lease, record.version) for record in held.records] == [
            (held_prefix + "one", keeper.lease.id, 1)
        ]
        await cancel_tasks(*running)
        await registry.aclose()
        return start, seen, writer

    start, seen, writer = asyncio.run(under_load(shared_member))
    history = shared_member.history(prefix, prefix + LAST, after=start)
    assert differences(history, seen) == []
    assert missing_writes(history, writer.confirmed) == []


@pytest.mark.timeout(CHAOS_S + 240)
@pytest.mark.parametrize("seed", CHAOS_SEEDS)
def test_no_watch_event_is_lost_doubled_or_out_of_order_under_chaos(seed: int) -> None:
    """Three members are killed, frozen and restarted in turn, and every watcher sees exactly etcd's history."""
    prefix = "load/"

    async def under_chaos(members: Sequence[Member]) -> tuple[dict[str, list[Event]], Writer, LeaseKeeper]:
        writing, keeping = registry_at(members), registry_at(members)
        # Each watcher starts at a different member, so that every member's failure affects one.
        rotations = [registry_at([*members[turn:], *members[:turn]]) for turn in range(len(members))]
        late = registry_at(members)
        seen: dict[str, list[Event]] = {name: [] for name in [*(member.name for member in members), "late"]}
        writer = Writer(registry=writing, prefix=prefix, pause_s=0.08)
        keeper = await LeaseKeeper.begin(keeping, "held/one", LEASE_TTL_S)

        async def watch_late() -> None:
            await asyncio.sleep(CHAOS_S / 2)
            await watch_to_the_end(late, prefix, START_OF_HISTORY, seen["late"])

        watching = [
            watch_to_the_end(registry, prefix, START_OF_HISTORY, events)
            for registry, events in zip(rotations, seen.values(), strict=False)
        ]
        watchers = asyncio.create_task(gather_within([*watching, watch_late()], CHAOS_S + 180))
        running = [asyncio.create_task(writer.run()), asyncio.create_task(keeper.run())]
        script_result = await play(script(seed, len(members), CHAOS_S), members, CHAOS_S)
        assert {action for action, _ in script_result.effective} == set(ACTIONS)
        assert script_result.took_s >= CHAOS_S
        await writer.confirm_more(50, within_s=30)
        await writer.finish(within_s=30)
        async with asyncio.timeout(CATCH_UP_S):
            await watchers
        await keeping.keep_alive(keeper.lease.id)
        held = await keeping.get("held/")
        assert [(record.key, record.version) for record in held.records] == [("held/one", 1)]
        await cancel_tasks(*running)
        for registry in (writing, keeping, late, *rotations):
            await registry.aclose()
        return seen, writer, keeper

    with etcd_members("one", "two", "three") as members:
        term = members[0].term
        seen, writer, keeper = asyncio.run(under_chaos(members))
        history = members[0].history(prefix, prefix + LAST)
        print(
            f"{len(history)} events, {len(writer.confirmed)} confirmed, {writer.failed} failed, "
            f"{keeper.renewed} renewals, {members[0].term - term} elections"
        )
        assert members[0].term > term or CHAOS_S < 90, "no fault affected the leader"
    assert {name: differences(history, events)[:10] for name, events in seen.items()} == dict.fromkeys(seen, [])
    assert missing_writes(history, writer.confirmed) == []
