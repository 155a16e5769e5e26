"""The leader of a server's store: it decides which copies count, when a write is safe, and what clients are told.

A write is answered once every copy that counts has it. A silent copy is first struck off the registry's record, in a
transaction that only the leader of this term can make. So the next leader finds every answered write in any copy on the
record, and an earlier leader can answer nothing (PacificA; Lin et al., 2008; Kafka: in-sync replicas). Reads are
answered from this copy, after the writes that came before them. The owner decides whether the leader may still answer
at all (`palm.core.peers.terms.Leadership`). Links are dialed once the store is used.
"""

from __future__ import annotations

from typing import Mapping, Sequence

from palm.core.effect import Effect, HangUp, LogWarning, LookUp, WriteReplicaSet
from palm.core.message import Control, Instance, Peer
from palm.core.store.other_copies import REPLICA_LOST_AFTER_NS, OtherCopies
from palm.core.store.recovery import REPLICA_WAIT_NS, RESET_GRACE_NS, Recovery
from palm.core.store.replica import Answer, Replica
from palm.core.store.requests import HOLD_TIMEOUT_NS, Asked, Requests
from palm.core.store_data.rows import StoreMember, StoreRecord

COPIES = 3
"""How many instances hold the store, if there are as many."""

_NEVER = 1 << 62


