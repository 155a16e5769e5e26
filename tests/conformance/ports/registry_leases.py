"""Checks of leases and their keys; part of `tests.conformance.ports.registry`."""

from __future__ import annotations

from palm.errors import LeaseLost, RegistryRefused
from palm.ports.registry import NO_LEASE, ChangeKind, LeaseId, Put, Revision, WatchEvent
from tests.conformance.ports.registry_world import World, gone_lease, listed, only, raises

TTL_S_MAX = 9_000_000_000
EXPIRY_SLACK_S = 6.0  # etcd looks for expired leases twice a second and deletes them through its log


async def check_leases_are_granted(world: World) -> None:
    """Ids are positive and differ; the ttl is at least what was asked for."""
    leases = [await world.registry.grant(ttl_s) for ttl_s in (5, 5, 60)]
    assert len({lease.id for lease in leases}) == 3
    assert all(lease.id > 0 for lease in leases)
    assert [lease.ttl_s for lease in leases] == [5, 5, 60]
    short = await world.registry.grant(1)
    assert short.ttl_s >= 1
    for lease in [*leases, short]:
        await world.registry.revoke(lease.id)


async def check_leases_that_are_too_long_are_refused(world: World) -> None:
    """etcd's limit is nine billion seconds."""
    await raises(RegistryRefused, world.registry.grant(TTL_S_MAX + 1))


async def check_keys_show_their_lease(world: World) -> None:
    """A put attaches the key to its lease, moves it to another lease, or detaches it if no lease is given."""
    one, two = await world.registry.grant(60), await world.registry.grant(60)
    key = world.prefix + "k"
    for lease in (one.id, two.id, NO_LEASE, one.id):
        await world.registry.put(key, b"", lease)
        assert (await only(world)).lease == lease
    await world.registry.transact([], [Put(key=key, value=b"", lease=two.id)])
    assert (await only(world)).lease == two.id
    await world.registry.revoke(one.id)
    assert await listed(world) == ["k"]
    await world.registry.revoke(two.id)
    assert await listed(world) == []


async def check_revoking_deletes_in_one_revision(world: World) -> None:
    """Exactly the lease's keys are deleted, and a watch sees them in one item."""
    lease = await world.registry.grant(60)
    await world.registry.put(world.prefix + "free", b"")
    for name in ("a", "b", "c"):
        await world.registry.put(world.prefix + name, b"", lease.id)
    after = (await world.registry.get(world.prefix)).revision
    await world.registry.revoke(lease.id)
    assert await listed(world) == ["free"]
    (batch,) = await _items(world, after, 3)
    assert sorted(change.record.key for change in batch) == [world.prefix + name for name in ("a", "b", "c")]
    assert {(change.kind, change.record.mod_revision) for change in batch} == {(ChangeKind.DELETE, after + 1)}


async def check_a_revoked_lease_is_lost(world: World) -> None:
    """Renewing it, revoking it again and putting under it raise `LeaseLost`, and nothing is written."""
    lease = await gone_lease(world)
    await raises(LeaseLost, world.registry.keep_alive(lease))
    await raises(LeaseLost, world.registry.revoke(lease))
    await raises(LeaseLost, world.registry.put(world.prefix + "k", b"", lease))
    assert await listed(world) == []


async def check_an_unknown_lease_is_lost(world: World) -> None:
    """An id that was never granted is treated like an expired lease."""
    unknown = LeaseId(0x7EAD_BEEF)
    await raises(LeaseLost, world.registry.keep_alive(unknown))
    await raises(LeaseLost, world.registry.revoke(unknown))
    await raises(LeaseLost, world.registry.put(world.prefix + "k", b"", unknown))


async def check_lease_expires(world: World) -> None:
    """Without renewal, a lease keeps its keys for its ttl and not much longer. They are deleted in one revision."""
    lease = await world.registry.grant(2)
    for name in ("a", "b"):
        await world.registry.put(world.prefix + name, b"", lease.id)
    after = (await world.registry.get(world.prefix)).revision
    await world.sleep(0.5 * lease.ttl_s)
    assert await listed(world) == ["a", "b"], "the lease ran out early"
    await _gone_within(world, 0.5 * lease.ttl_s + EXPIRY_SLACK_S)
    (batch,) = await _items(world, after, 2)
    assert {(change.kind, change.record.mod_revision) for change in batch} == {(ChangeKind.DELETE, after + 1)}
    await raises(LeaseLost, world.registry.keep_alive(lease.id))
    await raises(LeaseLost, world.registry.put(world.prefix + "a", b"", lease.id))


async def check_renewals_keep_a_lease(world: World) -> None:
    """A renewed lease outlives three ttls, and expires once renewals stop. Each renewal returns the granted ttl."""
    lease = await world.registry.grant(2)
    await world.registry.put(world.prefix + "k", b"", lease.id)
    for _ in range(9):
        await world.sleep(lease.ttl_s / 3)
        assert await world.registry.keep_alive(lease.id) == lease.ttl_s
    assert await listed(world) == ["k"]
    await _gone_within(world, lease.ttl_s + EXPIRY_SLACK_S)


async def check_a_lease_outlives_its_keys(world: World) -> None:
    """A lease remains usable after its last key is deleted."""
    lease = await world.registry.grant(60)
    key = world.prefix + "k"
    await world.registry.put(key, b"", lease.id)
    await world.registry.delete(key)
    assert await world.registry.keep_alive(lease.id) == lease.ttl_s
    await world.registry.put(key, b"again", lease.id)
    await world.registry.revoke(lease.id)
    assert await listed(world) == []


async def _items(world: World, after: Revision, count: int) -> list[tuple[WatchEvent, ...]]:
    """Start a watch and return its items until they contain `count` changes."""
    watch = world.registry.watch(world.prefix, after)
    items: list[tuple[WatchEvent, ...]] = []
    while sum(map(len, items)) < count:
        items.append(await anext(aiter(watch)))
    await watch.aclose()
    return items


async def _gone_within(world: World, seconds: float) -> None:
    waited = 0.0
    while await listed(world):
        assert waited < seconds, f"the keys of a lease are still there after {seconds} s"
        await world.sleep(0.25)
        waited += 0.25
