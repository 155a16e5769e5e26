"""Conformance checks for storage adapters, run on LMDB and the simulated disk. `palm.ports.storage` is the
specification.
"""

from __future__ import annotations

from typing import Awaitable, Callable, Protocol

from palm.ports.storage import CHUNK_BYTES, CHUNK_RECORDS, Changes, Storage


class World(Protocol):
    """The environment of a check: a disk that can be made full."""

    def open(self) -> Storage:
        """Open a storage on the disk, as a new process would."""
        ...

    async def commit(self, storage: Storage, changes: Changes) -> str:
        """Commit, and return the value passed to `done`."""
        ...

    def fill(self, full: bool) -> int:
        """Make the disk full or not, and return a commit size in bytes that then does not fit."""
        ...

    def crash(self, storage: Storage) -> None:
        """Simulate a crash of the process that has the storage open."""
        ...


async def read(storage: Storage) -> list[tuple[bytes, bytes]]:
    """Return all stored records."""
    return [record async for chunk in storage.load() for record in chunk]


Check = Callable[[World], Awaitable[None]]


async def check_new_storage_is_empty(world: World) -> None:
    storage = world.open()
    assert await read(storage) == []
    await storage.aclose()


async def check_commits_survive_reopening_in_key_order(world: World) -> None:
    """Deletes persist too, and keys and values can be any bytes."""
    storage = world.open()
    await read(storage)
    long = b"\xff" * 511
    assert await world.commit(storage, [(b"b", b""), (b"a", b"1"), (long, bytes(range(256))), (b"c", b"x")]) == ""
    assert await world.commit(storage, [(b"c", None), (b"a", b"2"), (b"none", None)]) == ""
    await storage.aclose()
    again = world.open()
    assert await read(again) == [(b"a", b"2"), (b"b", b""), (long, bytes(range(256)))]
    await again.aclose()


async def check_a_large_value_comes_back_whole(world: World) -> None:
    """The value has 16 MiB, which a store allows."""
    storage = world.open()
    await read(storage)
    value = bytes(range(256)) * (1 << 16)
    assert await world.commit(storage, [(b"large", value)]) == ""
    await storage.aclose()
    again = world.open()
    assert await read(again) == [(b"large", value)]
    await again.aclose()


async def check_large_data_is_loaded_in_chunks(world: World) -> None:
    """This avoids holding all data twice. A chunk has about a mebibyte at most, and no more records than a host can
    read in one turn.
    """
    storage = world.open()
    await read(storage)
    small = [(b"%06d" % n, b"") for n in range(2 * CHUNK_RECORDS + 1)]
    large = [(b"v%d" % n, bytes(300_000)) for n in range(8)]
    assert await world.commit(storage, [*small, *large]) == ""
    await storage.aclose()
    again = world.open()
    chunks = [chunk async for chunk in again.load()]
    assert [record for chunk in chunks for record in chunk] == [*small, *large]
    assert all(len(chunk) <= CHUNK_RECORDS for chunk in chunks)
    assert all(sum(len(value) for _, value in chunk[:-1]) < CHUNK_BYTES for chunk in chunks)
    await again.aclose()


async def check_commits_are_done_in_order(world: World) -> None:
    """The last commit wins, and each callback is called once."""
    storage = world.open()
    await read(storage)
    confirmed: list[int] = []
    for number in range(20):
        storage.commit([(b"k", b"%d" % number)], lambda error, number=number: confirmed.append(number))  # type: ignore[misc] mypy cannot infer a lambda with a default
    assert await world.commit(storage, []) == ""
    assert confirmed == list(range(20))
    await storage.aclose()
    again = world.open()
    assert await read(again) == [(b"k", b"19")]
    await again.aclose()


async def check_confirmed_commits_survive_a_crash(world: World) -> None:
    storage = world.open()
    await read(storage)
    assert await world.commit(storage, [(b"a", b"1"), (b"b", b"1")]) == ""
    world.crash(storage)
    again = world.open()
    assert await read(again) == [(b"a", b"1"), (b"b", b"1")]
    await again.aclose()


async def check_full_disk_rejects_the_whole_batch(world: World) -> None:
    """The error suggests a fix, old data remains, and commits work again once there is space."""
    storage = world.open()
    await read(storage)
    assert await world.commit(storage, [(b"a", b"1")]) == ""
    size = world.fill(True)
    error = await world.commit(storage, [(b"a", b"2"), (b"big", bytes(size))])
    assert "full" in error and "(" in error
    world.fill(False)
    assert await world.commit(storage, [(b"b", b"3")]) == ""
    await storage.aclose()
    again = world.open()
    assert await read(again) == [(b"a", b"1"), (b"b", b"3")]
    await again.aclose()


CHECKS: list[Check] = [
    check_new_storage_is_empty,
    check_commits_survive_reopening_in_key_order,
    check_a_large_value_comes_back_whole,
    check_large_data_is_loaded_in_chunks,
    check_commits_are_done_in_order,
    check_confirmed_commits_survive_a_crash,
    check_full_disk_rejects_the_whole_batch,
]
