"""The primary replica of a server's store, which maintains the set of in-sync replicas and decides when a write is
committed.

A write is acknowledged once every in-sync replica has it. Before writes can be acknowledged without an unresponsive
replica, the primary must remove that replica from the in-sync set recorded in the registry. Only the leader of the
current election term can commit a change to the in-sync set. The rules for changing the in-sync set give two
guarantees. A new leader can get all acknowledged writes from any one in-sync replica, and a deposed leader cannot
acknowledge any write. The replication protocol follows PacificA (Lin et al., 2008) and resembles Kafka's in-sync
replicas.

The primary serves a read from its local replica, and replies once all earlier writes are committed. The caller is
responsible for checking that the leader's lease is still valid (see `palm.core.peers.terms.Leadership`). The primary
connects to backups only once the store is in use.
"""

from __future__ import annotations

from typing import Mapping, Sequence

from palm.core.effect import Effect, LogWarning, ReadReplicaSet, WriteReplicaSet
from palm.core.message import Control, Instance, Peer
from palm.core.node import NEVER_NS
from palm.core.store.backups import REPLICA_LOST_AFTER_NS, Backups
from palm.core.store.recovery import REPLICA_WAIT_NS, RESET_GRACE_NS, Recovery
from palm.core.store.replica import Answer, Replica
from palm.core.store.requests import HOLD_TIMEOUT_NS, PendingRequest, Requests
from palm.core.store_data.protocol import Reply, Request
from palm.core.store_data.rows import StoreMember, StoreRecord

REPLICA_COUNT = 3
"""The target number of replicas of a store. A server with fewer instances than this has one replica per instance."""

REMOVAL_PAUSE_NS = 1_000_000
"""The pause between deleting two batches of expired keys, which lets the instance handle other events."""


