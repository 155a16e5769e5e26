"""Finds the store's data for a newly elected primary, either in the primary's own replica or by copying another
replica.

Every replica that the registry lists as in sync has all acknowledged writes. If the registry has lost its list of
in-sync replicas, the primary uses the replica with the most recent log position. If every up-to-date replica is gone,
the store continues from the copy that the last one saved, or else starts again empty.
"""

from __future__ import annotations

from functools import partial
from typing import AbstractSet, Callable, Mapping

from palm.core.effect import Effect, LogWarning
from palm.core.message import Instance, Peer
from palm.core.store.backups import RESEND_AFTER_NS, Backups
from palm.core.store.key_value import StoreContent
from palm.core.store.replica import Replica, SnapshotChunk
from palm.core.store_data.rows import Position, StoreRecord

RESET_GRACE_NS = 10_000_000_000
"""How long all replicas of an in-memory store must be absent from the registry before the store restarts with no
data.
"""

REPLICA_WAIT_NS = 1_500_000_000
"""How long a newly elected primary waits for existing replicas to appear, if the registry has just started and has no
record of the store.

The wait is needed because, after the registry loses its data, an instance that has no replica may reconnect first and
be elected primary. The instances that do have replicas reconnect to the registry soon afterwards, because they try to
reconnect twice a second.
"""


