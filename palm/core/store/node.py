"""The state machine of a server instance that has a key-value store.

`StoreNode` wraps the state machine that runs the server's functions, and adds one replica of the store. This module
handles store requests and replication commands, and passes all other messages to the wrapped state machine. The
server's elected leader is the store's primary replica (see `palm.core.store.primary`). The server's other instances
become backup replicas when the primary asks them to (see `palm.core.store.replica`). A store that is never used causes
no messages and no connections.
"""

from __future__ import annotations

from typing import Callable, Protocol, Sequence

from palm.core.control import LiveReport
from palm.core.effect import Dial, Effect, HangUp, PublishRole, Resign, Send, WatchServer
from palm.core.event import (
    BatchReceived,
    Bounced,
    ControlReceived,
    Deposed,
    Elected,
    Event,
    Finished,
    InstanceDown,
    InstancesListed,
    InstanceUp,
    LiveYielded,
    Persisted,
    ReplicaSetRead,
    ReplicaSetWritten,
    Tick,
)
from palm.core.message import Batch, Done, Failure, Header, Hello, Instance, JobId, Payload, Peer, Status
from palm.core.node import Node, earliest
from palm.core.peers.terms import Leadership, StepDownPolicy
from palm.core.route import Stage
from palm.core.server.node import ServerNode
from palm.core.store.primary import Primary
from palm.core.store.replica import FUNCTION as COPY
from palm.core.store.replica import Answer, Append, Command, Fetch, Replica, SnapshotChunk
from palm.core.store.requests import PendingRequest, Response
from palm.core.store_data.protocol import FUNCTION as STORE
from palm.core.store_data.protocol import Reply, StoreRequest
from palm.core.store_data.rows import StoreRecord
from palm.errors import BadFrame

_LINK_EFFECTS = frozenset({WatchServer, Dial, HangUp})
"""The types of action that open or close a connection or watch the registry. `StoreNode` intercepts these actions when
the server state machine that it wraps returns them, because the store and the server share their connections and their
registry watch.
"""


class StoreCodec(Protocol):
    """Encodes and decodes store requests and replication commands (implemented in `palm.wire.store`).

    The decoding methods raise `BadFrame` for malformed input.
    """

    def read_request(self, payload: bytes) -> StoreRequest: ...
    def write_reply(self, reply: Reply) -> bytes: ...
    def read_command(self, payload: bytes) -> Command: ...
    def write_command(self, command: Command) -> bytes: ...
    def read_answer(self, payload: bytes) -> Answer: ...
    def write_answer(self, answer: Answer) -> bytes: ...