class Primary:
    """Acts as the store's primary for one election term: recovers the data, replicates writes and answers clients.

    This class does no I/O. After every event, the caller must call `advance()` and then send the replies in
    `requests.responses` and the replication commands in `others.commands`.
    """

    def __init__(
        self,
        replica: Replica,
        *,
        own_instance: Instance,
        cluster: str,
        key: str,
        term: int,
        last_number: int = 0,
        undecided: Sequence[StoreRecord] = (),
        now: int,
    ) -> None:
        self.replica = replica
        self.term = term
        self.backups = Backups(replica, term, cluster=cluster, server=own_instance.server, last_number=last_number)
        self.requests = Requests(replica, own_instance.server, term, self.backups.outdated_instance)
        self.is_used = False
        """Whether any client has sent a store request in the current election term."""
        self.is_serving = False
        """Whether the primary can serve requests. Serving starts when every in-sync replica has all the data written by
        earlier primaries. Once the primary is serving, this flag stays True for the rest of its election term.
        """
        self.is_unreachable = False
        """Whether this instance has been reported as unreachable, by other instances of the server or by clients. An
        unreachable primary may have to step down.
        """
        self.unreachable_leader = ""
        """The ID of the previous leader if clients could not reach it, and otherwise "". A new primary does not wait
        for an unreachable previous leader when it recovers the store's data.
        """
        self.highest_client_term = 0
        """The highest election term that any client has reported."""
        self.wall_offset_ns = 0
        """The offset to add to the state machine's monotonic clock to get Unix time. The clock offset is set when the
        store's record is read from the registry, which happens before any request is executed.
        """
        self.record: StoreRecord | None = None
        """The in-sync replica set from the registry, or None if the registry has no record of this store."""
        self._recovery = Recovery(replica, self.backups, own_instance=own_instance, key=key, term=term)
        self._own_member = StoreMember(replica.name, replica.durable, own_instance.peer, own_instance.host)
        self._server = own_instance.server
        self._revision = 0
        """The revision at which the store's record was last read from or written to the registry. An update succeeds
        only if the registry still has this revision.
        """
        self._is_record_current = False
        """Whether the cached `record` is known to match the registry. The flag is true if the record has been read from
        the registry, and this primary has learned the outcome of every update that it has attempted since then.
        """
        self._registry_lost_data = False
        """Whether the cached `record` may be out of date, because the registry lost data after the record was
        written.
        """
        self._had_no_record = False
        """Whether the registry had no record of this store when this primary was elected."""
        self._registry_just_started = False
        """Whether the registry had only just started when this primary read the store's record from it."""
        self._is_reading_record = False
        """Whether the store's record is currently being read from the registry."""
        self._proposal: StoreRecord | None = None
        """The new set of in-sync replicas that is being written to the registry, if any. While a change to the in-sync
        set is pending, a store write is acknowledged only when every replica in the old set and every replica in the
        new set has received the write.
        """
        self._unconfirmed_records = list(undecided)
        """Sets of in-sync replicas that this instance tried to write to the registry, without learning whether it
        succeeded. Until a later registry update succeeds, a store write is acknowledged only when the write has also
        reached every replica in these unconfirmed sets.
        """
        self._elected_at = now
        self._unserved_since: int | None = None
        """The time at which this primary started preparing to serve requests, or None until the registry has
        answered.
        """
        self._warned_unavailable = False
        """Whether a warning has been logged that the store is unavailable."""
        self._committed = 0
        """The highest committed version of the store. A version is committed once all in-sync replicas have it. The
        committed version never decreases.
        """
        self._next_timeout_check = now
        """When to check next for requests that have waited too long."""

    @property
    def is_active(self) -> bool:
        """Whether the primary has any work to do. The primary has work if a client has used the store, or the registry
        may have a record of the store.
        """
        known = self._is_record_current and not self._registry_lost_data
        return not known or self.record is not None or self.is_used

    @property
    def is_dormant(self) -> bool:
        """Whether the store is unused and has no connections. In this dormant state, calling `update_siblings` or
        `advance` has no effect.
        """
        return not (self.is_active or self._recovery.has_data or self.backups.by_peer)

    @property
    def is_being_copied(self) -> bool:
        """Whether this instance must delay its shutdown so that the store can be copied. The delay is needed if this
        instance has the only in-sync replica and another instance is still able to copy that replica.

        An unresponsive instance still counts as able to copy the store, since it may be busy receiving a large value
        over a slow network. An instance that has really died stops counting when it disappears from the registry.
        """
        if self.record is None or any(member.copy != self._own_member.copy for member in self.record.members):
            return False
        return any(
            not (sibling.link.refused or sibling.link.draining or (sibling.state and sibling.state.error))
            for sibling in self.backups.by_peer.values()
        )

    @property
    def undecided(self) -> list[StoreRecord]:
        """The sets of in-sync replicas that were sent to the registry without a confirmed outcome. An unconfirmed
        update may still take effect, until a later update succeeds.
        """
        return self._unconfirmed_records if self._proposal is None else [*self._unconfirmed_records, self._proposal]

    @property
    def deadline(self) -> int | None:
        if not self.is_active:
            return None
        return min(self._next_timeout_check, self.backups.links.deadline or NEVER_NS)

    def on_request(self, pending: PendingRequest) -> None:
        """Handle a client's request. When the reply is ready, it is appended to the list `self.requests.responses`,
        from which the caller must send it.
        """
        self.is_used = True
        self.requests.on_request(
            pending, is_serving=not self.requests.has_queued and self._prepare_to_serve(pending.received_at)
        )

    def read_now(self, request: Request, now: int) -> Reply | None:
        """Return the reply to a read, or None if it must wait for earlier requests, a commit or an expiry."""
        store = self.replica.store
        if (
            not self.is_serving
            or self._is_too_early(now)
            or self.requests.has_queued
            or self._committed < store.version
        ):
            return None
        return store.read(request) if store.next_removal((now + self.wall_offset_ns) // 1_000_000) is None else None

    def _prepare_to_serve(self, now: int) -> bool:
        """Remove expired keys if the store is available, and return whether requests can be executed now."""
        if not self.is_serving or self._is_too_early(now):
            return False
        if self.requests.remove_expired((now + self.wall_offset_ns) // 1_000_000):
            return True
        self._next_timeout_check = min(self._next_timeout_check, now + REMOVAL_PAUSE_NS)
        return False

    def on_record_read(
        self,
        term: int,
        record: StoreRecord | None,
        revision: int,
        *,
        registry_lost_data: bool = False,
        registry_just_started: bool = False,
    ) -> None:
        if term != self.term:
            return  # the record was read in an earlier term, and another leader may have changed it since
        self.record, self._revision = record, revision
        self._is_record_current, self._is_reading_record, self._registry_lost_data = True, False, registry_lost_data
        self._had_no_record |= record is None and not registry_lost_data
        self._registry_just_started = registry_just_started

    def on_replica_set_written(self, term: int, record: StoreRecord, revision: int | None) -> None:
        if term != self.term or record != self._proposal:
            return  # the outcome belongs to an earlier term or proposal
        self._proposal = None
        if revision is None:
            self._unconfirmed_records.append(record)
            self._is_record_current = False
            return
        self._unconfirmed_records.clear()
        self.record, self._revision, self._registry_lost_data = record, revision, False

    def on_control(self, peer: Peer, control: Control, now: int) -> list[Effect]:
        self.backups.links.on_message(peer, now)
        return self.backups.links.on_control(peer, control)

    def on_answer(self, peer: Peer, number: int, answer: Answer, now: int) -> None:
        """Handle a backup's answer to a command."""
        chunk = self.backups.on_answer(peer, number, answer, now)
        if chunk is not None:
            self._recovery.on_chunk(peer, chunk)

    def on_bounced(self, peer: Peer) -> None:
        link = self.backups.links.get(peer)
        if link is not None:
            link.suspected = True

    def on_write_failed(self, error: str, now: int) -> None:
        """Answer the pending client writes with an error. Those writes have been rolled back because they could not be
        saved to the local disk.
        """
        text = f"the store of {self._server!r} cannot be written to disk: {error}"
        if not self.is_serving:
            self._recovery.on_write_failed(error, now)
        self.requests.on_rollback(text)

    def update_siblings(self, siblings: Mapping[Peer, Instance], now: int) -> list[Effect]:
        """Connect to the other instances of this server that hold a replica of the store or should receive one."""
        effects = self.backups.connect_to(self._peers_to_connect(siblings), siblings, now)
        self._recovery.forget_lost_source()
        return effects

    def _peers_to_connect(self, siblings: Mapping[Peer, Instance]) -> list[Peer]:
        """Choose the instances that the primary should connect to.

        The primary connects to the in-sync replicas, and to enough other instances to reach `REPLICA_COUNT` replicas.
        While it is still recovering the store's data, the primary connects to all instances of the server.
        """
        if not self._recovery.has_data:
            return list(siblings) if self.is_active and self._is_record_current else []
        counted = {member.peer for member in self.record.members} if self.record is not None else set()
        ranks = []
        for peer, sibling in siblings.items():
            linked = self.backups.by_peer.get(peer)
            suspected = linked is not None and linked.link.suspected
            ranks.append((peer not in counted, sibling.draining or suspected, linked is None, sibling.started_ms, peer))
        ranks.sort()
        max_count = max(REPLICA_COUNT - 1, sum(not rank[0] for rank in ranks))
        return [rank[-1] for rank in ranks[:max_count]]

    def advance(self, siblings: Mapping[Peer, Instance], listed: bool, now: int) -> list[Effect]:
        """Do all of the primary's work that is due, such as recovery, replication and timeouts.

        `listed` is true once the registry has reported all of the server's instances, so that `siblings` is complete.
        """
        if not self.is_active:
            return []
        effects: list[Effect] = []
        if now >= self._next_timeout_check:
            self._next_timeout_check = now + HOLD_TIMEOUT_NS // 4
            lost = "the registry has lost data; waiting for instances with a replica to return"
            self.requests.expire(now, self._committed, lost if self._is_too_early(now) else self._recovery.reason)
            self._prepare_to_serve(now)  # keys also expire while there are no requests
        effects += self.backups.links.tick(now)
        if not self._is_record_current:
            if not self._is_reading_record:
                self._is_reading_record = True
                effects.append(ReadReplicaSet(self.term))
            return effects
        if not self._recovery.has_data and not self._recovery.is_paused(now):
            # If the registry has no record, either the store is new or the registry has lost its data.
            recovery_effects = None
            if self._registry_lost_data or self.record is None:
                complete = listed and not self._is_too_early(now)
                recovery_effects = self._recovery.find_newest_replica(
                    self.record, siblings.keys() - {self.unreachable_leader}, complete, now
                )
            if recovery_effects is None:
                self._registry_lost_data = False
                recovery_effects = (
                    self._recovery.find_replica(self.record, siblings, listed, now) if self.is_active else []
                )
            effects += recovery_effects
        if self._recovery.has_data:
            effects += self._update_replica_set(siblings, listed, now)
            self._commit(now)
        self.backups.queue_commands(now, download=self._recovery.download, has_data=self._recovery.has_data)
        return effects + self._log_availability(now)

    def _is_too_early(self, now: int) -> bool:
        """Whether the primary must wait before it trusts the registry's list of replicas. If the registry has lost its
        data, the list is incomplete until the instances have registered again.

        If a client reports a later election term than this primary's, the registry has certainly lost its data. A
        registry that has only just started may also have lost its data.
        """
        if self._registry_lost_data:
            wait = REPLICA_LOST_AFTER_NS
        elif self._had_no_record:
            wait = (
                RESET_GRACE_NS
                if self.highest_client_term > self.term
                else REPLICA_WAIT_NS
                if self._registry_just_started
                else 0
            )
        else:
            wait = 0
        return now - self._elected_at < wait

    def _log_availability(self, now: int) -> list[Effect]:
        """Log a warning, with the reason, if the store stays unavailable for too long, and log again when the store
        recovers.
        """
        if self._unserved_since is None:
            self._unserved_since = now
        lasted = now - self._unserved_since
        had_warned, self._warned_unavailable = (
            self._warned_unavailable,
            not self.is_serving and lasted >= RESET_GRACE_NS,
        )
        if self._warned_unavailable == had_warned:
            return []
        if self.is_serving:
            return [LogWarning(f"the store of {self._server!r} is available again after {lasted / 1e9:.0f} s")]
        return [
            LogWarning(
                f"the store of {self._server!r} has been unavailable for {lasted / 1e9:.0f} s: {self._recovery.reason}"
            )
        ]

    def _update_replica_set(self, siblings: Mapping[Peer, Instance], listed: bool, now: int) -> list[Effect]:
        """Propose a new set of in-sync replicas to the registry if a replica has been lost or another one has caught
        up.
        """
        if (
            self._proposal is not None
            or not (self.replica.is_persisted or self.is_serving)
            or self._may_be_cut_off(now)
        ):
            return []
        record = self.record
        epoch = self.replica.store.epoch
        members = () if record is None or record.epoch != epoch else record.members
        kept_members = [member for member in members if not self._is_lost(member, siblings, listed, now)]
        if all(member.copy != self._own_member.copy for member in kept_members):
            kept_members.append(self._own_member)
        for peer, sibling in self.backups.by_peer.items():
            state = sibling.state
            if state is None or sibling.is_unresponsive(now) or len(kept_members) >= REPLICA_COUNT:
                continue
            # This replica has every acknowledged write, and from now on no write is acknowledged without it.
            has_all = self.backups.version_of(state) >= max(self._committed, self._recovery.target.version)
            if has_all and all(member.copy != state.replica_name for member in kept_members):
                kept_members.append(StoreMember(state.replica_name, state.durable, peer, sibling.link.instance.host))
        # A durable replica has a new address after a restart.
        wanted = StoreRecord(epoch, tuple(map(self._with_current_address, kept_members)))
        if wanted == record and not self._unconfirmed_records and not self._registry_lost_data:
            return []
        self._proposal = wanted
        return [WriteReplicaSet(self.term, wanted, self._revision)]

    def _may_be_cut_off(self, now: int) -> bool:
        """Whether a network partition may have isolated this primary, as opposed to isolating the backups.

        The primary assumes that it is cut off if two conditions hold. First, no backup responds. Second, either no
        client is waiting for the primary, or another instance may soon take over as primary. A primary that is cut off
        must not remove the backups from the in-sync set, because the next primary would then have no up-to-date replica
        and would have to wait for this instance.
        """
        links = [sibling.link for sibling in self.backups.by_peer.values()]
        if not self.is_serving or not links or not all(link.suspected for link in links):
            return False
        return (
            self.requests.is_idle
            or self.is_unreachable
            or now - max(link.last_received_at for link in links) < REPLICA_LOST_AFTER_NS
        )

    def _with_current_address(self, member: StoreMember) -> StoreMember:
        if member.copy == self._own_member.copy:
            return self._own_member
        sibling = self.backups.by_name.get(member.copy)
        if sibling is None:
            return member
        return member._replace(peer=sibling.link.instance.peer, host=sibling.link.instance.host)

    def _is_lost(self, member: StoreMember, siblings: Mapping[Peer, Instance], listed: bool, now: int) -> bool:
        if member.copy == self._own_member.copy:
            return False
        sibling = self.backups.by_name.get(member.copy)
        linked = self.backups.by_peer.get(Peer(member.peer))
        if sibling is None and linked is not None and linked.link.suspected:
            return True  # the replica has not responded since this term began
        if sibling is None:
            # A durable replica may return at a new address, so any instance that has not reported yet could have it.
            known = all(
                peer in self.backups.by_peer and self.backups.by_peer[peer].state is not None for peer in siblings
            )
            is_gone = member.peer not in siblings and (known or not member.durable)
            return listed and (is_gone or now - self._elected_at >= REPLICA_LOST_AFTER_NS)
        return sibling.is_unresponsive(now)

    def _commit(self, now: int) -> None:
        """Update the highest version that all in-sync replicas have, and release the replies that were waiting for that
        version.
        """
        self._committed = self._committed_version()
        record = self.record
        is_member = record is not None and any(member.copy == self._own_member.copy for member in record.members)
        if not self.is_serving:
            same = record is not None and record.epoch == self.replica.store.epoch
            if not (is_member and same and self._committed >= self._recovery.target.version):
                self._recovery.reason = "its replicas are being synchronized"
                return
            self.is_serving = True
        if self.requests.has_queued and self._prepare_to_serve(now):
            self.requests.serve_queued()
            self._committed = self._committed_version()
        self.requests.release_replies(self._committed)

    def _committed_version(self) -> int:
        """Return the highest store version that all in-sync replicas have. A replica also counts as in sync here if a
        pending registry update may add it to the in-sync set.
        """
        committed = self.replica.persisted.version
        for record in (self.record, self._proposal, *self._unconfirmed_records):
            for member in () if record is None else record.members:
                if member.copy != self._own_member.copy:
                    sibling = self.backups.by_name.get(member.copy)
                    committed = min(committed, -1 if sibling is None else self.backups.version_of(sibling.state))
        return max(committed, self._committed)
