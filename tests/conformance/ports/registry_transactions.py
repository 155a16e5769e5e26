"""Checks of transactions; part of `tests.conformance.ports.registry`."""

from __future__ import annotations

from typing import Literal

from palm.errors import LeaseLost, RegistryRefused
from palm.ports.registry import Compare, Delete, Get, Operation, Put
from tests.conformance.ports.registry_world import World, gone_lease, listed, only, raises

OPERATIONS_MAX = 128  # etcd's --max-txn-ops


async def check_transactions_create_only_once(world: World) -> None:
    """`version = 0` holds only while the key is missing, so a second creator runs its else branch."""
    key = world.prefix + "k"
    absent = Compare(key=key, target="version", value=0)
    first = await world.registry.transact([absent], [Put(key=key, value=b"first")], [Get(key=key)])
    second = await world.registry.transact([absent], [Put(key=key, value=b"second")], [Get(key=key)])
    assert first.succeeded and first.responses == (None,)
    assert not second.succeeded
    assert second.responses == ((await only(world),),)
    assert (await only(world)).value == b"first"
    assert (await only(world)).mod_revision == first.revision


async def check_transactions_compare_every_target(world: World) -> None:
    """Each target is compared with each operator against a lower, an equal and a higher value."""
    key = world.prefix + "k"
    lease = await world.registry.grant(60)
    await world.registry.put(key, b"1", lease.id)
    await world.registry.put(key, b"m", lease.id)
    stored = await only(world)
    numbers: list[tuple[Literal["version", "create", "mod", "lease"], int]] = [
        ("version", 2),
        ("create", stored.create_revision),
        ("mod", stored.mod_revision),
        ("lease", lease.id),
    ]
    for target, number in numbers:
        for value, actual_is in ((number - 1, ">"), (number, "="), (number + 1, "<")):
            await _compares(world, Compare(key=key, target=target, value=value), actual_is)
    for text, actual_is in ((b"l", ">"), (b"m", "="), (b"mm", "<"), (b"", ">"), (b"\xff", "<")):
        await _compares(world, Compare(key=key, target="value", value=text), actual_is)
    await world.registry.revoke(lease.id)


async def check_transactions_compare_a_missing_key(world: World) -> None:
    """A missing key's numeric fields are 0, and every comparison of its value is false, even "not equal"."""
    key = world.prefix + "none"
    targets: tuple[Literal["version", "create", "mod", "lease"], ...] = ("version", "create", "mod", "lease")
    for target in targets:
        await _compares(world, Compare(key=key, target=target, value=0), "=")
        await _compares(world, Compare(key=key, target=target, value=1), "<")
    operators: tuple[Literal["=", "!=", ">", "<"], ...] = ("=", "!=", ">", "<")
    for operator in operators:
        guard = Compare(key=key, target="value", operator=operator, value=b"")
        assert not (await world.registry.transact([guard], [])).succeeded, guard


async def check_transactions_need_all_their_guards(world: World) -> None:
    """A single failing guard selects the else branch, and an empty list of guards succeeds."""
    key = world.prefix + "k"
    await world.registry.put(key, b"")
    holds = Compare(key=key, target="version", value=1)
    fails = Compare(key=key, target="version", value=2)
    assert (await world.registry.transact([holds, holds], [])).succeeded
    assert not (await world.registry.transact([holds, fails], [])).succeeded
    assert (await world.registry.transact([], [])).succeeded


async def check_transactions_write_at_one_revision(world: World) -> None:
    """All writes of a branch have the returned revision."""
    await world.registry.put(world.prefix + "old", b"")
    done = await world.registry.transact(
        [],
        [
            Put(key=world.prefix + "a", value=b"1"),
            Delete(key=world.prefix + "old"),
            Put(key=world.prefix + "b", value=b"2"),
        ],
    )
    assert done.responses == (None, 1, None)
    records = (await world.registry.get(world.prefix)).records
    assert [(record.key, record.mod_revision) for record in records] == [
        (world.prefix + "a", done.revision),
        (world.prefix + "b", done.revision),
    ]


async def check_transactions_run_in_order(world: World) -> None:
    """A `Get` sees earlier operations of its transaction, and a `Delete` of a missing key returns 0."""
    key = world.prefix + "k"
    operations: list[Operation] = [
        Get(key=key),
        Delete(key=key),
        Put(key=world.prefix + "k2", value=b"2"),
        Get(key=world.prefix, prefix=True),
        Get(key=world.prefix + "k", prefix=False),
    ]
    done = await world.registry.transact([], operations)
    new = await only(world)
    assert done.responses == ((), 0, None, (new,), ())


async def check_transactions_that_only_read_make_no_revision(world: World) -> None:
    """A read-only transaction returns the store's current revision."""
    revision = await world.registry.put(world.prefix + "k", b"")
    done = await world.registry.transact([], [Get(key=world.prefix, prefix=True)])
    assert done.revision == revision
    assert (await world.registry.get(world.prefix)).revision == revision


async def check_transactions_refuse_one_key_twice(world: World) -> None:
    """Two puts of one key, or a put and a delete of it, are refused, and nothing of the transaction is written."""
    key, other = world.prefix + "k", world.prefix + "other"
    put = Put(key=key, value=b"")
    seconds: tuple[Operation, ...] = (put, Delete(key=key))
    for second in seconds:
        await raises(RegistryRefused, world.registry.transact([], [Put(key=other, value=b""), put, second]))
    assert await listed(world) == []


async def check_transactions_hold_128_operations(world: World) -> None:
    """A transaction with 129 operations is rejected entirely."""
    operations = [Put(key=f"{world.prefix}{number:03}", value=b"") for number in range(OPERATIONS_MAX + 1)]
    await raises(RegistryRefused, world.registry.transact([], operations))
    assert await listed(world) == []
    done = await world.registry.transact([], operations[:OPERATIONS_MAX])
    assert len(done.responses) == OPERATIONS_MAX
    assert len(await listed(world)) == OPERATIONS_MAX


async def check_transactions_refuse_a_lost_lease_whole(world: World) -> None:
    """A put under an unknown lease raises `LeaseLost`, and the transaction's other writes are not applied."""
    lease = await gone_lease(world)
    operations = [Put(key=world.prefix + "a", value=b""), Put(key=world.prefix + "b", value=b"", lease=lease)]
    await raises(LeaseLost, world.registry.transact([], operations))
    assert await listed(world) == []


async def _compares(world: World, guard: Compare, actual_is: str) -> None:
    """Check `guard` with each operator, given that `actual_is` relates the actual value to the guard's value."""
    truth = {"=": actual_is == "=", "!=": actual_is != "=", ">": actual_is == ">", "<": actual_is == "<"}
    operators: tuple[Literal["=", "!=", ">", "<"], ...] = ("=", "!=", ">", "<")
    for operator in operators:
        asked = Compare(key=guard.key, target=guard.target, operator=operator, value=guard.value)
        done = await world.registry.transact([asked], [Get(key=guard.key)], [])
        assert done.succeeded is truth[operator], asked
        assert len(done.responses) == (1 if done.succeeded else 0)
