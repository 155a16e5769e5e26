"""Checks of watches and compaction; part of `tests.conformance.ports.registry`."""

from __future__ import annotations

from palm.errors import Compacted
from palm.ports.registry import ChangeKind, Put, Record, Revision, Watch, WatchEvent
from tests.conformance.ports.registry_world import World, called, put_many, raises


async def check_watch_delivers_puts_and_deletes(world: World) -> None:
    """Each change carries the record as it was at that revision."""
    key = world.prefix + "k"
    after = (await world.registry.get(world.prefix)).revision
    watch = world.registry.watch(world.prefix, after)
    created = await world.registry.put(key, b"1")
    assert await _changes(watch, 1) == [_put(key, b"1", created, created, 1)]
    changed = await world.registry.put(key, b"2")
    assert await _changes(watch, 1) == [_put(key, b"2", created, changed, 2)]
    await world.registry.delete(key)
    (deleted,) = await _changes(watch, 1)
    assert deleted.kind is ChangeKind.DELETE
    assert (deleted.record.key, deleted.record.value, deleted.record.version) == (key, b"", 0)
    assert deleted.record.mod_revision == changed + 1
    await watch.aclose()


async def check_a_watch_begins_in_the_past(world: World) -> None:
    """The watch delivers every change above `after`, including values that have since been overwritten or deleted."""
    key = world.prefix + "k"
    revisions = [await world.registry.put(key, str(number).encode()) for number in range(4)]
    await world.registry.delete(key)
    recreated = await world.registry.put(key, b"new")
    for skipped, after in enumerate(revisions):
        watch = world.registry.watch(world.prefix, after)
        changes = await _changes(watch, 5 - skipped)
        await watch.aclose()
        expected = [*revisions[skipped + 1 :], recreated - 1, recreated]
        assert [change.record.mod_revision for change in changes] == expected
        assert [change.kind for change in changes][-2:] == [ChangeKind.DELETE, ChangeKind.PUT]
        assert changes[-1] == _put(key, b"new", recreated, recreated, 1)


async def check_a_watch_sees_its_prefix_only(world: World) -> None:
    """Keys that sort just before or after the prefix are not delivered."""
    after = (await world.registry.get(world.prefix)).revision
    for name in ("a/1", "a", "ab", "a0", "A/1", "a/2"):
        await world.registry.put(world.prefix + name, b"")
    watch = world.registry.watch(world.prefix + "a/", after)
    changes = await _changes(watch, 2)
    await world.registry.put(world.prefix + "b", b"")
    await world.registry.put(world.prefix + "a/3", b"")
    changes += await _changes(watch, 1)
    await watch.aclose()
    assert [change.record.key for change in changes] == [world.prefix + name for name in ("a/1", "a/2", "a/3")]


async def check_a_watch_gives_whole_revisions(world: World) -> None:
    """The changes of one revision are never split across items."""
    after = (await world.registry.get(world.prefix)).revision
    watch = world.registry.watch(world.prefix, after)
    for turn in range(20):
        puts = [Put(key=f"{world.prefix}{number:03}", value=str(turn).encode()) for number in range(50)]
        await world.registry.transact([], puts)
    items: list[tuple[WatchEvent, ...]] = []
    while sum(map(len, items)) < 20 * 50:
        items.append(await anext(aiter(watch)))
    await watch.aclose()
    assert all(len(item) % 50 == 0 for item in items)
    revisions = [change.record.mod_revision for item in items for change in item]
    assert revisions == [after + 1 + turn for turn in range(20) for _ in range(50)]


async def check_large_revisions_stay_whole(world: World) -> None:
    """Revisions of a megabyte, which etcd fragments while catching up, arrive whole and in order."""
    after = (await world.registry.get(world.prefix)).revision
    for turn in range(6):
        value = bytes([turn]) * 100_000
        await world.registry.transact([], [Put(key=f"{world.prefix}{number}", value=value) for number in range(10)])
    watch = world.registry.watch(world.prefix, after)
    items: list[tuple[WatchEvent, ...]] = []
    while sum(map(len, items)) < 60:
        items.append(await anext(aiter(watch)))
    await watch.aclose()
    assert all(len(item) % 10 == 0 for item in items)
    seen = [(change.record.mod_revision, change.record.value[:1]) for item in items for change in item]
    assert seen == [(after + 1 + turn, bytes([turn])) for turn in range(6) for _ in range(10)]


async def check_a_watch_misses_nothing_of_many(world: World) -> None:
    """3,000 changes arrive once and in order, although the watch is read only occasionally."""
    after = (await world.registry.get(world.prefix)).revision
    watch = world.registry.watch(world.prefix, after)
    await world.registry.put(world.prefix + "begin", b"")
    await _changes(watch, 1)
    written = await put_many(world, [f"{number:05}" for number in range(3_000)])
    changes = await _changes(watch, 3_000)
    await watch.aclose()
    assert [(change.record.key, change.record.mod_revision) for change in changes] == written


