"""Checks of single keys and listings; part of `tests.conformance.ports.registry`."""

from __future__ import annotations

from typing import Any

from palm.errors import RegistryRefused
from palm.ports.registry import NO_LEASE, Compare, Delete, Put, Record, Revision
from tests.conformance.ports.registry_world import World, called, listed, only, put_many, raises


async def check_a_put_is_listed(world: World) -> None:
    """The record has the revision that the put returned."""
    key = world.prefix + "one"
    revision = await world.registry.put(key, b"value")
    listing = await world.registry.get(world.prefix)
    assert listing.records == (
        Record(key=key, value=b"value", create_revision=revision, mod_revision=revision, version=1, lease=NO_LEASE),
    )
    assert listing.revision >= revision


async def check_an_empty_prefix_lists_nothing(world: World) -> None:
    """A prefix without keys gives no records, and a revision to watch from."""
    listing = await world.registry.get(world.prefix)
    assert listing.records == ()
    assert listing.revision >= 1


async def check_versions_count_puts_since_creation(world: World) -> None:
    """Each put raises version and mod_revision; create_revision stays until the key is deleted and made again."""
    key = world.prefix + "k"
    first = await world.registry.put(key, b"1")
    second = await world.registry.put(key, b"2")
    assert second > first
    record = await only(world)
    assert (record.version, record.create_revision, record.mod_revision, record.value) == (2, first, second, b"2")
    assert await world.registry.delete(key) == 1
    third = await world.registry.put(key, b"3")
    record = await only(world)
    assert third > second + 1, "the delete has a revision of its own"
    assert (record.version, record.create_revision, record.mod_revision, record.value) == (1, third, third, b"3")


async def check_delete_returns_the_number_deleted(world: World) -> None:
    """Deleting a missing key returns 0 and creates no revision."""
    key = world.prefix + "k"
    await world.registry.put(key, b"")
    assert await world.registry.delete(key) == 1
    before = (await world.registry.get(world.prefix)).revision
    assert await world.registry.delete(key) == 0
    listing = await world.registry.get(world.prefix)
    assert listing.records == ()
    assert listing.revision == before


async def check_delete_takes_one_key_only(world: World) -> None:
    """Keys that have the deleted key as a prefix remain."""
    for name in ("a", "a/b", "ab"):
        await world.registry.put(world.prefix + name, b"")
    assert await world.registry.delete(world.prefix + "a") == 1
    assert await listed(world) == ["a/b", "ab"]


async def check_values_are_any_bytes(world: World) -> None:
    """An empty value, all 256 byte values and a mebibyte round-trip unchanged."""
    for value in (b"", bytes(range(256)), b"\x00", b"x" * 2**20):
        await world.registry.put(world.prefix + "k", value)
        assert (await only(world)).value == value


async def check_values_that_are_too_big_are_refused(world: World) -> None:
    """A 3 MB value raises `RegistryRefused`, and the old value remains."""
    key = world.prefix + "k"
    await world.registry.put(key, b"small")
    await raises(RegistryRefused, world.registry.put(key, b"x" * 3_000_000))
    await raises(RegistryRefused, world.registry.transact([], [Put(key=key, value=b"x" * 3_000_000)]))
    assert (await only(world)).value == b"small"


async def check_every_key_is_legal(world: World) -> None:
    """Keys may contain dots, NUL, newlines or slashes, or be 10 kB long. Different Unicode normal forms are different
    keys.
    """
    names = ["..", ".", "/", "//", "\x00", "\n", " ", "a b", "\u202eabc", "é", "e\u0301", "\U0001f600", "k" * 10_000]
    for name in names:
        await world.registry.put(world.prefix + name, name.encode())
    listing = await world.registry.get(world.prefix)
    assert {record.key for record in listing.records} == {world.prefix + name for name in names}
    assert all(record.key == world.prefix + record.value.decode() for record in listing.records)
    for name in names:
        assert await world.registry.delete(world.prefix + name) == 1
    assert await listed(world) == []


async def check_wrong_types_are_type_errors(world: World) -> None:
    """Keys must be non-empty str and values must be bytes."""
    registry: Any = world.registry  # Any, to pass wrong types on purpose
    key = world.prefix + "k"
    for wrong in (None, "", b"key", 7):
        await raises(TypeError, called(lambda w=wrong: registry.put(w, b"")))
        await raises(TypeError, called(lambda w=wrong: registry.delete(w)))
        await raises(TypeError, called(lambda w=wrong: registry.transact([], [Put(key=w, value=b"")])))
        await raises(TypeError, called(lambda w=wrong: registry.transact([], [Delete(key=w)])))
        await raises(TypeError, called(lambda w=wrong: registry.transact([Compare(key=w, target="version")], [])))
    for wrong in (None, b"key", 7):
        await raises(TypeError, called(lambda w=wrong: registry.get(w)))
        await raises(TypeError, called(lambda w=wrong: anext(registry.watch(w, Revision(0)))))
    values: tuple[Any, ...] = (None, "value", 7, bytearray(b"v"))
    for value in values:
        await raises(TypeError, called(lambda v=value: registry.put(key, v)))
        await raises(TypeError, called(lambda v=value: registry.transact([], [Put(key=key, value=v)])))
    compared: tuple[Any, ...] = (
        ("version", b"1"),
        ("mod", "1"),
        ("create", None),
        ("lease", b""),
        ("value", 1),
        ("value", "x"),
    )
    for target, value in compared:
        guard = Compare(key=key, target=target, value=value)
        await raises(TypeError, called(lambda g=guard: registry.transact([g], [])))
    assert await listed(world) == []


async def check_listings_are_in_byte_order(world: World) -> None:
    """Records come in ascending order of their keys' UTF-8 bytes, whatever the order of the puts."""
    names = ["b", "a", "\U0001f600", "\uffff", "é", "Z", "a/b", "a0", "aa", "~"]
    for name in names:
        await world.registry.put(world.prefix + name, b"")
    assert await listed(world) == sorted(names, key=lambda name: name.encode())


async def check_prefix_excludes_neighbouring_keys(world: World) -> None:
    """`a/` does not match `a`, `ab`, `a0` or `A/`. A prefix that ends within a name matches all names that start with
    it.
    """
    for name in ("a", "a/", "a/1", "a/2/3", "a0", "ab", "abc", "A/1", "b"):
        await world.registry.put(world.prefix + name, b"")
    assert await listed(world, "a/") == ["a/", "a/1", "a/2/3"]
    assert await listed(world, "ab") == ["ab", "abc"]
    assert await listed(world, "c") == []


async def check_large_listings_are_complete(world: World) -> None:
    """2,500 keys, more than one page, are listed in order at one revision."""
    names = [f"{number:05}" for number in range(2_500)]
    await put_many(world, names)
    listing = await world.registry.get(world.prefix)
    assert [record.key for record in listing.records] == [world.prefix + name for name in names]
    assert listing.revision >= max(record.mod_revision for record in listing.records)


async def check_large_values_are_listed(world: World) -> None:
    """Forty values of 300 kB are listed, although they exceed the response limit of 4 MiB."""
    for number in range(40):
        await world.registry.put(f"{world.prefix}{number:02}", bytes([number]) * 300_000)
    listing = await world.registry.get(world.prefix)
    assert [record.value[0] for record in listing.records] == list(range(40))
    assert all(len(record.value) == 300_000 for record in listing.records)
