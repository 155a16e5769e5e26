"""Conformance checks for registry adapters when members of the registry fail.

Run each of `MEMBER_CHECKS` against a `MembersWorld` with three healthy members; each check leaves them healthy. The
checks wait only through `world.sleep`. The time limits are the ones promised to users: a dead or silent member costs
part of a call's timeout, and never a lease.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from itertools import pairwise
from typing import Protocol

from palm.errors import Compacted, Indefinite, RegistryError, RegistryTimeout, RegistryUnavailable
from palm.ports.registry import Compare, LeaseId, Put, Registry, Revision, Watch

TTL_S = 4
ELECTION_S = 4.0
"""etcd's members wait 1 to 2 s for a leader, and may need two rounds of voting."""


class MembersWorld(Protocol):
    """A registry with three members. `prefix` ends with `/`, is private to the check, and starts empty."""

    @property
    def registry(self) -> Registry: ...

    @property
    def prefix(self) -> str: ...

    @property
    def call_s(self) -> float:
        """The timeout of a call to `registry`."""
        ...

    @property
    def late_s(self) -> float:
        """The allowance for delays on a busy machine, or 0 in simulated time."""
        ...

    def now(self) -> float:
        """Return the time in seconds, on the clock that `sleep` uses."""
        ...

    async def sleep(self, seconds: float) -> None: ...

    async def leader(self) -> int:
        """Return the index of the leading member."""
        ...

    async def kill(self, member: int) -> None: ...

    async def restart(self, member: int) -> None:
        """Restart a killed member with its data, and wait until it serves."""
        ...

    async def freeze(self, member: int) -> None: ...

    async def thaw(self, member: int) -> None: ...

    async def compact(self, revision: Revision) -> None:
        """Drop all history below `revision`, through a healthy member."""
        ...


MemberCheck = Callable[[MembersWorld], Awaitable[None]]


async def check_client_leaves_a_dead_member_and_reuses_it_later(world: MembersWorld) -> None:
    """Each member is killed in turn. Calls recover within an election, a watch misses nothing, and restarted members
    are used again.
    """
    lease = await world.registry.grant(TTL_S)
    watch, revisions = await _watched(world)
    for member in range(3):
        await world.kill(member)
        await _assert_serves(world, lease.id, revisions)
        await world.restart(member)
        await _assert_serves(world, lease.id, revisions)
    await _assert_delivers(watch, revisions)
    await world.registry.revoke(lease.id)


async def check_client_leaves_a_frozen_leader(world: MembersWorld) -> None:
    """The leader's connections stay open but silent. Calls and watches move to another member, and the lease
    survives.
    """
    lease = await world.registry.grant(TTL_S)
    watch, revisions = await _watched(world)
    member = await world.leader()
    await world.freeze(member)
    try:
        await _assert_serves(world, lease.id, revisions)
        await _assert_delivers(watch, revisions, close=False)
        await _assert_serves(world, lease.id, revisions)
    finally:
        await world.thaw(member)
    await _assert_serves(world, lease.id, revisions)
    await _assert_delivers(watch, revisions)
    await world.registry.revoke(lease.id)


async def check_leases_restart_under_a_new_leader(world: MembersWorld) -> None:
    """A nearly expired lease gets its full ttl again when the leader dies, and then expires."""
    lease = await world.registry.grant(TTL_S)
    await world.registry.put(world.prefix + "k", b"", lease.id)
    granted_at = world.now()
    await world.sleep(TTL_S - 1.0)
    member = await world.leader()
    await world.kill(member)
    try:
        await world.sleep(max(0.0, granted_at + TTL_S + 1.0 - world.now()))
        assert len((await world.registry.get(world.prefix)).records) == 1, (
            "the lease was not extended by the new leader"
        )
        waited_from = world.now()
        while (await world.registry.get(world.prefix)).records:
            assert world.now() < waited_from + ELECTION_S + TTL_S + 6.0 + world.late_s, "the lease never expires"
            await world.sleep(0.25)
    finally:
        await world.restart(member)


async def check_without_quorum_nothing_is_decided(world: MembersWorld) -> None:
    """Two of three members are dead for longer than a ttl. Every call fails within its timeout, no lease expires, and a
    watch resumes when they return.
    """
    lease = await world.registry.grant(7)  # the three calls below take longer
    await world.registry.put(world.prefix + "leased", b"", lease.id)
    watch, revisions = await _watched(world)
    dead = [member for member in range(3) if member != await world.leader()]
    for member in dead:
        await world.kill(member)
    try:
        for call in (
            world.registry.put(world.prefix + "k", b"none"),
            world.registry.get(world.prefix),
            world.registry.transact([Compare(key=world.prefix + "t", target="version")], [Put(key="t", value=b"")]),
        ):
            began = world.now()
            error = await _error(call)
            assert isinstance(error, RegistryTimeout | RegistryUnavailable | Indefinite), repr(error)
            assert world.now() - began < world.call_s + 0.5 + world.late_s, f"{error} after {world.now() - began:.1f} s"
    finally:
        for member in dead:
            await world.restart(member)
    names = [record.key.removeprefix(world.prefix) for record in (await world.registry.get(world.prefix)).records]
    assert "leased" in names, "a lease expired while there was no leader"
    # A put that was attempted without a quorum may have been queued and applied since.
    revisions.append(await _put(world, b"last"))
    await _assert_delivers(watch, revisions)


