"""A store primary without its node, with helpers that feed it events."""

from __future__ import annotations

from palm.core.effect import Effect, WriteReplicaSet
from palm.core.message import Header, Instance, JobId
from palm.core.peers.links import HEARTBEAT_INTERVAL_NS
from palm.core.route import parse_route
from palm.core.store.key_value import StoreContent
from palm.core.store.primary import Primary
from palm.core.store.replica import Replica, State
from palm.core.store.requests import PendingRequest
from palm.core.store_data.protocol import Op, StoreRequest
from palm.core.store_data.rows import LogEntry, Position, StoreMember, StoreRecord
from tests.core.nodes import BEGIN, instance_of, peer_of
from tests.core.store_world import SERVER

OWN, NEAR, FAR, LAST = (instance_of(SERVER, number) for number in range(4))
EPOCH, TERM = 3, 5
CALLER = JobId(peer_of("caller"), 7, 1)


def member(one: Instance, *, disk: str = "") -> StoreMember:
    return StoreMember(disk or one.peer, bool(disk), one.peer, one.host)


def record_of(*members: Instance | StoreMember) -> StoreRecord:
    return StoreRecord(EPOCH, tuple(member(one) if isinstance(one, Instance) else one for one in members))


class PrimaryHarness:
    """The primary of a store that has a few writes, with helpers that feed it events."""

    def __init__(self, *others: Instance, disk: str = "", writes: int = 2, listed: bool = True) -> None:
        self.replica = Replica(disk or OWN.peer, StoreContent.empty(EPOCH), durable=bool(disk))
        for version in range(1, 1 + writes):
            entry = LogEntry(Position(EPOCH, version), StoreRequest(Op.SET, "a", b""), CALLER, version)
            self.replica.apply(entry)
        for persist in self.replica.start_write():
            self.replica.on_written(persist.write_id, "")
        self.primary = Primary(self.replica, own_instance=OWN, cluster="palm", term=TERM, now=BEGIN)
        self.siblings = {one.peer: one for one in others}
        self.listed, self.now, self.sequence = listed, BEGIN, 100

    def advance(self, ns: int = 0) -> list[Effect]:
        """Advance the primary, as its owner does after every event and heartbeat."""
        effects: list[Effect] = []
        for step in (*[HEARTBEAT_INTERVAL_NS] * (ns // HEARTBEAT_INTERVAL_NS), ns % HEARTBEAT_INTERVAL_NS):
            self.now += step
            effects += self.primary.update_siblings(self.siblings, self.now)
            effects += self.primary.advance(self.siblings, self.listed, self.now)
        return effects

    def find(
        self, record: StoreRecord | None, *, registry_lost_data: bool = False, registry_just_started: bool = False
    ) -> list[StoreRecord]:
        """Report this record from the registry, and return what the primary wants to write there."""
        self.advance()
        self.primary.on_record_read(
            TERM, record, 9, registry_lost_data=registry_lost_data, registry_just_started=registry_just_started
        )
        return self.proposals()

    def proposals(self, ns: int = 0) -> list[StoreRecord]:
        return [effect.record for effect in self.advance(ns) if isinstance(effect, WriteReplicaSet)]

    def answer_from(
        self, instance: Instance, version: int = 2, *, disk: str = "", error: str = ""
    ) -> list[StoreRecord]:
        """Have the replica answer the last command."""
        position = Position(EPOCH if version <= 2 else TERM, version)
        state = State(TERM, disk or instance.peer, bool(disk), position, EPOCH, error)
        self.primary.on_answer(instance.peer, self.primary.backups.by_peer[instance.peer].number, state, self.now)
        return self.proposals()

    def confirm_written(self, record: StoreRecord) -> None:
        self.primary.on_replica_set_written(TERM, record, 10)
        self.advance()

    def send_request(self, request: StoreRequest = StoreRequest(Op.SET, "a", b"")) -> None:
        self.sequence += 1
        header = Header(CALLER, parse_route(f"{SERVER}._store"), 0)
        self.primary.on_request(PendingRequest(header, self.sequence, 0, request, self.now))
        self.advance()

    @property
    def answer_count(self) -> int:
        return len(self.primary.requests.responses)


def in_service(*others: Instance) -> PrimaryHarness:
    """Return a serving primary whose replicas are all in sync."""
    harness = PrimaryHarness(*others)
    assert harness.find(record_of(OWN, *others)) == []
    for one in others:
        assert harness.answer_from(one) == []
    assert harness.primary.is_serving
    return harness