class Primary:
    """The primary for one term. Its owner calls `advance` after every event, and sends `requests.responses` and
    `others.words`."""

    def __init__(
        self,
        copy: Replica,
        *,
        me: Instance,
        cluster: str,
        key: str,
        term: int,
        last_number: int = 0,
        undecided: Sequence[StoreRecord] = (),
        now: int,
    ) -> None:
        self.copy = copy
        self.term = term
        self.requests = Requests(copy, me.server, term)
        self.others = OtherCopies(copy, term, cluster=cluster, server=me.server, last_number=last_number)
        self.is_used = False
        """A client has asked for the store in this term."""
        self.is_serving = False
        """Every copy that counts has all that was there when the term began. Never becomes false again."""
        self.is_unheard = False
        """Others say that they or callers do not hear this instance, so another one may have to lead."""
        self.missed = ""
        """The former leader, if callers did not hear it: nobody waits for what it says."""
        self.greeted_with = 0
        """The latest term that any caller has heard of."""
        self.record: StoreRecord | None = None
        """Which copies count, by the registry; None where it knows of no store."""
        self._recovery = Recovery(copy, self.others, me=me, key=key, term=term)
        self._me = StoreMember(copy.name, copy.durable, me.peer, me.host)
        self._server = me.server
        self._revision = 0
        """The revision of `record`. A new record must follow it."""
        self._found = False
        """`record` is what the registry holds: it was read, and every write of it since has a known outcome."""
        self._is_old = False
        """The registry lost data after `record` was written."""
        self._is_first = False
        """The registry knew of no store when this term began."""
        self._is_young = False
        """The registry had been started a moment before."""
        self._looking = False
        """The registry was asked for the record and has not answered."""
        self._proposal: StoreRecord | None = None
        """The record that is being written. Its copies count, too."""
        self._maybe = list(undecided)
        """Records whose writing has an unknown outcome. Until a later one is written, their copies count, too."""
        self._began = now
        self._unserved_since: int | None = None
        """When the store had a leader and did not serve yet; None before the registry's answer."""
        self._is_missed = False
        """A warning said that the store does not serve."""
        self._safe = 0
        """The last version that all copies that count have. Never falls."""
        self._look_at = now
        """When requests that wait for too long are looked for next."""

    # -- what its owner tells it --------------------------------------------------------------------------------------

    @property
    def is_active(self) -> bool:
        """Whether there is a store to keep: it was used, or the registry knows of one."""
        known = self._found and not self._is_old
        return not known or self.record is not None or self.is_used

    @property
    def is_being_copied(self) -> bool:
        """Whether the leader must not end yet: only its own copy counts, and another instance could hold one. That one
        may also be silent, as a large value may be on a slow link; an instance that is gone leaves the registry."""
        if self.record is None or any(member.copy != self._me.copy for member in self.record.members):
            return False
        return any(
            not (sibling.link.refused or sibling.link.leaving or (sibling.state and sibling.state.error))
            for sibling in self.others.by_peer.values()
        )

    @property
    def undecided(self) -> list[StoreRecord]:
        """Records that the registry may still hold one day, unless another one is written."""
        return self._maybe if self._proposal is None else [*self._maybe, self._proposal]

    @property
    def deadline(self) -> int | None:
        if not self.is_active:
            return None
        return min(self._look_at, self.others.links.deadline or _NEVER)

    def ask(self, asked: Asked) -> None:
        """Take a client's request. The answer appears in `requests.responses`."""
        self.is_used = True
        self.requests.ask(asked, is_serving=self.is_serving and not self._is_hasty(asked.since))

    def found(
        self, term: int, record: StoreRecord | None, revision: int, *, is_old: bool = False, is_young: bool = False
    ) -> None:
        if term != self.term:
            return  # read for an earlier leader, and perhaps before others led
        self.record, self._revision = record, revision
        self._found, self._looking, self._is_old = True, False, is_old
        self._is_first |= record is None and not is_old
        self._is_young = is_young

    def enlisted(self, term: int, record: StoreRecord, revision: int | None) -> None:
        if term != self.term or record != self._proposal:
            return  # an earlier leader's; what this one writes is still under way
        self._proposal = None
        if revision is None:
            self._maybe.append(record)
            self._found = False
            return
        self._maybe.clear()
        self.record, self._revision, self._is_old = record, revision, False

    def heard(self, peer: Peer, control: Control, now: int) -> list[Effect]:
        self.others.links.heard(peer, now)
        return self.others.links.told(peer, control)

    def answered(self, peer: Peer, number: int, answer: Answer, now: int) -> None:
        """Another copy has answered a command."""
        piece = self.others.answered(peer, number, answer, now)
        if piece is not None:
            self._recovery.take(peer, piece)

    def bounced(self, peer: Peer) -> None:
        link = self.others.links.get(peer)
        if link is not None:
            link.suspected = True

    def refused(self, error: str, now: int) -> None:
        """The disk refused the last write, which was undone: tell the clients that wait for it."""
        text = f"the store of {self._server!r} cannot be written to disk: {error}"
        if not self.is_serving:
            self._recovery.refused(error, now)
        self.requests.taken_back(text)

    def close(self) -> tuple[list[Asked], list[Effect]]:
        """Stop leading. Returns the requests that were not answered, and the links to close."""
        return self.requests.unanswered(), [HangUp(peer) for peer in self.others.by_peer]

    def update_siblings(self, siblings: Mapping[Peer, Instance], now: int) -> list[Effect]:
        """Note the other instances of this server by the registry, and link to those that hold a copy or may get
        one."""
        effects = self.others.link_to(self._wanted(siblings), siblings, now)
        self._recovery.forget_lost_source()
        return effects

    def _wanted(self, siblings: Mapping[Peer, Instance]) -> list[Peer]:
        """The instances to link to: those on the record, and others up to `COPIES`. While the data are searched for:
        all."""
        if not self._recovery.has_data:
            return list(siblings) if self.is_active and self._found else []
        counted = {member.peer for member in self.record.members} if self.record is not None else set()
        ranks = []
        for peer, sibling in siblings.items():
            linked = self.others.by_peer.get(peer)
            suspected = linked is not None and linked.link.suspected
            ranks.append((peer not in counted, sibling.draining or suspected, linked is None, sibling.started_ms, peer))
        ranks.sort()
        most = max(COPIES - 1, sum(not rank[0] for rank in ranks))
        return [rank[-1] for rank in ranks[:most]]

    # -- what it does about it ----------------------------------------------------------------------------------------

    def advance(self, siblings: Mapping[Peer, Instance], listed: bool, now: int) -> list[Effect]:
        """Do what is due. `listed`: `siblings` is complete."""
        if not self.is_active:
            return []
        effects: list[Effect] = []
        if now >= self._look_at:
            self._look_at = now + HOLD_TIMEOUT_NS // 4
            lost = "the registry has lost data, and who has a copy may be back in a moment"
            self.requests.turn_away(now, self._safe, lost if self._is_hasty(now) else self._recovery.why)
        effects += self.others.links.tick(now)
        if not self._found:
            if not self._looking:
                self._looking = True
                effects.append(LookUp(self.term))
            return effects
        if not self._recovery.has_data and not self._recovery.rests(now):
            # Where the registry knows of no store, there was none, or the registry has lost its data.
            found = None
            if self._is_old or self.record is None:
                complete = listed and not self._is_hasty(now)
                found = self._recovery.find_newest(self.record, siblings.keys() - {self.missed}, complete, now)
            if found is None:
                self._is_old = False
                found = self._recovery.find(self.record, siblings, listed, now) if self.is_active else []
            effects += found
        if self._recovery.has_data:
            effects += self._elect_copies(siblings, listed, now)
            self._settle(now)
        self.others.say(now, fetched=self._recovery.fetched, has_data=self._recovery.has_data)
        return effects + self._remark(now)

    def _is_hasty(self, now: int) -> bool:
        """Whether it is too early to say which copies there are. The registry has lost its data if callers know of a
        later term, and may have if it was started a moment ago. Instances with copies will be back soon."""
        if self._is_old:
            wait = REPLICA_LOST_AFTER_NS
        elif self._is_first:
            wait = RESET_GRACE_NS if self.greeted_with > self.term else REPLICA_WAIT_NS if self._is_young else 0
        else:
            wait = 0
        return now - self._began < wait

    def _remark(self, now: int) -> list[Effect]:
        """Warn when the store has a leader that cannot serve for too long, with the reason, and say when it serves
        again."""
        if self._unserved_since is None:
            self._unserved_since = now
        lasted = now - self._unserved_since
        was_missed, self._is_missed = self._is_missed, not self.is_serving and lasted >= RESET_GRACE_NS
        if self._is_missed == was_missed:
            return []
        if self.is_serving:
            return [LogWarning(f"the store of {self._server!r} serves again, after {lasted / 1e9:.0f} s")]
        return [
            LogWarning(
                f"the store of {self._server!r} has served nobody for {lasted / 1e9:.0f} s: {self._recovery.why}"
            )
        ]

    def _elect_copies(self, siblings: Mapping[Peer, Instance], listed: bool, now: int) -> list[Effect]:
        """Change the record where a copy was lost, or where another one has everything."""
        if self._proposal is not None or not (self.copy.is_kept or self.is_serving) or self._may_be_cut_off(now):
            return []
        record = self.record
        epoch = self.copy.store.epoch
        members = () if record is None or record.epoch != epoch else record.members
        stay = [member for member in members if not self._is_lost(member, siblings, listed, now)]
        if all(member.copy != self._me.copy for member in stay):
            stay.append(self._me)
        for peer, sibling in self.others.by_peer.items():
            state = sibling.state
            if state is None or sibling.is_silent(now) or len(stay) >= COPIES:
                continue
            # Whatever was answered is there; from now on nothing is answered before it is there too.
            has_all = self.others.version_of(state) >= max(self._safe, self._recovery.target.version)
            if has_all and all(member.copy != state.copy for member in stay):
                stay.append(StoreMember(state.copy, state.durable, peer, sibling.link.instance.host))
        # A copy on a disk is found at another address after a restart.
        wanted = StoreRecord(epoch, tuple(map(self._placed, stay)))
        if wanted == record and not self._maybe and not self._is_old:
            return []
        self._proposal = wanted
        return [WriteReplicaSet(self.term, wanted, self._revision)]

    def _may_be_cut_off(self, now: int) -> bool:
        """Whether this leader may be the one that is cut off: it hears no other copy, and no client waits, or another
        one may soon lead. If it struck off the others then, the next leader would have to wait for this one."""
        links = [sibling.link for sibling in self.others.by_peer.values()]
        if not self.is_serving or not links or not all(link.suspected for link in links):
            return False
        return (
            self.requests.is_idle
            or self.is_unheard
            or now - max(link.heard_at for link in links) < REPLICA_LOST_AFTER_NS
        )

    def _placed(self, member: StoreMember) -> StoreMember:
        if member.copy == self._me.copy:
            return self._me
        sibling = self.others.by_name.get(member.copy)
        if sibling is None:
            return member
        return member._replace(peer=sibling.link.instance.peer, host=sibling.link.instance.host)

    def _is_lost(self, member: StoreMember, siblings: Mapping[Peer, Instance], listed: bool, now: int) -> bool:
        if member.copy == self._me.copy:
            return False
        sibling = self.others.by_name.get(member.copy)
        linked = self.others.by_peer.get(Peer(member.peer))
        if sibling is None and linked is not None and linked.link.suspected:
            return True  # it has been silent since this term began
        if sibling is None:
            # A copy on a disk may be back at another address: who has not said which one it holds may hold that one.
            known = all(
                peer in self.others.by_peer and self.others.by_peer[peer].state is not None for peer in siblings
            )
            gone = member.peer not in siblings and (known or not member.durable)
            return listed and (gone or now - self._began >= REPLICA_LOST_AFTER_NS)
        return sibling.is_silent(now)

    # -- what is safe -------------------------------------------------------------------------------------------------

    def _settle(self, now: int) -> None:
        """Find out what every copy that counts has, and answer the requests that are safe."""
        self._safe = self._all_have()
        record = self.record
        counts = record is not None and any(member.copy == self._me.copy for member in record.members)
        if not self.is_serving:
            same = record is not None and record.epoch == self.copy.store.epoch
            if not (counts and same and self._safe >= self._recovery.target.version):
                self._recovery.why = "its copies are made equal"
                return
            self.is_serving = True
        if self.requests.is_waited_for and not self._is_hasty(now):
            self.requests.begin()
            self._safe = self._all_have()
        self.requests.answer(self._safe)

    def _all_have(self) -> int:
        """The last version that all copies on the record have. Records that are being written count, too."""
        safe = self.copy.kept.version
        for record in (self.record, self._proposal, *self._maybe):
            for member in () if record is None else record.members:
                if member.copy != self._me.copy:
                    sibling = self.others.by_name.get(member.copy)
                    safe = min(safe, -1 if sibling is None else self.others.version_of(sibling.state))
        return max(safe, self._safe)
