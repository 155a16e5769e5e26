"""Finds the data for a new primary: in its own copy, or in another one, which it fetches.

Each copy on the registry's record has all answered writes. If the registry has lost that record, the copy that is
furthest has them. If all copies that could have them are gone, the store begins empty.
"""

from __future__ import annotations

from typing import AbstractSet, Mapping

from palm.core.effect import Effect, LogWarning
from palm.core.message import Instance, Peer
from palm.core.store.key_value import StoreCopy
from palm.core.store.other_copies import RESEND_AFTER_NS, OtherCopies
from palm.core.store.replica import Image, Replica
from palm.core.store_data.rows import Position, StoreMember, StoreRecord

RESET_GRACE_NS = 10_000_000_000
"""How long all copies must be gone from the registry before a store in memory begins anew (ns)."""

REPLICA_WAIT_NS = 1_500_000_000
"""How long a store that a young registry does not know waits for copies after the election (ns). If the registry has
lost its data, an instance without a copy may reach it first. The others try to connect twice a second."""


class Recovery:
    """Finds the data of the store for one `term` in which `me` leads. `key` is that of its record in the registry."""

    def __init__(self, copy: Replica, others: OtherCopies, *, me: Instance, key: str, term: int) -> None:
        self.has_data = False
        """This copy has all answered writes."""
        self.target = Position()
        """The position of this copy when that was first so. All copies that count must reach it before the store
        serves."""
        self.why = "its leader was elected just now"
        """Why the store does not serve, for people."""
        self._copy = copy
        self._others = others
        self._me = me
        self._server = me.server
        self._key = key
        self._term = term
        self._source: Peer | None = None
        """The instance whose copy is being fetched; None once `has_data`."""
        self._pieces = 0
        """How many pieces of that copy have come."""
        self._rests_until = 0
        """The own disk refused a fetched copy, so nothing is fetched before this time."""
        self._is_said = False
        """A warning said that writes are lost."""
        self._alone_since: int | None = None
        """Since when all copies that count are gone; None while one may be there."""

    @property
    def fetched(self) -> tuple[Peer | None, int]:
        """The instance whose copy is being fetched, if there is one, and its next piece."""
        return self._source, self._pieces

    def rests(self, now: int) -> bool:
        return now < self._rests_until

    def take(self, peer: Peer, piece: Image) -> None:
        """A piece of another copy has come."""
        if peer != self._source or piece.number != self._pieces:
            return
        self._pieces += 1
        whole = self._copy.assemble(piece)
        if whole is not None:
            self._copy.replace(whole)
            self._found()

    def refused(self, error: str, now: int) -> None:
        """The own disk refused the data. What was fetched is undone, and what was there before may be older than other
        copies."""
        self.has_data, self._source = False, None
        self.why, self._rests_until = f"its leader's disk refuses it: {error}", now + RESEND_AFTER_NS

    def find(
        self, record: StoreRecord | None, siblings: Mapping[Peer, Instance], listed: bool, now: int
    ) -> list[Effect]:
        """One step where the registry's record is valid."""
        if record is None:
            self._begin()
            return []
        if record.closed:
            self._begin()
            return [
                LogWarning(f"the store of {self._server!r} begins empty: it was in memory, and its last server ended")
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
                self.why = f"its leader copies it from {member.peer} on {member.host}"
                return []
        return self._miss_data(record, siblings, listed, now)

    def find_newest(
        self, record: StoreRecord | None, siblings: AbstractSet[Peer], complete: bool, now: int
    ) -> list[Effect] | None:
        """One step where the registry may have lost the record, so that only the furthest copy is sure to have all
        answered writes. `complete`: nobody else has one. Returns None if no copy is as far as the old record says: then
        that record is valid after all."""
        if self._is_fetching():
            return []
        self.why = "the registry does not say who has it, so its leader asks every instance"
        others, store = self._others, self._copy.store
        if not complete or not all(others.has_said(peer, now) for peer in siblings):
            return []
        # Of that epoch or a later one; a record that says that the data have ended means its own epoch by that.
        least = 1 if record is None else record.epoch + record.closed
        # By terms, not epochs: a newcomer may have led first after the loss, and begun an empty store in a term that is
        # above the old store's epoch, but below the last term in which that was written.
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
        if not lost or self._is_said:
            return []
        self._is_said = True
        return [
            LogWarning(
                f"the store of {self._server!r} had begun twice, as the registry had lost its data. It goes on from "
                f"the copy of {best}; what was written only to that of {', '.join(lost)} is lost"
            )
        ]

    def forget_lost_source(self) -> None:
        """If there is no link any more to the instance whose copy is fetched, begin again: after its return it may have
        another copy."""
        if self._source not in self._others.by_peer:
            self._source = None

    def _fetch_from(self, peer: Peer) -> None:
        if peer != self._source:
            self._source, self._pieces = peer, 0

    def _is_fetching(self) -> bool:
        """Where its source is suspected, another one is looked for, and until there is one its pieces still count: on a
        slow link each may take longer than it takes to suspect, and would be fetched again and again."""
        return self._source is not None and not self._others.by_peer[self._source].link.suspected

    def _miss_data(
        self, record: StoreRecord, siblings: Mapping[Peer, Instance], listed: bool, now: int
    ) -> list[Effect]:
        """No copy that counts can be reached."""
        there = any(member.durable or member.peer in siblings for member in record.members)
        if there or not listed:
            self._alone_since = None
            names = ", ".join(f"{_form_of(member)} of {member.peer} on {member.host}" for member in record.members)
            self.why = (
                f"it waits for one of the copies that have all of it: {names} (start one again with its own --db, or "
                f"reconnect it, and nothing is lost; only when all of them are destroyed delete {self._key} in the "
                "registry: the store then goes on from the furthest copy that is left, and all others are deleted)"
            )
            return []
        if self._alone_since is None:
            self._alone_since = now
            self.why = "all copies of it in memory are gone; it begins anew unless one comes back in a moment"
        if now - self._alone_since < RESET_GRACE_NS:
            return []
        self._begin()
        gone = ", ".join(f"{member.peer} on {member.host}" for member in record.members)
        return [LogWarning(f"the store of {self._server!r} begins empty: every copy of it is gone ({gone})")]

    def _begin(self) -> None:
        self._copy.replace(StoreCopy.anew(self._term))
        self._found()

    def _found(self) -> None:
        self.has_data, self.target, self._source = True, self._copy.store.position, None


def _form_of(member: StoreMember) -> str:
    return "the copy on disk" if member.durable else "the copy in memory"