async def check_unanswered_transaction_is_indefinite(world: MembersWorld) -> None:
    """The leader freezes during the request. The caller gets a response or `Indefinite`, and the stored data is
    consistent with it.
    """
    key = world.prefix + "k"
    await world.registry.get(world.prefix)  # establish a connection first
    member = await world.leader()
    await world.freeze(member)
    try:
        try:
            done = await world.registry.transact([Compare(key=key, target="version")], [Put(key=key, value=b"mine")])
        except RegistryError as error:
            may_be, must_be = isinstance(error, Indefinite), False
        else:
            may_be = must_be = done.succeeded
    finally:
        await world.thaw(member)
    await world.sleep(ELECTION_S)
    records = (await world.registry.get(world.prefix)).records
    assert len(records) <= int(may_be) and len(records) >= int(must_be), f"{records}, and {may_be=} {must_be=}"


async def check_a_slow_watch_over_a_compaction_has_no_gap(world: MembersWorld) -> None:
    """History is written and compacted while a member is frozen. A watch delivers all of it, or raises `Compacted` and
    can restart from a listing.
    """
    watch, revisions = await _watched(world)
    member = await world.leader()
    await world.freeze(member)
    try:
        for number in range(5):
            revisions.append(await _put(world, b"%d" % number))
        await world.compact(revisions[-1])
    finally:
        await world.thaw(member)
    try:
        seen = await _next(watch, until=revisions[-1])
    except Compacted as error:
        assert error.compact_revision == revisions[-1]
        after = (await world.registry.get(world.prefix)).revision
    else:
        _assert_none_missed(seen, revisions)
        after = revisions[-1]
    await watch.aclose()
    new_watch = world.registry.watch(world.prefix, after)
    await _assert_delivers(new_watch, [await _put(world, b"new")])


MEMBER_CHECKS: tuple[MemberCheck, ...] = tuple(
    check for name, check in list(globals().items()) if name.startswith("check_")
)
"""All checks, in definition order."""


# -- helpers -----------------------------------------------------------------------------------------------------------


async def _watched(world: MembersWorld) -> tuple[Watch, list[Revision]]:
    """Return a started watch, and an empty list for the revisions that it should deliver."""
    first = await _put(world, b"")
    watch = world.registry.watch(world.prefix, Revision(first - 1))
    assert (await _next(watch, until=first))[0] == first
    return watch, []


async def _put(world: MembersWorld, value: bytes) -> Revision:
    """Put a value, retrying for the duration of an election and a call. It may be applied more than once."""
    since = world.now()
    while True:
        try:
            return await world.registry.put(world.prefix + "k", value)
        except (RegistryTimeout, RegistryUnavailable):
            assert world.now() - since < ELECTION_S + world.late_s, "no member accepts a write"


async def _assert_serves(world: MembersWorld, lease: LeaseId, revisions: list[Revision]) -> None:
    """Check that a renewal succeeds before the lease expires, each attempt within a quarter of the ttl, and then a
    write and a read.
    """
    since = world.now()
    while True:
        began = world.now()
        try:
            await world.registry.keep_alive(lease)
            break
        except (RegistryTimeout, RegistryUnavailable):
            took_s = world.now() - began
            assert took_s < TTL_S / 4 + 0.5 + world.late_s, "a renewal waits for longer than a quarter of its lease"
            assert world.now() - since < ELECTION_S + world.late_s, "no member renews the lease"
            await world.sleep(0.1)
    began = world.now()
    revisions.append(await _put(world, str(len(revisions)).encode()))
    assert (await world.registry.get(world.prefix)).revision >= revisions[-1]
    took_s = world.now() - began
    assert took_s < ELECTION_S + world.call_s + world.late_s, f"a put and a get took {took_s:.1f} s"


async def _assert_delivers(watch: Watch, revisions: list[Revision], *, close: bool = True) -> None:
    """Check that the watch delivers `revisions` once and in order, and clear the list."""
    _assert_none_missed(await _next(watch, until=revisions[-1]), revisions)
    revisions.clear()
    if close:
        await watch.aclose()


def _assert_none_missed(seen: list[Revision], revisions: list[Revision]) -> None:
    """Check that all revisions were seen once and in order. A retried put may have added others."""
    assert set(revisions) <= set(seen), f"{sorted(set(revisions) - set(seen))} were not delivered: {seen}"
    assert all(one < other for one, other in pairwise(seen)), f"duplicated or out of order: {seen}"


async def _next(watch: Watch, until: int) -> list[Revision]:
    """Return the watch's next revisions, up to `until`."""
    seen: list[Revision] = []
    while not seen or seen[-1] < until:
        seen += [change.record.mod_revision for change in await anext(aiter(watch))]
    return seen


async def _error(call: Awaitable[object]) -> RegistryError:
    try:
        outcome = await call
    except RegistryError as error:
        return error
    raise AssertionError(f"without a quorum the answer was {outcome!r}")
