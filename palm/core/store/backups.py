"""The primary's view of the backups: the position of each one, and the command to send it next.

A backup that is slightly behind gets the missing log entries. A backup that is further behind, or has diverged, gets a
snapshot, in chunks. `palm.core.store.primary` decides which replicas are in sync.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Mapping, NamedTuple, Sequence

from palm.core.effect import Effect
from palm.core.message import Instance, Peer
from palm.core.peers.links import Link, Links
from palm.core.store.replica import Answer, Append, Command, Fetch, Replica, SnapshotChunk, State, TermRequest, batch_of
from palm.core.store.snapshot import Snapshot

RESEND_AFTER_NS = 1_000_000_000
"""The time within which a replica should answer a command that it has received."""

REPLICA_LOST_AFTER_NS = 3_000_000_000
"""A replica that has not answered for this long is removed from the in-sync set."""


class OutgoingCommand(NamedTuple):
    """A command for a backup. The answer repeats its `number`."""

    peer: Peer
    number: int
    command: Command


@dataclass(slots=True)
class Backup:
    """The primary's state for the replica on one connected instance."""

    link: Link
    state: State | None = None
    """The replica's latest answer, or None before the first."""
    number: int = 0
    command: Command | None = None
    """The unanswered command, if any. `number` is its id."""
    sent_at: int = 0
    answered_at: int = 0
    paused_until: int = 0
    """The time before which nothing is sent to the replica, because its disk rejected a write."""
    image: Snapshot | None = None
    """The snapshot being transferred. `at` is the index of the next chunk, and `is_last` marks the final one."""
    at: int = 0
    is_last: bool = False

    def is_silent(self, now: int) -> bool:
        """Whether writes should stop waiting for this replica: it is unreachable, not answering, or cannot write to
        disk.
        """
        late = self.command is not None and now - self.answered_at >= REPLICA_LOST_AFTER_NS
        return self.link.suspected or late or now < self.paused_until


class Backups:
    """Brings the backup replicas of `server`'s store up to date with the primary's replica, `copy`.

    `term` is the primary's election term. Each backup has at most one outstanding command. The owner must send the
    commands that accumulate in `commands`.
    """

    def __init__(self, copy: Replica, term: int, *, cluster: str, server: str, last_number: int) -> None:
        self.links = Links(cluster=cluster, name=server)
        self.commands: list[OutgoingCommand] = []
        self.number = last_number
        """The number of the last command."""
        self.by_peer: dict[Peer, Backup] = {}
        self.by_name: dict[str, Backup] = {}
        """The entries of `by_peer` that have answered, by replica name."""
        self._copy = copy
        self._term = term
        self._server = server

    def link_to(self, wanted: Sequence[Peer], siblings: Mapping[Peer, Instance], now: int) -> list[Effect]:
        """Connect to the `wanted` instances and disconnect from all others."""
        effects: list[Effect] = []
        for peer in [peer for peer in self.by_peer if peer not in wanted]:
            other = self.by_peer.pop(peer)
            if other.state is not None and self.by_name.get(other.state.copy) is other:
                del self.by_name[other.state.copy]
            effects += self.links.remove(peer, self._server)
        for peer in wanted:
            known = self.by_peer.get(peer)
            if known is None or known.link.instance is not siblings[peer]:
                effects += self.links.add(siblings[peer], now)  # a known peer may have a new address
            if known is None:
                link = self.links.get(peer)
                assert link is not None, "it was dialed just now"
                self.by_peer[peer] = Backup(link, answered_at=now)
        return effects

    def on_answer(self, peer: Peer, number: int, answer: Answer, now: int) -> SnapshotChunk | None:
        """Handle the answer to the outstanding command, ignoring stale answers. Return the chunk if one was fetched."""
        other = self.by_peer.get(peer)
        if other is None or other.number != number or other.command is None:
            return None
        other.command, other.answered_at = None, now
        self.links.on_message(peer, now)
        if isinstance(answer, SnapshotChunk):
            return answer
        other.state = answer
        self.by_name[answer.copy] = other
        if answer.error:
            other.paused_until = now + REPLICA_LOST_AFTER_NS
        if other.is_last:
            other.image, other.at, other.is_last = None, 0, False
        elif other.image is not None:
            other.at += 1
        return None

    def has_reported(self, peer: Peer, now: int) -> bool:
        """Whether this instance's replica has reported its position in this term, or has timed out."""
        other = self.by_peer[peer]
        said = other.state is not None and other.state.term == self._term
        return said or other.link.suspected or now - other.answered_at >= REPLICA_LOST_AFTER_NS

    def old_release(self) -> str:
        """Name an instance whose replica cannot apply requests that use newer features (`Request.is_extended`), or
        return "" if there is none.
        """
        for peer, other in self.by_peer.items():
            if other.state is not None and not other.state.extended:
                return f"instance {peer} on {other.link.instance.host}"
        return ""

    def version_of(self, state: State | None) -> int:
        """Return the replica's version of the store, or -1 if it is unknown or the replica has diverged."""
        if state is None or state.term != self._term or state.epoch != self._copy.store.epoch:
            return -1
        return state.position.version if self._copy.store.holds(state.position) else -1

    def queue_commands(self, now: int, *, fetched: tuple[Peer | None, int], has_data: bool) -> None:
        """Queue the next command for each replica.

        `fetched` is the peer that a snapshot is being fetched from, if any, and the index of the next chunk. `has_data`
        is true once the local replica is complete and may be sent to others.
        """
        for peer, other in self.by_peer.items():
            piece = fetched[1] if fetched[0] == peer else None
            self._queue_command(peer, other, now, piece, has_data)

    def _queue_command(self, peer: Peer, other: Backup, now: int, piece: int | None, has_data: bool) -> None:
        """Queue the next command for this replica, or resend the last one if it or its answer was lost.

        Loss is detected with pings, which adapts to slow links: if a ping sent after the answer was due has come back,
        the answer should have arrived too.
        """
        if other.command is None:
            other.answered_at = now
            other.command = self._next_command(other, now, piece, has_data)
            if other.command is None:
                return
            self.number += 1
            other.number = self.number
        elif other.link.arrived_to < other.sent_at + RESEND_AFTER_NS:
            return
        other.sent_at = now
        self.commands.append(OutgoingCommand(peer, other.number, other.command))

    def _next_command(self, other: Backup, now: int, piece: int | None, has_data: bool) -> Command | None:
        state, store = other.state, self._copy.store
        if state is None or state.term != self._term:
            return TermRequest(self._term)
        if piece is not None:
            return Fetch(self._term, piece)
        if not has_data or now < other.paused_until:
            return None
        persisted = self._copy.persisted
        if state.position == persisted and state.epoch == store.epoch:
            other.image, other.at, other.is_last = None, 0, False
            return None
        entries = store.since(state.position) if state.epoch == store.epoch else None
        if entries is not None and other.image is None:
            # Replicate only entries that are on the local disk; later ones may still be rolled back.
            batch = batch_of(entry for entry in entries if entry.position.version <= persisted.version)
            # An older release cannot apply extended entries, so it gets their result in a snapshot.
            if state.extended or not any(entry.request.is_extended for entry in batch):
                return Append(self._term, state.position, batch) if batch else None
        if other.image is None:
            if not self._copy.is_persisted:
                return None
            other.image, other.at = Snapshot(store), 0
        rows, other.is_last = other.image.piece(other.at)
        return SnapshotChunk(self._term, other.at, other.is_last, rows)
