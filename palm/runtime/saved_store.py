"""Saves an in-memory store when its last instance exits, and offers the saved copy to the next primary.

A copy has the name of the replica that saved it, and is valid for as long as the registry's record of the store names
that replica. A primary changes the record before it serves, so a copy is either used up or outdated by then. See
docs/internals/store.md.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Callable

from palm.core.store.key_value import StoreContent
from palm.core.store.node import StoreNode
from palm.core.store.replica import SavedCopy
from palm.core.store.snapshot import SnapshotDifference
from palm.core.store_data.rows import StoreRecord
from palm.errors import StorageError
from palm.ports.host import Host
from palm.ports.saved_copies import CopyFile, SavedCopies
from palm.runtime.registry.mirror import Mirror
from palm.runtime.store_loading import load_replica
from palm.wire.store import decode_store, disk_changes, store_key

SLOW_SAVE_NS = 300_000_000
"""How long saving may take before the instance says why it has not exited yet."""


class SavedStore:
    """The saved copies of one instance's store. If `copies` is None, the store is in memory only."""

    def __init__(
        self,
        host: Host,
        cluster: str,
        server: str,
        node: StoreNode,
        copies: SavedCopies | None,
        *,
        is_registry_local: bool,
        announce: Callable[[str], None],
        warn: Callable[[str], None],
    ) -> None:
        self._host = host
        self._key = store_key(cluster, server)
        self._subject = f"the store of {server!r}"
        self._node = node
        self._copies = copies
        self._is_registry_local = is_registry_local
        self._announce = announce
        self._warn = warn
        self._mirror: Mirror | None = None
        self._rejected: set[str] = set()
        """The paths of the copies that this instance has reported as not loaded."""
        self._written: CopyFile | None = None

    async def start(self) -> None:
        """Load the saved copy, if there is one, because the primary may run in another directory.

        Of the instances that share a directory, only one holds it for that. Raises RegistryError.
        """
        if self._copies is None:
            return
        if self._copies.discard_unfinished():
            self._warn(
                f"{self._subject} was still being saved when its instance was killed, so that copy is lost "
                "(give it more time to stop, or use --db to persist it)"
            )
        if not self._copies.find():
            return
        stored = (await self._host.registry.get(self._key)).find(self._key)
        record = None if stored is None else decode_store(stored.value)
        valid = self.review(record)
        if valid and not self._node.replica.store.epoch and self._copies.claim(valid[0]):
            await self.load(record)
            if self._node.replica.saved is None:
                self._copies.release()
                return
            self._mirror = Mirror(self._host, self._key, self._on_record_change, exact=True)
            await self._mirror.start()

    def _on_record_change(self, key: str, value: bytes | None) -> None:
        # Later copies are those of exiting replicas, which remove their own if another one has closed the store.
        if self._node.replica.saved is not None:
            self.review(None if value is None else decode_store(value))

    async def load(self, record: StoreRecord | None) -> None:
        """Load the copy that has the store's last state according to `record`, unless there is none or it is loaded."""
        replica = self._node.replica
        for copy in self.review(record):
            if replica.saved is None and self._copies is not None:
                try:
                    replica.saved = SavedCopy(copy.name, (await load_replica(self._copies.read(copy)))[1])
                except StorageError as error:
                    if copy in self._copies.find():  # otherwise another instance has just used it
                        self._reject(copy, str(error))

    def review(self, record: StoreRecord | None) -> list[CopyFile]:
        """Remove a copy that the store has used, mark those that it has moved past, and return the valid ones."""
        if self._copies is None:
            return []
        replica, loaded = self._node.replica, self._node.replica.saved
        used = record.saved if record is not None and not record.closed else ""
        valid = []
        for copy in self._copies.find():
            # Replicas that exited without a leader may each have saved the same state.
            if loaded is not None and loaded.name == used and copy.fingerprint == _fingerprint(loaded.store):
                if (copy.name == used or not copy.is_outdated) and self._copies.remove(copy):
                    self._announce(f"{self._subject} is restored from {copy.path}")
            elif copy.name == used:
                self._copies.mark_outdated(copy)  # the instance that has loaded it may crash before it removes it
            elif self._written is not None and copy.name == self._written.name:
                continue  # `conclude` decides
            elif reason := self._objection(copy, record):
                if record is not None and not copy.is_outdated and not self._is_foreign(copy):
                    self._copies.mark_outdated(copy)  # the registry may be empty again at the next start
                self._reject(copy, reason)
            elif copy.path not in self._rejected:
                valid.append(copy)
        if loaded is not None and all(copy.name != loaded.name for copy in valid):
            replica.saved = None
            self._copies.release()
        return valid

    def _objection(self, copy: CopyFile, record: StoreRecord | None) -> str:
        """Return the reason why the copy must not be loaded, or "" if it may."""
        if copy.is_outdated:
            return "it is outdated, because the store has continued without it"
        if record is not None and record.names_as_last_state(copy.name):
            return ""
        if self._is_foreign(copy):
            return "it belongs to a cluster whose registry is not on loopback, which needs --etcd"
        if record is None:
            return "" if self._is_registry_local else "the registry has no record of the store, so it may be outdated"
        return "the registry does not name it as the store's last state, so it is outdated"

    def _is_foreign(self, copy: CopyFile) -> bool:
        """Whether the copy is another cluster's, which a run on a development registry must not use up or outdate."""
        return copy.is_remote and self._is_registry_local

    def _reject(self, copy: CopyFile, reason: str) -> None:
        if copy.path not in self._rejected:
            self._rejected.add(copy.path)
            self._warn(f"{self._subject} is not loaded from {copy.path}: {reason} (the file is kept)")

    async def save(self) -> str:
        """Stop writes to the replica, and save it if it has data. Returns the copy's name, or "" if there is none."""
        self._node.is_frozen = True
        replica = self._node.replica
        if not replica.store.items:
            return ""
        copy = CopyFile(replica.store.version, replica.name, _fingerprint(replica.store), not self._is_registry_local)
        notice = self._host.spawn(self._announce_slow_save(), "announce a slow save")
        try:
            if self._copies is None:
                raise StorageError("it is in memory only")
            records = disk_changes(SnapshotDifference(StoreContent(), replica.store))
            self._written = await self._copies.write(copy, records)
        except StorageError as error:
            self._warn(f"{self._subject} is lost with its last instance: {error} (use --db to persist it)")
            return ""
        finally:
            notice.cancel()
        return replica.name

    async def _announce_slow_save(self) -> None:
        await self._host.sleep(SLOW_SAVE_NS)
        self._announce(f"{self._subject} is being saved (stopping it now would lose its data)")

    def conclude(self, *, is_needed: bool) -> None:
        """Announce the copy that `save` has written, or remove it if another instance has kept the store after all."""
        if self._copies is None or self._written is None:
            return
        if is_needed:
            self._announce(f"{self._subject} is saved in {self._written.path}")
        else:
            self._copies.remove(self._written)

    async def aclose(self) -> None:
        if self._mirror is not None:
            await self._mirror.aclose()


def _fingerprint(store: StoreContent) -> str:
    """Return a short name for the store's content. A position on a branch of the history determines that content."""
    state = f"{store.epoch} {store.position.term} {store.version} {store.branch_at(store.version)}"
    return blake2b(state.encode(), digest_size=6).hexdigest()
