"""Performs the I/O of a server's key-value store: it records the up-to-date replicas in the registry, and saves rows to
disk.
"""

from __future__ import annotations

from contextlib import aclosing
from functools import partial
from typing import Callable, Coroutine

from palm.core.effect import Effect, LogWarning, Persist, ReadReplicaSet, WriteReplicaSet
from palm.core.event import Event, Persisted, ReplicaSetRead, ReplicaSetWritten
from palm.core.store.key_value import StoreContent
from palm.core.store.node import StoreNode
from palm.core.store_data.rows import StoreRecord
from palm.errors import RegistryError, StorageError
from palm.ports.host import Host, Task
from palm.ports.registry import Compare, Put, Revision, age_ms
from palm.ports.storage import Storage
from palm.runtime.polling import retry_request
from palm.runtime.registry.election import Election
from palm.runtime.saved_store import SavedStore
from palm.runtime.store_loading import REPLICA_NAME_KEY, load_replica
from palm.wire.store import decode_store, disk_changes, encode_store

RETRY_DELAY_NS = 200_000_000
"""How long to wait before retrying a failed registry request."""

UNREADABLE_RETRY_NS = 10_000_000_000
"""How long to wait before opening a directory again that could not be read. Each attempt logs a warning."""

YOUNG_REGISTRY_MS = 10_000
"""A threshold for the registry's uptime. A registry with a shorter uptime may have just restarted and lost its data."""