class StoreNode:
    """Adds a replicated key-value store to a server's state machine, `inner`, without changing how that state machine
    behaves.

    Each event is routed to the wrapped state machine, to the local replica or, while this instance is the leader, to
    the `Primary` object. The store and the wrapped state machine share one set of connections and one subscription to
    the registry.

    `own_instance` is the record that this instance published in the registry at startup. `inner_watches_siblings` is
    true if the wrapped state machine already watches the registry for the other instances of its server.
    `inner_publishes_role` is true if the wrapped state machine itself publishes this instance's role (such as leader)
    in the registry.
    """

    def __init__(
        self,
        inner: Node,
        replica: Replica,
        codec: StoreCodec,
        *,
        own_instance: Instance,
        reports: ServerNode,
        cluster: str,
        inner_watches_siblings: bool = False,
        inner_publishes_role: bool = False,
        denial_reason: Callable[[Header], str] | None = None,
    ) -> None:
        self.inner = inner
        self.replica = replica
        self._reports = reports
        self._step_down_policy = StepDownPolicy()
        self._unreachable_primary = ""
        """The ID of the primary that a client has reported as unreachable. This attribute holds the value that this
        instance most recently published in the registry.
        """
        self.primary: Primary | None = None
        """The object that acts as the store's primary while this instance is the leader, and None at other times."""
        self.leadership = Leadership()
        self.is_frozen = False
        """Whether the replica takes no more writes, because it is being saved. The saved copy then has every
        acknowledged write for as long as the registry lists this replica.
        """
        self._codec = codec
        self._instance = own_instance
        self._cluster = cluster
        self._inner_watches_siblings = inner_watches_siblings
        self._inner_publishes_role = inner_publishes_role
        self._route = (Stage(own_instance.server, COPY),)
        """The destination (server and function name) to which replication commands are addressed."""
        self._siblings: dict[Peer, Instance] = {}
        """The instances of this server, according to the registry."""
        self._is_watching_siblings = inner_watches_siblings
        self._listed = False
        """Whether the registry has finished sending the initial list of this server's instances."""
        self._highest_client_term = 0
        """The highest election term of this server that any client has reported."""
        self._last_number = 0
        """The sequence number of the last replication command that was sent to another replica."""
        self._undecided: list[StoreRecord] = []
        """The unconfirmed updates to the list of in-sync replicas. An update is unconfirmed if this instance stopped
        being the primary before learning whether the update had succeeded. If the instance becomes the primary again in
        the same election term, it must assume that any unconfirmed update may have taken effect.
        """
        self._inner_dialed: dict[Peer, None] = {}
        """The peers to which the wrapped server state machine (`inner`) has opened a connection. The store shares those
        connections with the server, and must not close them.
        """
        self.denial_reason = denial_reason or (lambda header: "")
        """A function that takes a message header and returns the reason why the sender may not use the store, or "" if
        access is allowed.
        """
        # Commands from the primary that will be acknowledged once their changes are on disk.
        self._unacknowledged: list[tuple[Peer, Header, int]] = []

    @property
    def deadline(self) -> int | None:
        inner = self.inner.deadline
        if self.primary is None:
            return inner
        return earliest((inner, self.leadership.until, self.primary.deadline, self._step_down_policy.due))

    def handle(self, event: Event, now: int) -> list[Effect]:
        if (
            type(event) in (Finished, LiveYielded)
            or (type(event) is BatchReceived and not self._is_for_store(event.batch.header))
            or (type(event) is ControlReceived and type(event.control) in (Done, LiveReport))
        ):
            return self.filter_inner_effects(self.inner.handle(event, now), now)  # the store is not involved
        effects = [] if self.leadership.is_valid(now) and not self.is_frozen else self._step_down()
        effects += self._dispatch(event, now)
        if self.primary is not None:
            effects += self._advance_primary(self.primary, now)
        effects += self.replica.start_write()
        if self._unacknowledged and self.replica.is_persisted:
            effects += self._ack_persisted()
        return effects

    def _dispatch(self, event: Event, now: int) -> list[Effect]:
        match event:
            case ControlReceived():
                if isinstance(event.control, Hello):
                    self._highest_client_term = max(self._highest_client_term, event.control.term)
                    if self.primary is not None:
                        self.primary.highest_client_term = self._highest_client_term
                effects = [] if self.primary is None else self.primary.on_control(event.peer, event.control, now)
                return effects + self._forward(event, now) + self._publish_unreachable_primary(now)
            case Tick():
                effects = self._forward(event, now)
                return effects + self._publish_unreachable_primary(now) + self._resign_if_unreachable(now)
            case BatchReceived() if self._is_for_store(event.batch.header):
                return self._on_batch(event.peer, event.batch, now)
            case Bounced() if event.batch.header.route[0].function == COPY:
                if self.primary is not None:
                    self.primary.on_bounced(event.peer)
            case ReplicaSetRead():
                if self.primary is not None:
                    self.primary.wall_offset_ns = event.wall_offset_ns
                    self.primary.on_record_read(
                        event.term,
                        event.record,
                        event.revision,
                        registry_lost_data=event.registry_lost_data,
                        registry_just_started=event.registry_just_started,
                        awaited_replica=event.awaited_replica,
                    )
            case ReplicaSetWritten():
                if self.primary is not None:
                    self.primary.on_replica_set_written(event.term, event.record, event.revision)
            case Persisted():
                if not self.replica.on_written(event.write_id, event.error) and self.primary is not None:
                    self.primary.on_write_failed(event.error, now)
            case InstanceUp() if event.instance.server == self._instance.server:
                return self._on_sibling_up(event, now)
            case InstanceDown() if event.server == self._instance.server:
                self._siblings.pop(event.peer, None)
                return self._forward_if_watched(event, now)
            case InstancesListed() if event.server == self._instance.server:
                self._listed = True
                return self._forward_if_watched(event, now)
            case Elected():
                return self._on_elected(event, now) + self._forward(event, now)
            case Deposed():
                return self._step_down() + self._forward(event, now)
            case _:
                return self._forward(event, now)
        return []

    def read_now(self, request: StoreRequest, now: int) -> Reply | None:
        """Return the reply to a read if this instance is the primary and would send it at once, and otherwise None."""
        return (
            self.primary.read_now(request, now) if self.primary is not None and self.leadership.is_valid(now) else None
        )

    @property
    def is_being_copied(self) -> bool:
        """Whether this instance must delay its shutdown so that the store can be copied. The delay is needed if this
        instance has the only replica and another instance is still able to copy that replica.
        """
        return self.primary is not None and self.primary.is_being_copied

    def closing_record(self) -> StoreRecord | None:
        """If this primary has the store's only replica, in memory, return a registry record that marks the store as
        closed. Otherwise, return None.
        """
        primary = self.primary
        if primary is None or primary.record is None or self.replica.durable:
            return None
        alone = [member.copy for member in primary.record.members] == [self.replica.name]
        return StoreRecord(primary.record.epoch, (), closed=True) if alone else None

    def filter_inner_effects(self, effects: list[Effect], now: int) -> list[Effect]:
        """Adjust the actions that the wrapped state machine requests, so that the wrapped state machine and the store
        can share connections and a registry watch.
        """
        if not effects or _LINK_EFFECTS.isdisjoint(map(type, effects)):
            return effects
        filtered: list[Effect] = []
        for effect in effects:
            match effect:
                case WatchServer() if effect.server == self._instance.server:
                    self._inner_watches_siblings = True
                    filtered += self._watch_siblings()
                    for sibling in list(self._siblings.values()):
                        filtered += self._forward(InstanceUp(sibling), now)
                    if self._listed:
                        filtered += self._forward(InstancesListed(self._instance.server), now)
                case Dial():
                    self._inner_dialed[effect.peer] = None
                    filtered.append(effect)
                case HangUp():
                    self._inner_dialed.pop(effect.peer, None)
                    if self.primary is None or effect.peer not in self.primary.backups.links:
                        filtered.append(effect)
                case _:
                    filtered.append(effect)
        return filtered

    def _forward(self, event: Event, now: int) -> list[Effect]:
        return self.filter_inner_effects(self.inner.handle(event, now), now)

    def _forward_if_watched(self, event: Event, now: int) -> list[Effect]:
        return self._forward(event, now) if self._inner_watches_siblings else []

    def _on_sibling_up(self, event: InstanceUp, now: int) -> list[Effect]:
        sibling = event.instance
        self._siblings[sibling.peer] = sibling
        if sibling.peer != self._instance.peer:
            self.leadership.observe_term(sibling.term)
        effects = [] if self.leadership.is_valid(now) else self._step_down()
        return effects + self._forward_if_watched(event, now) + self._resign_if_unreachable(now)

    def _watch_siblings(self) -> list[Effect]:
        if self._is_watching_siblings:
            return []
        self._is_watching_siblings = True
        return [WatchServer(self._instance.server)]

    def _on_elected(self, event: Elected, now: int) -> list[Effect]:
        if not self.leadership.renew(event.term, event.until, now):
            return []
        if self.is_frozen or (self.primary is not None and self.primary.term == event.term):
            return []
        effects = self._step_down()
        self.primary = Primary(
            self.replica,
            own_instance=self._instance,
            cluster=self._cluster,
            term=event.term,
            last_number=self._last_number,
            undecided=self._undecided,
            now=now,
        )
        self.primary.unreachable_leader, self.primary.highest_client_term = (
            self._unreachable_primary,
            self._highest_client_term,
        )
        return effects + ([] if self._inner_publishes_role else [PublishRole("keeper", event.term)])

    def _publish_unreachable_primary(self, now: int) -> list[Effect]:
        """Publish in the registry that clients cannot reach the store's primary, so that the primary can step down.

        The report goes through the registry because a primary that is cut off from clients and other instances may
        still be able to read the registry.
        """
        if self._inner_publishes_role or self.primary is not None:
            return []
        unreachable, before = self._reports.leader_unreachable_by_client(now), self._unreachable_primary
        self._unreachable_primary = unreachable
        return [] if unreachable == before else [PublishRole("", 0, leader_unreachable_by_client=unreachable)]

    def _resign_if_unreachable(self, now: int) -> list[Effect]:
        if self.primary is None:
            return []
        self.primary.is_unreachable = self._reports.is_unreachable(self._siblings, now)
        # In a parallel server, the wrapped state machine decides whether the leader should step down.
        return (
            [Resign()]
            if not self._inner_publishes_role
            and self._step_down_policy.should_step_down(self.primary.is_unreachable, now)
            else []
        )

    def _step_down(self) -> list[Effect]:
        """Stop being the store's primary.

        Clients that are waiting for a reply are asked to retry. Retrying is safe, because the next primary will know
        which writes have already taken effect.
        """
        primary, self.primary = self.primary, None
        if primary is None:
            return []
        self._last_number, self._undecided = primary.backups.last_number, primary.undecided
        effects = self._filter_primary_effects([HangUp(peer) for peer in primary.backups.by_peer])
        effects += [
            self._send_response(Response(pending, None, Status.BUSY)) for pending in primary.requests.unanswered()
        ]
        self._unreachable_primary = ""
        return effects + ([] if self._inner_publishes_role else [PublishRole("", 0)])

    def _advance_primary(self, primary: Primary, now: int) -> list[Effect]:
        # Watch the other instances even while the store is unused: they report when this instance is unreachable.
        effects = self._watch_siblings()
        if primary.is_dormant:
            return effects
        siblings = {peer: sibling for peer, sibling in self._siblings.items() if peer != self._instance.peer}
        effects += self._filter_primary_effects(primary.update_siblings(siblings, now))
        effects += primary.advance(siblings, self._listed, now)
        responses, primary.requests.responses = primary.requests.responses, []
        effects += [self._send_response(item) for item in responses]
        commands, primary.backups.commands = primary.backups.commands, []
        for outgoing in commands:
            job = JobId(self._instance.peer, primary.term, 0)
            payload = self._codec.write_command(outgoing.command)
            effects.append(Send(outgoing.peer, Batch(Header(job, self._route, 0), 0, [outgoing.number], [payload])))
        return effects

    def _filter_primary_effects(self, effects: list[Effect]) -> list[Effect]:
        """Drop the primary's requests to close connections that the wrapped server state machine is also using."""
        return [item for item in effects if not (isinstance(item, HangUp) and item.peer in self._inner_dialed)]

    def _send_response(self, response: Response) -> Send:
        pending, reply, status = response
        return _reply(
            pending.header, [pending.sequence], b"" if reply is None else self._codec.write_reply(reply), status
        )

    def _is_for_store(self, header: Header) -> bool:
        first = header.route[0]
        if header.is_result:
            return first.function == COPY
        return header.target.function in (STORE, COPY) and header.target.server == self._instance.server

    def _on_batch(self, peer: Peer, batch: Batch, now: int) -> list[Effect]:
        header = batch.header
        if header.is_result:
            return self._on_answer(peer, batch, now)
        denial_reason = self.denial_reason(header)
        if denial_reason:
            return self._reject(batch, denial_reason)
        if header.target.function == COPY:
            return [effect for i in range(len(batch)) for effect in self._on_command(peer, batch, i)]
        if len(header.route) != 1 or header.parts or peer != header.job.client:
            return self._reject(batch, "a store must be called directly by a client; it cannot be a stage of a route")
        if self.primary is None:
            return [_reply(header, batch.sequences, b"", Status.BUSY)]  # the client retries until it finds the primary
        for index, sequence in enumerate(batch.sequences):
            payload = batch.payloads[index]
            try:
                request = self._codec.read_request(payload if isinstance(payload, bytes) else b"")
            except BadFrame as error:
                return self._reject(batch, str(error))
            self.primary.on_request(PendingRequest(header, sequence, batch.watermark, request, now))
        return []

    def _reject(self, batch: Batch, reason: str) -> list[Effect]:
        failure: Payload = Failure(
            "BAD_REQUEST", "BadRequest", reason, "", self._instance.server, STORE, self._instance.peer
        )
        return [_reply(batch.header, batch.sequences, failure, Status.FAILED)]

    def _on_command(self, peer: Peer, batch: Batch, index: int) -> list[Effect]:
        """Handle a replication command from a primary. A command from an earlier election term is not executed, and
        this instance replies to the outdated primary with the current term.
        """
        payload = batch.payloads[index]
        try:
            command = self._codec.read_command(payload if isinstance(payload, bytes) else b"")
        except BadFrame:
            return []
        effects: list[Effect] = []
        header, sequence = batch.header, batch.sequences[index]
        if not self.leadership.observe_term(command.term):
            state = self.replica.state(self.leadership.latest)
            return [self._send_answer(peer, header, sequence, state)]
        if self.primary is not None and self.primary.term < command.term:
            effects += self._step_down()
        match command:
            case Fetch():
                return [
                    *effects,
                    self._send_answer(peer, header, sequence, self.replica.chunk(command.term, command.number)),
                ]
            case Append() | SnapshotChunk():
                if self.is_frozen:
                    return effects
                self.replica.apply_command(command)
        self._unacknowledged.append((peer, header, sequence))
        return effects

    def _ack_persisted(self) -> list[Effect]:
        acknowledgements, self._unacknowledged = self._unacknowledged, []
        return [
            self._send_answer(peer, header, sequence, self.replica.state(self.leadership.latest))
            for peer, header, sequence in acknowledgements
        ]

    def _send_answer(self, peer: Peer, header: Header, sequence: int, answer: Answer) -> Send:
        return Send(peer, Batch(header.at_stage(1), 0, [sequence], [self._codec.write_answer(answer)]))

    def _on_answer(self, peer: Peer, batch: Batch, now: int) -> list[Effect]:
        primary = self.primary
        if primary is None:
            return []
        for sequence, payload in zip(batch.sequences, batch.payloads, strict=True):
            try:
                answer = self._codec.read_answer(payload if isinstance(payload, bytes) else b"")
            except BadFrame:
                continue
            if not self.leadership.observe_term(answer.term):
                continue
            if answer.term > primary.term:
                return self._step_down()
            primary.on_answer(peer, sequence, answer, now)
        return []


def _reply(header: Header, sequences: Sequence[int], payload: Payload, status: int) -> Send:
    """Return the effect that gives a client the same answer to each of these requests."""
    statuses = None if status == Status.OK else [int(status)] * len(sequences)
    batch = Batch(header.at_stage(len(header.route)), 0, sequences, [payload] * len(sequences), statuses=statuses)
    return Send(header.job.client, batch)