async def check_new_watch_resumes_where_another_ended(world: World) -> None:
    """A watch that starts after the last delivered revision repeats and skips nothing."""
    after = (await world.registry.get(world.prefix)).revision
    keys = [f"{world.prefix}{number}" for number in range(10)]
    for key in keys:
        await world.registry.put(key, b"")
    seen: list[str] = []
    while len(seen) < 10:
        watch = world.registry.watch(world.prefix, after)
        item = await anext(aiter(watch))
        await watch.aclose()
        seen += [change.record.key for change in item]
        after = item[-1].record.mod_revision
    assert seen == keys


async def check_watches_do_not_disturb_each_other(world: World) -> None:
    """Two watches on one prefix both see every change, and closing one does not affect the other."""
    after = (await world.registry.get(world.prefix)).revision
    one, two = world.registry.watch(world.prefix, after), world.registry.watch(world.prefix, after)
    await world.registry.put(world.prefix + "k", b"1")
    assert await _changes(one, 1) == await _changes(two, 1)
    await one.aclose()
    await world.registry.put(world.prefix + "k", b"2")
    assert [change.record.value for change in await _changes(two, 1)] == [b"2"]
    await two.aclose()


async def check_a_watch_closes(world: World) -> None:
    """Closing a watch ends its iteration. Closing it twice, or before reading it, is harmless."""
    watch = world.registry.watch(world.prefix, Revision(0))
    await world.registry.put(world.prefix + "k", b"")
    await _changes(watch, 1)
    await watch.aclose()
    await watch.aclose()
    assert [item async for item in watch] == []
    unread = world.registry.watch(world.prefix, Revision(0))
    await unread.aclose()
    assert [item async for item in unread] == []


async def check_idle_watch_stays_open(world: World) -> None:
    after = (await world.registry.get(world.prefix)).revision
    watch = world.registry.watch(world.prefix, after)
    first = await world.registry.put(world.prefix + "k", b"1")
    await _changes(watch, 1)
    await world.sleep(5.0)
    second = await world.registry.put(world.prefix + "k", b"2")
    assert await _changes(watch, 1) == [_put(world.prefix + "k", b"2", first, second, 2)]
    await watch.aclose()


async def check_watch_before_the_compaction_raises_compacted(world: World) -> None:
    """The error carries the compaction revision, and a watch from a new listing works."""
    key = world.prefix + "k"
    first = await world.registry.put(key, b"1")
    for number in range(5):
        last = await world.registry.put(key, str(number).encode())
    await world.compact(last)
    for after in (Revision(0), first):
        watch = world.registry.watch(world.prefix, after)
        error = await raises(Compacted, called(lambda w=watch: anext(aiter(w))))
        assert isinstance(error, Compacted)
        assert error.compact_revision == last
        assert [item async for item in watch] == [], "a watch must end after it has raised"
        await watch.aclose()
    listing = await world.registry.get(world.prefix)
    assert [record.value for record in listing.records] == [b"4"]
    watch = world.registry.watch(world.prefix, listing.revision)
    new = await world.registry.put(key, b"new")
    assert [change.record.mod_revision for change in await _changes(watch, 1)] == [new]
    await watch.aclose()


async def check_a_watch_may_begin_at_the_compaction(world: World) -> None:
    """The compaction revision itself is still available."""
    key = world.prefix + "k"
    before = await world.registry.put(key, b"1")
    at = await world.registry.put(key, b"2")
    later = await world.registry.put(key, b"3")
    await world.compact(at)
    watch = world.registry.watch(world.prefix, before)
    assert [change.record.mod_revision for change in await _changes(watch, 2)] == [at, later]
    await watch.aclose()


async def check_compaction_does_not_affect_a_current_watch(world: World) -> None:
    """Listings and versions are also unchanged."""
    key = world.prefix + "k"
    after = (await world.registry.get(world.prefix)).revision
    watch = world.registry.watch(world.prefix, after)
    await world.registry.put(key, b"1")
    last = await world.registry.put(key, b"2")
    await _changes(watch, 2)
    listed = (await world.registry.get(world.prefix)).records
    await world.compact(last)
    assert (await world.registry.get(world.prefix)).records == listed
    new = await world.registry.put(key, b"3")
    (change,) = await _changes(watch, 1)
    assert (change.record.mod_revision, change.record.version) == (new, 3)
    await watch.aclose()


async def _changes(watch: Watch, count: int) -> list[WatchEvent]:
    """Return the next `count` changes, and fail if the items contain more."""
    changes: list[WatchEvent] = []
    while len(changes) < count:
        changes += await anext(aiter(watch))
    assert len(changes) == count, f"{len(changes)} changes instead of {count}: {changes}"
    return changes


def _put(key: str, value: bytes, created: Revision, changed: Revision, version: int) -> WatchEvent:
    record = Record(key=key, value=value, create_revision=created, mod_revision=changed, version=version)
    return WatchEvent(kind=ChangeKind.PUT, record=record)