class StoreIO:
    """Performs the registry and disk operations that a `StoreNode` requests, and posts the results as events.

    `key` is the registry key that lists the store's replicas. The `post_now` callback passes an event to the state
    machine immediately, and is used to report that a disk write has finished.
    """

    def __init__(
        self,
        host: Host,
        key: str,
        post: Callable[[Event], None],
        *,
        post_now: Callable[[Event], None],
        election: Election,
        node: StoreNode,
        saved: SavedStore,
        storage: Storage | None = None,
        on_replicas_written: Callable[[], None] = lambda: None,
        log: Callable[[str], None] = lambda text: None,
        warn: Callable[[str], None] = lambda text: None,
    ) -> None:
        self.key = key
        self._election = election
        self._host = host
        self._node = node
        self._saved = saved
        self._post = post
        self._post_now = post_now
        self.storage = storage
        self._log = log
        self._warn = warn
        self._revision = 0
        """The etcd revision of the registry record that lists the store's replicas, as of the last read or write, or 0
        if that record does not exist.
        """
        self._tasks: list[Task] = []
        self._on_replicas_written = on_replicas_written
        """Called each time that this instance, as the store's primary, has written the list of replicas to the
        registry. The callback runs only if the list includes this instance's own replica.
        """

    async def load(self) -> tuple[str, StoreContent]:
        """Load the store's replica from disk, and return the replica's name and contents. If the replica is new, a
        random name is generated and saved. Raises StorageError if the data cannot be read.
        """
        assert self.storage is not None, "a store in memory has nothing to load"
        name, store = await load_replica(self.storage.load())
        if not name:
            name = f"disk-{self._host.rng('store').getrandbits(96):024x}"
            self.storage.commit([(REPLICA_NAME_KEY, name.encode())], lambda error: None)
        self.storage.publish_name(name)
        return name, store

    def perform(self, effect: Effect) -> None:
        """Perform an action that the state machine has requested, if it concerns the store."""
        match effect:
            case ReadReplicaSet():
                self._spawn(self._look_up(effect.term), "look up the store")
            case WriteReplicaSet():
                self._spawn(self._write_replica_set(effect), "write the replica set")
            case Persist() if effect.keep_as:
                self._spawn(self._keep_and_commit(effect), "copy the store aside")
            case Persist():
                self._commit(effect)
            case LogWarning():
                self._warn(effect.text)

    def _commit(self, effect: Persist) -> None:
        assert self.storage is not None, "only a durable replica persists rows"
        self.storage.commit(disk_changes(effect.rows), lambda error: self._post_now(Persisted(effect.write_id, error)))

    async def _keep_and_commit(self, effect: Persist) -> None:
        """Copy the replica aside before overwriting it. If that fails, so does the commit."""
        assert self.storage is not None, "only a durable replica persists rows"
        try:
            # Without the name, the registry cannot mistake the copy for the in-sync replica that replaces it.
            path = await self.storage.copy_aside(effect.keep_as, [(REPLICA_NAME_KEY, None)])
        except StorageError as error:
            self._post(Persisted(effect.write_id, str(error)))
            return
        self._warn(
            f"the store of {self.key.rpartition('/')[2]!r} has continued without the newest writes of this instance's "
            f"replica, which is now replaced. Its data is kept in {path} (to read it, start the server with that "
            "directory as --db, in another --namespace)"
        )
        self._commit(effect)

    async def close_record(self, record: StoreRecord, term: int) -> None:
        """Record in the registry that the store's last replica is exiting, so that the next leader does not wait for
        it.
        """
        try:
            await self._write(record, term, self._revision)
        except RegistryError as error:
            self._log(f"{self.key} was not updated: {error}")

    async def aclose(self) -> None:
        for task in self._tasks:
            task.cancel()
        await self._saved.aclose()
        if self.storage is not None:
            await self.storage.aclose()

    def _spawn(self, coroutine: Coroutine[object, object, None], name: str) -> None:
        self._tasks = [task for task in self._tasks if not task.done]
        self._tasks.append(self._host.spawn(coroutine, name))

    async def _look_up(self, term: int) -> None:
        read = partial(self._host.registry.get, self.key)
        listing = await retry_request(self._host, read, RETRY_DELAY_NS, lambda error: self._log(f"store: {error}"))
        stored = listing.find(self.key)
        record, revision = (None, 0) if stored is None else (decode_store(stored.value), stored.mod_revision)
        if stored is not None and record is None:
            self._log(f"{self.key} is not a valid store record; ignoring it")
        self._revision = revision
        election = self._election
        registry_lost_data = revision < election.term_record.loss_revision
        registry_just_started = age_ms(election.leader.lease, self._host.wall() // 1_000_000) < YOUNG_REGISTRY_MS
        await self._saved.load(record)
        # A primary reads the record again after an operator has given up the replicas in it.
        is_searching = (
            record is None or registry_lost_data or (self._node.primary is not None and self._node.primary.has_given_up)
        )
        awaited = await self._look_at_neighbours() if is_searching else ""
        wall_offset_ns = self._host.wall() - self._host.now()
        self._post(
            ReplicaSetRead(term, record, revision, registry_lost_data, registry_just_started, wall_offset_ns, awaited)
        )

    async def _look_at_neighbours(self) -> str:
        """Load the newest replica in a shared `--db` directory, or return its name if another process has it open."""
        while self.storage is not None:
            try:
                neighbour = self.storage.newest_neighbour()
                if isinstance(neighbour, str):
                    return neighbour
                async with aclosing(neighbour):
                    _, self._node.replica.neighbour = await load_replica(neighbour.load())
                break
            except StorageError as error:
                self._warn(f"the store is waiting for the newest replica in its --db directory: {error}")
                await self._host.sleep(UNREADABLE_RETRY_NS)
        return ""

    async def _write_replica_set(self, effect: WriteReplicaSet) -> None:
        try:
            revision = await self._write(effect.record, effect.term, effect.revision)
        except RegistryError as error:
            self._log(f"store: {error}")
            revision = None
        if revision is None:
            await self._host.sleep(RETRY_DELAY_NS)
        else:
            self._revision = revision
            self._on_replicas_written()
            self._saved.review(effect.record)  # before the store serves, and a crash could leave an outdated copy
        self._post(ReplicaSetWritten(effect.term, effect.record, revision))

    async def _write(self, record: StoreRecord, term: int, revision: int) -> Revision | None:
        """Write the store's list of replicas to the registry, and return the new etcd revision. Returns None if this
        instance is no longer the leader in `term`, or if the list has changed since `revision`.
        """
        is_unchanged = Compare(key=self.key, target="mod", value=revision)
        election = self._election
        if election.leader.term != term:
            return None
        is_leader = Compare(key=election.key, target="create", value=election.leader.created)
        answer = await self._host.registry.transact(
            [is_leader, is_unchanged], [Put(key=self.key, value=encode_store(record))]
        )
        return answer.revision if answer.succeeded else None
