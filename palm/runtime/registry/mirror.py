"""Keeps all keys with one prefix in memory, up to date by list and watch."""

from __future__ import annotations

from typing import Callable

from palm.errors import Compacted, RegistryError
from palm.ports.host import Host, Task
from palm.ports.registry import ChangeKind, Listing, Revision, Watch

RETRY_DELAY_NS = 300_000_000
RESYNC_INTERVAL_NS = 30_000_000_000
"""How often the mirror is compared with a new list (ns), as some releases of etcd forget events."""


class Mirror:
    """`changed` gets each key with its new value, or with None if it was deleted. While the registry is away, the
    mirror stays as it was."""

    def __init__(
        self,
        host: Host,
        prefix: str,
        changed: Callable[[str, bytes | None], None],
        log: Callable[[str], None] = lambda text: None,
    ) -> None:
        self._records: dict[str, bytes] = {}
        self._host = host
        self._prefix = prefix
        self._changed = changed
        self._log = log
        self._revision = Revision(0)
        """All changes up to this revision are in the mirror."""
        self._tasks: list[Task] = []
        self._watch: Watch | None = None

    async def start(self) -> None:
        """Read all keys, and follow their changes from now on. Raises a RegistryError if the first list fails."""
        self._take(await self._host.registry.get(self._prefix))
        self._tasks = [
            self._host.spawn(self._follow(), f"mirror {self._prefix}"),
            self._host.spawn(self._compare(), f"compare {self._prefix}"),
        ]

    def look_again(self) -> None:
        """List all keys again, and watch from there."""
        if self._watch is not None:
            self._host.spawn(self._watch.aclose(), f"list {self._prefix} again")

    async def aclose(self) -> None:
        for task in self._tasks:
            task.cancel()
        if self._watch is not None:
            await self._watch.aclose()

    async def _follow(self) -> None:
        is_listed = True
        while True:
            try:
                if not is_listed:
                    self._take(await self._host.registry.get(self._prefix))
                is_listed = False
                self._watch = self._host.registry.watch(self._prefix, self._revision)
                async for changes in self._watch:
                    for change in changes:
                        record = change.record
                        self._revision = record.mod_revision
                        self._set(record.key, record.value if change.kind is ChangeKind.PUT else None)
            except Compacted:
                pass
            except RegistryError as error:
                self._log(f"registry: {error}")
                await self._host.sleep(RETRY_DELAY_NS)

    async def _compare(self) -> None:
        while True:
            await self._host.sleep(RESYNC_INTERVAL_NS)
            try:
                listing = await self._host.registry.get(self._prefix)
            except RegistryError:
                continue
            if listing.revision >= self._revision:  # else the watch has brought something newer meanwhile
                self._take(listing)

    def _take(self, listing: Listing) -> None:
        records = {record.key: record.value for record in listing.records}
        self._revision = listing.revision
        for key in self._records.keys() - records.keys():
            self._set(key, None)
        for key, value in records.items():
            self._set(key, value)

    def _set(self, key: str, value: bytes | None) -> None:
        before = self._records.pop(key, None)
        if value is not None:
            self._records[key] = value
        if before != value:
            self._changed(key, value)