class Recovery:
    """Recovers the store's data for a newly elected primary.

    `own_instance` is the primary's instance, and `term` is the election term in which it was elected.
    """

    def __init__(self, replica: Replica, backups: Backups, *, own_instance: Instance, cluster: str, term: int) -> None:
        self.has_data = False
        """Whether the local replica has all acknowledged writes."""
        self.target = Position()
        """The log position of the local replica when recovery finished. All in-sync replicas must reach this position
        before the store serves requests.
        """
        self.reason = "its primary has only just been elected"
        """The reason why the store is unavailable, for error and log messages."""
        self.is_waiting = False
        """Whether recovery is waiting for particular replicas that are not running, which `reason` names."""
        self.restored_from = ""
        """The name of the saved copy from which the data was restored, if any."""
        self._replica = replica
        self._backups = backups
        self._instance = own_instance
        self._server = own_instance.server
        namespace = "" if cluster == "palm" else f" --namespace {cluster}"
        self._give_up_command = f"palm store {self._server} give-up{namespace}"
        self._term = term
        self._branch = f"{own_instance.peer}-{term}"
        """The name for a branch of the store's history that begins in this term."""
        self._on_fetched: Callable[[], None] = self._finish
        """The step that follows the download of a snapshot."""
        self._source: Peer | None = None
        """The instance from which the store's data is being copied, or None if no copy is in progress."""
        self._chunk_count = 0
        """The number of snapshot chunks received so far from the instance that is being copied."""
        self._paused_until = 0
        """The time until which recovery is paused, because a copied replica could not be written to the local disk."""
        self._warned_of_lost_writes = False
        """Whether the warning about lost writes has been logged."""
        self._replicas_gone_since: int | None = None
        """The time at which all in-sync replicas were first found to be gone, or None while an in-sync replica may
        still exist.
        """

    @property
    def download(self) -> tuple[Peer | None, int]:
        """The instance from which a snapshot is being downloaded (or None), and the index of the next chunk to
        request.
        """
        return self._source, self._chunk_count

    @property
    def has_begun_branch(self) -> bool:
        """Whether the latest branch of the local replica's history began in this term."""
        store = self._replica.store
        return store.branch_at(store.version) == self._branch

    def is_paused(self, now: int) -> bool:
        return now < self._paused_until

    def on_chunk(self, peer: Peer, chunk: SnapshotChunk) -> None:
        """Handle one chunk of the snapshot that the primary is downloading from another replica."""
        if peer != self._source or chunk.number != self._chunk_count:
            return
        self._chunk_count += 1
        if self._replica.add_chunk(chunk):
            self._on_fetched()

    def on_write_failed(self, error: str, now: int) -> None:
        """Restart recovery after the recovered data could not be written to the local disk.

        The failed write was rolled back, so the local replica may be out of date again.
        """
        self.has_data, self._source, self.restored_from = False, None, ""
        self.reason, self._paused_until = f"its primary cannot write it to disk: {error}", now + RESEND_AFTER_NS

    def find_replica(
        self, record: StoreRecord | None, siblings: Mapping[Peer, Instance], listed: bool, now: int, *, is_used: bool
    ) -> list[Effect]:
        """Take the next step of recovery, in the normal case that the registry's list of in-sync replicas can be
        trusted. `is_used` is true once a client has sent a request.
        """
        self.is_waiting = False
        members = () if record is None else record.members
        if any(member.copy == self._replica.name for member in members):
            self._finish()
            return []
        if self._is_fetching():
            return []
        for member in members:
            backup = self._backups.by_name.get(member.copy)
            if backup is not None and not backup.link.suspected:
                self._fetch_from(backup.link.instance.peer, self._finish)
                self.reason = f"its primary is copying it from {member.peer} on {member.host}"
                return []
        if self._restore_saved_copy(record):
            return []
        if record is None:
            self._start_empty()
            return []
        if not record.closed:
            return self._handle_no_replica(record, siblings, listed, now)
        cause = "it was in memory, and its last instance exited"
        if record.saved:
            # Until the store is needed, the instance with the saved copy may still start. No request waits for that.
            if not (is_used and listed and all(self._backups.has_reported(peer, now) for peer in siblings)):
                self.reason = "its primary is asking every instance for the saved copy"
                return []
            cause = "no running instance has the copy that the last one saved in .palm/ in its working directory"
        self._start_empty()
        return [LogWarning(f"the store of {self._server!r} starts empty: {cause}")]

    def _restore_saved_copy(self, record: StoreRecord | None) -> bool:
        """Restore a saved copy of the store's last state, or begin to download one. Returns False if there is none.

        If the registry has no record, instances offer a copy only if the registry is on their own machine.
        """
        epoch = self._term if record is None else record.epoch
        own = self._replica.saved
        if own is not None and (record is None or record.names_as_last_state(own.name)):
            self._restore(own.name, epoch, own.store)
            return True
        for peer, backup in self._backups.by_peer.items():
            if backup.state is None or backup.link.suspected:
                continue
            name = backup.state.saved or backup.state.replica_name  # the replica that saved it may not have exited yet
            if backup.state.saved if record is None else record.names_as_last_state(name):
                self._fetch_from(peer, partial(self._restore, name, epoch))
                self.reason = f"its primary is fetching the saved copy from {peer} on {backup.link.instance.host}"
                return True
        return False

    def _restore(self, name: str, epoch: int, store: StoreContent | None = None) -> None:
        """Continue from the saved copy `store`, or from the one that has just been downloaded."""
        store = self._replica.store if store is None else store
        self._replica.replace(store.continued(epoch, self._term, self._branch))
        self.restored_from = name
        self._finish()

    def find_newest_replica(
        self, record: StoreRecord | None, siblings: AbstractSet[Peer], complete: bool, now: int, awaited: str = ""
    ) -> list[Effect] | None:
        """Take the next step in the search for the most up-to-date replica. Recovery uses this search when the registry
        may have lost its list of in-sync replicas.

        `complete` is true if `siblings` is known to include every instance that could have a replica. The search also
        waits for the replica named `awaited`. Returns None if every replica found is older than the registry's
        `record`, in which case the caller should trust that record after all.
        """
        self.is_waiting = False
        if self._is_fetching():
            return []
        self.reason = "the registry has no record of its replicas, so its primary is asking every instance"
        backups, replica = self._backups, self._replica
        if not complete or not all(backups.has_reported(peer, now) for peer in siblings):
            return []
        if awaited and awaited not in backups.by_name:
            self.is_waiting = True
            self.reason = (
                f"it is waiting for the process on {self._instance.host} that has opened the newest replica in the "
                "same --db directory (it is still starting, or cannot be reached)"
            )
            return []
        neighbour, replica.neighbour = replica.neighbour, None
        if neighbour is not None and neighbour.position > replica.store.position:
            replica.replace(neighbour)
        store = replica.store
        # The replica must be from the record's epoch or later, or strictly later if the record closed that epoch.
        min_epoch = 1 if record is None else record.epoch + record.closed
        # Compare by term, not by epoch. After the data loss, a new instance may have been elected first and started an
        # empty store, in a term that is above the old store's epoch but below the term of its last write.
        positions = {self._instance.peer: (store.position, store.epoch)}
        positions |= {
            peer: (backup.state.position, backup.state.epoch)
            for peer, backup in backups.by_peer.items()
            if backup.state
        }
        best = max(positions, key=lambda peer: positions[peer][0])
        furthest, epoch = positions[best]
        if furthest.term < min_epoch:
            return None
        if best == self._instance.peer:
            self._begin_branch()
        else:
            self._fetch_from(best, self._begin_branch)
        lost = [
            peer for peer, (position, replica_epoch) in positions.items() if replica_epoch != epoch and position.version
        ]
        if not lost or self._warned_of_lost_writes:
            return []
        self._warned_of_lost_writes = True
        return [
            LogWarning(
                f"the store of {self._server!r} was created twice after the registry lost data. It continues from "
                f"the replica on {best}; writes that reached only {', '.join(lost)} are lost"
            )
        ]

    def forget_lost_source(self) -> None:
        """Stop downloading a snapshot if the instance that was sending it has disconnected, because that instance may
        come back with different data.
        """
        if self._source not in self._backups.by_peer:
            self._source = None

    def _fetch_from(self, peer: Peer, on_fetched: Callable[[], None]) -> None:
        self._on_fetched = on_fetched
        if peer != self._source:
            self._source, self._chunk_count = peer, 0

    def _is_fetching(self) -> bool:
        """Whether a snapshot is being downloaded from an instance that is still responding.

        If the instance that is sending the snapshot stops responding, the primary looks for another source. Until a new
        source is found, the primary keeps accepting chunks from the unresponsive instance. On a slow network, every
        chunk may take longer than the failure detection timeout, so abandoning the download at once would make it
        restart forever.
        """
        return self._source is not None and not self._backups.by_peer[self._source].link.suspected

    def _handle_no_replica(
        self, record: StoreRecord, siblings: Mapping[Peer, Instance], listed: bool, now: int
    ) -> list[Effect]:
        """When no in-sync replica is reachable, wait for one to return. If all in-sync replicas are gone, start with an
        empty store instead.
        """
        may_return = any(member.durable or member.peer in siblings for member in record.members)
        if may_return or not listed:
            self._replicas_gone_since, self.is_waiting = None, True
            names = ", ".join(
                f"the {'on-disk' if member.durable else 'in-memory'} replica of {member.peer} on {member.host}"
                for member in record.members
            )
            self.reason = (
                f"it is waiting for an up-to-date replica: {names} (restart one with its own --db, or "
                f"reconnect it, and nothing is lost; only if all of them are destroyed, run `{self._give_up_command}`: "
                "the store then continues from the most recent remaining replica, or starts empty)"
            )
            return []
        if self._replicas_gone_since is None:
            self._replicas_gone_since = now
            self.reason = "all of its in-memory replicas are gone; it will start empty unless one returns soon"
        if now - self._replicas_gone_since < RESET_GRACE_NS:
            return []
        self._start_empty()
        gone = ", ".join(f"{member.peer} on {member.host}" for member in record.members)
        return [LogWarning(f"the store of {self._server!r} starts empty: all of its replicas are gone ({gone})")]

    def _start_empty(self) -> None:
        self._replica.replace(StoreContent().continued(self._term, self._term, self._branch))
        self._finish()

    def _begin_branch(self) -> None:
        """Continue from data that may be outdated, so that a newer replica is recognized if it returns."""
        self._finish()  # first, so that the replicas that are up to date until here are listed at once
        self._replica.apply(self._replica.store.branch_entry(self._term, self._branch))

    def _finish(self) -> None:
        self.has_data, self.target, self._source = True, self._replica.store.position, None
        self.is_waiting = False
