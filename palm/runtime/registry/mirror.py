"""Keeps an in-memory copy of all registry keys under a prefix, by reading them once and then watching for changes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from palm.errors import Compacted, RegistryError
from palm.ports.host import Host, Task
from palm.ports.registry import ChangeKind, Listing, Record, Revision, Watch, WatchEvent

RETRY_DELAY_NS = 300_000_000
RESYNC_INTERVAL_NS = 30_000_000_000
"""How often the in-memory copy of the keys is compared with a fresh read from etcd. The comparison is needed because
some releases of etcd drop watch events.
"""
MISSED_AFTER_NS = 2_000_000_000
"""How long the in-memory copy may differ from a fresh read of the keys. If a difference disappears within this time, an
etcd watch event was merely delayed. If the difference lasts longer, the event is assumed to be lost.
"""


class Mirror:
    """An in-memory copy of the registry keys that start with `prefix`, or of only the key `prefix` if `exact` is true.

    The `on_change` callback receives each changed key and its new value, or None if the key was deleted. If the etcd
    watch cannot be resumed, all keys are read again and the differences are reported to `on_change`. While the registry
    is unavailable, the copy keeps its last known contents.
    """

    def __init__(
        self,
        host: Host,
        prefix: str,
        on_change: Callable[[str, bytes | None], None],
        log: Callable[[str], None] = lambda text: None,
        *,
        exact: bool = False,
        resync_ns: int = RESYNC_INTERVAL_NS,
        known: Iterable[Record] = (),
    ) -> None:
        self.records = {record.key: record for record in known}
        self._host = host
        self._prefix = prefix
        self._on_change = on_change
        self._log = log
        self._exact = exact
        self._resync_ns = resync_ns
        self._task: Task | None = None
        self._watch: Watch | None = None

    async def start(self) -> None:
        """Read the keys from the registry, then watch them for changes in the background. Raises `RegistryError` if the
        initial read fails.
        """
        self._task = self._host.spawn(self._follow(await self._list()), f"mirror {self._prefix}")

    def start_soon(self, on_listed: Callable[[], None]) -> None:
        """Read and watch the keys in the background, retrying until the registry answers.

        All keys are read before each new etcd watch is started. The `on_listed` callback is called after each of those
        reads.
        """
        self._task = self._host.spawn(self._follow(None, on_listed), f"mirror {self._prefix}")

    async def watch(self, after: Revision) -> None:
        """Watch the registry and apply every change after the revision `after`, until `reload` is called. Raises
        `RegistryError` if the watch fails.
        """
        watch = self._watch = self._host.registry.watch(self._prefix, after)
        resync = self._host.spawn(self._resync_periodically(), f"resync {self._prefix}")
        try:
            async for events in watch:
                for event in events:
                    self._apply_event(event)
        finally:
            self._watch = None
            resync.cancel()
            await watch.aclose()

    def reload(self) -> None:
        """Stop the current etcd watch. If the mirror is running in the background, it then reads all its keys again and
        starts a new watch.
        """
        if self._watch is not None:
            self._host.spawn(self._watch.aclose(), f"reload {self._prefix}")

    async def aclose(self) -> None:
        if self._task is not None:
            self._task.cancel()
        if self._watch is not None:
            await self._watch.aclose()

    async def _follow(self, revision: Revision | None, on_listed: Callable[[], None] = lambda: None) -> None:
        while True:
            after, revision = revision, None
            try:
                if after is None:
                    after = await self._list()
                    on_listed()
                await self.watch(after)
            except Compacted:
                continue
            except RegistryError as error:
                self._log(f"registry: {error}")
                await self._host.sleep(RETRY_DELAY_NS)

    async def _list(self) -> Revision:
        before = dict(self.records)
        listing = await self._host.registry.get(self._prefix)
        self._apply_listing(listing, before)
        return listing.revision

    async def _resync_periodically(self) -> None:
        while True:
            await self._host.sleep(self._resync_ns)
            try:
                before = dict(self.records)
                suspects = self._differences(await self._host.registry.get(self._prefix), before)
                if not suspects:
                    continue
                await self._host.sleep(MISSED_AFTER_NS)
                before = dict(self.records)
                listing = await self._host.registry.get(self._prefix)
            except RegistryError:
                continue
            if missed := len(suspects & self._differences(listing, before)):
                self._log(f"the watch of {self._prefix} missed {missed} changes; they were read from a listing")
                self._apply_listing(listing, before)

    def _differences(self, listing: Listing, before: Mapping[str, Record]) -> set[tuple[str, int]]:
        """Return the keys whose revision in `listing` differs from their revision in the snapshot `before`.

        Each key is paired with its revision in `before`, or with 0 if `before` does not contain the key.
        """
        listed = {record.key: record.mod_revision for record in listing.records if self._covers(record.key)}
        cached = {key: record.mod_revision for key, record in before.items()}
        return {
            (key, cached.get(key, 0)) for key in listed.keys() | cached.keys() if listed.get(key) != cached.get(key)
        }

    def _apply_listing(self, listing: Listing, before: Mapping[str, Record]) -> None:
        """Replace the in-memory copy of the keys with `listing`, which is a fresh read from etcd.

        `before` is an earlier snapshot of the in-memory copy. Newer changes that the etcd watch has delivered since
        that snapshot are kept. A key that has not changed since the snapshot is always taken from `listing`, even if
        `listing` has a lower revision for the key. A lower revision is possible because etcd restarts its revision
        numbers after losing its data.
        """
        listed = {record.key: record for record in listing.records if self._covers(record.key)}
        for key, record in listed.items():
            known = self.records.get(key)
            if known is before.get(key) or (known is not None and known.mod_revision < record.mod_revision):
                self._store(record)
        for key, known in list(self.records.items()):
            if key not in listed and known is before.get(key):
                self._remove(key)

    def _apply_event(self, event: WatchEvent) -> None:
        record = event.record
        known = self.records.get(record.key)
        if not self._covers(record.key) or (known is not None and known.mod_revision >= record.mod_revision):
            return
        if event.kind is ChangeKind.PUT:
            self._store(record)
        elif known is not None:
            self._remove(record.key)

    def _covers(self, key: str) -> bool:
        return not self._exact or key == self._prefix

    def _store(self, record: Record) -> None:
        known, self.records[record.key] = self.records.get(record.key), record
        if known is None or known.value != record.value:
            self._on_change(record.key, record.value)

    def _remove(self, key: str) -> None:
        del self.records[key]
        self._on_change(key, None)
