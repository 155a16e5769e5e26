"""Finds the data for a new primary, either in its own replica or by fetching another one.

Every replica in the registry's in-sync set has all acknowledged writes. If the registry has lost that record, the most
advanced replica has them. If all such replicas are gone, the store restarts empty.
"""

from __future__ import annotations

from typing import AbstractSet, Mapping

from palm.core.effect import Effect, LogWarning
from palm.core.message import Instance, Peer
from palm.core.store.backups import RESEND_AFTER_NS, Backups
from palm.core.store.key_value import StoreCopy
from palm.core.store.replica import Replica, SnapshotChunk
from palm.core.store_data.rows import Position, StoreMember, StoreRecord

RESET_GRACE_NS = 10_000_000_000
"""How long all replicas of an in-memory store must be absent from the registry before it restarts empty."""

REPLICA_WAIT_NS = 1_500_000_000
"""How long after its election a primary waits for replicas if a freshly started registry has no record of the store.

If the registry lost its data, an instance without a replica may reconnect first. The others retry twice a second.
"""


class Recovery:
    """Recovers the store's data for the `term` in which `me` is the primary. `key` is the store's key in the
    registry.
    """

    def __init__(self, copy: Replica, others: Backups, *, me: Instance, key: str, term: int) -> None:
        self.has_data = False
        """Whether the local replica has all acknowledged writes."""
        self.target = Position()
        """The local position when recovery finished. All in-sync replicas must reach it before the store serves."""
        self.why = "its primary has only just been elected"
        """The reason why the store is unavailable, for error and log messages."""
        self._copy = copy
        self._others = others
        self._me = me
        self._server = me.server
        self._key = key
        self._term = term
        self._source: Peer | None = None
        """The instance whose replica is being fetched, or None once `has_data` is set."""
        self._pieces = 0
        """The number of chunks received from that replica."""
        self._paused_until = 0
        """The time before which nothing is fetched, because the local disk rejected a fetched replica."""
        self._warned_of_lost_writes = False
        """Whether the warning about lost writes has been logged."""
        self._alone_since: int | None = None
        """The time since which all in-sync replicas have been gone, or None while one may still exist."""

    @property
    def fetched(self) -> tuple[Peer | None, int]:
        """The instance whose replica is being fetched, if any, and the index of the next chunk."""
        return self._source, self._pieces

    def is_paused(self, now: int) -> bool:
        return now < self._paused_until

    def on_chunk(self, peer: Peer, piece: SnapshotChunk) -> None:
        """Handle a chunk of the replica that is being fetched."""
        if peer != self._source or piece.number != self._pieces:
            return
        self._pieces += 1
        whole = self._copy.assemble(piece)
        if whole is not None:
            self._copy.replace(whole)
            self._found()

    def on_write_failed(self, error: str, now: int) -> None:
        """Start over after the local disk rejected the data. The fetch was rolled back, so the local replica may be
        stale.
        """
        self.has_data, self._source = False, None
        self.why, self._paused_until = f"its primary cannot write it to disk: {error}", now + RESEND_AFTER_NS

    def find(
        self, record: StoreRecord | None, siblings: Mapping[Peer, Instance], listed: bool, now: int
    ) -> list[Effect]:
        """Advance recovery when the registry's record can be trusted."""
        if record is None:
            self._begin()
            return []
        if record.closed:
            self._begin()
            return [
                LogWarning(
                    f"the store of {self._server!r} starts empty: it was in memory, and its last instance exited"
                )
            ]
        if any(member.copy == self._copy.name for member in record.members):
            self._found()
            return []
        if self._is_fetching():
            return []
        for member in record.members:
            other = self._others.by_name.get(member.copy)
            if other is not None and not other.link.suspected:
                self._fetch_from(other.link.instance.peer)
                self.why = f"its primary is copying it from {member.peer} on {member.host}"
                return []
        return self._handle_no_replica(record, siblings, listed, now)

    def find_newest(
        self, record: StoreRecord | None, siblings: AbstractSet[Peer], complete: bool, now: int
    ) -> list[Effect] | None:
        """Advance recovery when the registry may have lost the record, by finding the most advanced replica.

        `complete` is true if no instance outside `siblings` can have a replica. Returns None if no replica is as recent
        as the old record, which means that the record is valid after all.
        """
        if self._is_fetching():
            return []
        self.why = "the registry has no record of its replicas, so its primary is asking every instance"
        others, store = self._others, self._copy.store
        if not complete or not all(others.has_reported(peer, now) for peer in siblings):
            return []
        # The replica must be from the record's epoch or later, or strictly later if the record closed that epoch.
        least = 1 if record is None else record.epoch + record.closed
        # Compare by term, not by epoch. After the data loss, a new instance may have been elected first and started an
        # empty store, in a term that is above the old store's epoch but below the term of its last write.
        copies = {self._me.peer: (store.position, store.epoch)}
        copies |= {peer: (one.state.position, one.state.epoch) for peer, one in others.by_peer.items() if one.state}
        best = max(copies, key=lambda peer: copies[peer][0])
        furthest, epoch = copies[best]
        if furthest.term < least:
            return None
        if best == self._me.peer:
            self._found()
        else:
            self._fetch_from(best)
        lost = [peer for peer, (position, begun) in copies.items() if begun != epoch and position.version]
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
        """Abandon the fetch if the source instance has disconnected, because it may return with a different replica."""
        if self._source not in self._others.by_peer:
            self._source = None

    def _fetch_from(self, peer: Peer) -> None:
        if peer != self._source:
            self._source, self._pieces = peer, 0

    def _is_fetching(self) -> bool:
        """Whether a replica is being fetched from an instance that is still responding.

        If that instance stops responding, another source is sought, but its chunks are accepted until one is found. On
        a slow link, every chunk may take longer than the failure detection timeout, and the fetch would otherwise
        restart forever.
        """
        return self._source is not None and not self._others.by_peer[self._source].link.suspected

    def _handle_no_replica(
        self, record: StoreRecord, siblings: Mapping[Peer, Instance], listed: bool, now: int
    ) -> list[Effect]:
        """Handle the case that no in-sync replica is reachable: wait for one, or restart empty if all are gone."""
        there = any(member.durable or member.peer in siblings for member in record.members)
        if there or not listed:
            self._alone_since = None
            names = ", ".join(f"{_form_of(member)} of {member.peer} on {member.host}" for member in record.members)
            self.why = (
                f"it is waiting for an up-to-date replica: {names} (restart one with its own --db, or "
                f"reconnect it, and nothing is lost; only if all of them are destroyed, delete {self._key} in the "
                "registry: the store then continues from the most recent remaining replica and deletes the others)"
            )
            return []
        if self._alone_since is None:
            self._alone_since = now
            self.why = "all of its in-memory replicas are gone; it will start empty unless one returns soon"
        if now - self._alone_since < RESET_GRACE_NS:
            return []
        self._begin()
        gone = ", ".join(f"{member.peer} on {member.host}" for member in record.members)
        return [LogWarning(f"the store of {self._server!r} starts empty: all of its replicas are gone ({gone})")]

    def _begin(self) -> None:
        self._copy.replace(StoreCopy.empty(self._term))
        self._found()

    def _found(self) -> None:
        self.has_data, self.target, self._source = True, self._copy.store.position, None


def _form_of(member: StoreMember) -> str:
    return "the on-disk replica" if member.durable else "the in-memory replica"
