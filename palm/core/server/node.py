"""The state machine of a server instance."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Container, Iterable, Mapping, Sequence

from palm.core.delivery.dedup import DedupTable
from palm.core.delivery.joins import Join, denial_reason
from palm.core.effect import Abandon, ActivityReport, Drained, Effect, Invoke, Retire, Send, SendControl, Withdraw
from palm.core.event import (
    BatchReceived,
    Bounced,
    ClientGone,
    ControlReceived,
    DrainAsked,
    Event,
    Finished,
    InstanceDown,
    InstanceUp,
    LinkClosed,
    Listed,
    Malformed,
    Occupied,
    Tick,
    Unable,
    Yielded,
)
from palm.core.limits import MAX_IN_FLIGHT
from palm.core.message import (
    Batch,
    Cancel,
    Done,
    Failure,
    GiveBack,
    Has,
    Header,
    Hello,
    Instance,
    JobId,
    Leave,
    Leg,
    Over,
    Payload,
    Peer,
    Ping,
    Pong,
    Recall,
    Refused,
    Retry,
    Status,
    TaskKind,
    WhoHas,
    picked,
)
from palm.core.overload import overloaded
from palm.core.peers.callers import Callers
from palm.core.peers.links import Links
from palm.core.peers.presence import Presence
from palm.core.reduction.folding import Pack
from palm.core.route import stages_before
from palm.core.server.dedup_tables import DedupTables, table_key
from palm.core.server.forwarder import Forwarder
from palm.core.server.in_flight import InFlight, Ticket, withdrawals
from palm.core.server.joining import Joining
from palm.core.server.losses import Losses
from palm.core.server.receipts import Receipt, Receipts
from palm.core.server.replies import Replies
from palm.core.server.results import ResultSender, latest_leg
from palm.core.server.shedding import Shedder
from palm.core.server.siblings import Siblings
from palm.core.text.names import BUILT_IN


@dataclass(slots=True)
class Counters:
    """Message counts since the instance started, for status reports and metrics."""

    handled: int = 0
    failed: int = 0
    duplicates: int = 0
    stale: int = 0
    expired: int = 0
    turned_away: int = 0
    bad_frames: int = 0


class ServerNode:
    """Accepts batches of messages, runs each message once, and sends its results to the next stage.

    Clients resend a message whenever it may have been lost, so an instance must expect duplicates. It caches the result
    of every message at or above the client's watermark, and answers a duplicate from that cache. It stores nothing
    else: if this instance or the next one dies, the client resends the message.

    Like every `Node`, it does no I/O. It asks for a function call with an `Invoke` effect, and learns the outcome from
    a `Finished` event.
    """

    def __init__(
        self,
        *,
        peer: Peer,
        server: str,
        functions: Sequence[str],
        cluster: str = "palm",
        max_in_flight: int = MAX_IN_FLIGHT,
        join: Join = "arrival",
        pack: Pack | None = None,
        slots: Mapping[str, int] | None = None,
        now: int = 0,
    ) -> None:
        """Create the node.

        `pack` makes it a reducer: all parts of a message are packed into one payload for the code that folds them.
        `slots` says how many messages of each function can run at once; without it, no call is shed.
        """
        self.peer = peer
        self.server = server
        self.functions = tuple(functions)
        """The functions that clients may call, not including the built-in ones."""
        self.counters = Counters()
        self.draining = False
        """True once the instance has stopped accepting new messages."""
        self.leads = True
        """False for a worker of a parallel server, which accepts messages only from its leader."""
        self.leader: Peer | None = None
        """This worker's leader."""
        self.leader_takes_back = False
        """Whether messages can be returned to `leader`. Leaders of releases up to 0.2.0 do not accept them."""
        self.shedder = Shedder(slots or {})
        self.worker_trip = 0
        """For a leader: the longest round-trip time to one of its workers (ns)."""
        self._has_drained = False
        """Whether `Drained` has been emitted. It is emitted only once."""
        self._started = now
        self._max_in_flight = max_in_flight
        self._join = join
        self._joins = join != "arrival" or pack is not None
        self._pack = pack
        self._tables = DedupTables()
        self._in_flight = InFlight(now)
        self._siblings = Siblings(peer, server)
        self._joining = Joining(join, pack, self._siblings, self._tables)
        self._callers = Callers(peer=peer, server=server, cluster=cluster)
        self._replies = Replies(self._callers, max_in_flight)
        self._forwarder = Forwarder(
            Links(cluster=cluster, name=server), self._replies, self._tables_behind, max_in_flight
        )
        self._receipts = Receipts(self._forwarder.is_backed_up)
        self._results = ResultSender(self._forwarder, self._replies, self._to_leader)
        self._losses = Losses(server, self._tables, self._callers, self._forwarder, self._results)
        self._presence = Presence(self._callers, self._tables.jobs_of)

    @property
    def in_flight(self) -> int:
        """The number of messages that have been accepted and have not finished."""
        return self._in_flight.count

    def backlog(self) -> Mapping[str, int]:
        """Return how many results are waiting here for each server of a later stage."""
        return self._forwarder.outbox.by_server()

    # -- the Node protocol --------------------------------------------------------------------------------------------

    @property
    def deadline(self) -> int | None:
        first = self._forwarder.deadline
        for due in (self._results.due, self._receipts.deadline, self._callers.deadline, self._presence.deadline):
            if due is not None and (first is None or due < first):
                first = due
        return first

    def handle(self, event: Event, now: int) -> list[Effect]:
        effects = self._react(event, now)
        if self.draining:
            # A disconnected client, if it is still alive, will find another instance.
            effects += self._presence.abandon_departed(now, can_reject=self._can_reject_later, patience=0)
            self._joining.leave()
        if self._joining.moved:
            effects += self._hand_back(now)
        if self._forwarder.outbox.count:
            effects += self._forwarder.flush(now)
        if self._receipts.owed:
            effects += self._receipts.report(now)
        if self.draining and not self._has_drained and self._in_flight.count == 0 and self._results.due is None:
            self._has_drained = not self._forwarder.outbox.count and self._replies.may_exit(now)
            effects += [Drained()] if self._has_drained else self._presence.look_up_leases(now)
        return effects

    def _react(self, event: Event, now: int) -> list[Effect]:
        match event:
            case BatchReceived():
                return self._received(event.peer, event.batch, now)
            case Finished():
                return self._finished(event, now)
            case ControlReceived():
                return self._on_control(event, now)
            case Bounced():
                return self._bounced(event, now)
            case LinkClosed():
                self._callers.lost(event.peer, now)
            case ClientGone() if event.peer not in self._callers:
                return self._forget_client(event.peer)
            case InstanceUp() | InstanceDown() | Listed():
                return self._peers_changed(event, now)
            case Tick():
                has_work = bool(self._in_flight.count or self._waiting)
                effects = self._presence.tick(now, can_reject=self._can_reject_later, has_work=has_work)
                effects = [effect for effect in effects if not self._abandons_at_most_once(effect)]
                self._replies.tick(now)
                return self._forwarder.tick(now) + effects + self._sweep(now) + self._results.send_next_chunk(now)
            case Yielded():
                return self._replies.send_early(event)
            case Occupied():
                self._in_flight.occupied = event
            case Unable():
                self._in_flight.set_unable(event, now)
                return self.withdraw(event.functions)
            case DrainAsked():
                self.draining = True
                return self._forwarder.drain(now) + self.withdraw() + self._presence.probe()
            case Malformed():
                self.counters.bad_frames += 1
        return []

    def _peers_changed(self, event: InstanceUp | InstanceDown | Listed, now: int) -> list[Effect]:
        server = event.instance.server if isinstance(event, InstanceUp) else event.server
        if server == self.server and self._siblings.are_followed:
            self._joining.on_registry_event(event, now)
            if not self._forwarder.follows(server):
                return []
        match event:
            case InstanceUp():
                return self._losses.silenced(event) + self._forwarder.instance_up(event, now)
            case InstanceDown():
                return self._losses.gone(event) + self._forwarder.instance_down(event)
            case Listed():
                self._forwarder.listed(event.server)
                return []

    def pong(self, number: int, now: int) -> Pong:
        """Return the instance's current status."""
        counters = self.counters
        busy_in, since = self._in_flight.busy()
        return Pong(
            number=number,
            in_flight=self._in_flight.count,
            handled=counters.handled,
            failed=counters.failed,
            duplicates=counters.duplicates,
            busy_us=max(1, (now - since) // 1_000) if busy_in else 0,
            busy_in=busy_in,
            draining=self.draining,
            bad_frames=counters.bad_frames,
            uptime_us=(now - self._started) // 1_000,
            unable=tuple(sorted(self._in_flight.unable.functions)),
            worker_trip_us=self.worker_trip // 1_000,
        )

    @property
    def _can_reject_later(self) -> bool:
        """Whether accepted messages may still be rejected.

        On a worker they belong to the leader, and in an ordered sink they have already had their turn.
        """
        return self.leads and self._join != "order"

    @property
    def reduces(self) -> bool:
        return self._pack is not None

    def has_dialed(self, peer: Peer) -> bool:
        return self._forwarder.link(peer) is not None

    def held(self, still_open: Container[JobId] = ()) -> list[str]:
        """Describe the state still held for jobs that are not in `still_open`. Used to detect leaks."""
        held = [
            f"remembers {len(table)} messages of job {key[0].number}"
            for key, table in self._tables.by_key.items()
            if key[0] not in still_open
        ]
        return held + ([f"holds {self._waiting} results"] if self._waiting else [])

    @property
    def _waiting(self) -> int:
        return self._forwarder.outbox.count + self._replies.count

    def leader_unreachable_by_client(self, now: int) -> str:
        """Return this server's leader if a caller can reach this instance but not the leader, or else ""."""
        return self._callers.unreachable_leader(now)

    def is_unreachable(self, siblings: Mapping[Peer, Instance], now: int) -> bool:
        """Whether this leader should step down because others cannot reach it.

        It should if most other instances have a caller that cannot reach it, or if most instances cannot reach it
        themselves. In the second count the leader votes for itself, unless all its callers are silent too. So if two
        instances cannot reach each other, the one that clients can reach leads.
        """
        others = [sibling for sibling in siblings.values() if sibling.peer != self.peer and not sibling.draining]
        if 2 * sum(sibling.leader_unreachable_by_client == self.peer for sibling in others) > len(others):
            return True
        complaints = sum(sibling.silent_leader == self.peer for sibling in others)
        if 2 * complaints <= len(others):
            return False
        return 2 * complaints > len(others) + 1 or self._callers.are_silent(now, but=siblings)

    # -- links --------------------------------------------------------------------------------------------------------

    def _on_control(self, event: ControlReceived, now: int) -> list[Effect]:
        peer, control = event.peer, event.control
        match control:
            case Hello():
                return self._on_hello(peer, control, now)
            case Ping():
                if not self._callers.on_message(peer, now):
                    return [self._stranger(peer)]
                if control.counts:
                    return [ActivityReport(peer, self.pong(control.number, now))]
                self._callers.set_unreachable_leader(peer, control.unheard)
                if control.draining:
                    self._callers.mark_draining(peer)
                pong = self.pong(control.number, now)._replace(held=self._receipts.held_for(peer))
                effects = [SendControl(peer, pong), *self._forget_ended(peer, control)]
                if self.leads:
                    effects += self._forwarder.expect(control.onward)
                return effects + self._advance_ordered(peer, control, now) + self._replies.on_ping(peer, now)
            case Over():
                return self._job_over(JobId(peer, control.incarnation, control.number))
            case Cancel():
                return self._on_cancel(control) if peer in self._callers or peer == self.leader else []
            case WhoHas():
                return self._answer_who_has(peer, control) if peer in self._callers else []
            case GiveBack(incarnation, number, sequences):
                if peer in self._callers and self._can_reject_later:
                    return [Abandon(JobId(peer, incarnation, number), frozenset(sequences), is_over=False)]
                return []
            case Recall():
                return self._recall(peer, control)
            case Done():
                self._results.hurry(now)
            case Leave():
                return (
                    [Retire(control.restart, control.start_timeout_ms)]
                    if peer in self._callers
                    else [self._stranger(peer)]
                )
        return self._forwarder.on_control(peer, control, now)

    def _on_hello(self, peer: Peer, hello: Hello, now: int) -> list[Effect]:
        message = self._callers.on_hello(peer, hello, now)
        return [SendControl(peer, message), *(self._replies.resume(peer, now) if peer in self._callers else [])]

    def _stranger(self, peer: Peer) -> SendControl:
        return SendControl(peer, Refused("STRANGER", "say Hello first"))

    def _sweep(self, now: int) -> list[Effect]:
        effects: list[Effect] = []
        for client in self._callers.silent(now):
            if not self.leads and self._in_flight.has_messages_of(client):
                self._callers.known_by_jobs(client, now)  # the leader may still be connected to it
            else:
                effects += self._forget_client(client)
        return effects

    def _forget_client(self, client: Peer) -> list[Effect]:
        self._replies.drop(client)
        self._receipts.forget(client)
        return [effect for job in list(self._tables.jobs_of.get(client, {})) for effect in self._forget(job)]

    def _forget_ended(self, client: Peer, ping: Ping) -> list[Effect]:
        """End the jobs that the client's heartbeat no longer lists, in case its `Over` message was lost."""
        jobs = self._tables.jobs_of.get(client)
        if not jobs:
            return []
        still_open = frozenset(ping.open_jobs)
        ended = [job for job in jobs if job.number < ping.next_job and job.number not in still_open]
        return [effect for job in ended for effect in self._job_over(job)]

    def _advance_ordered(self, client: Peer, ping: Ping, now: int) -> list[Effect]:
        """Release the messages in an ordered sink whose predecessors have finished, possibly on another instance."""
        if self._join != "order" or not ping.watermark:
            return []
        effects: list[Effect] = []
        floors = dict(zip(ping.open_jobs, ping.watermark, strict=False))
        for job in self._tables.jobs_of.get(client, ()):
            for table in self._joining.waiting(job):
                if table.floor < floors.get(job.number, 0):
                    table.advance(floors[job.number])
                    effects += self._received_to_join(table, Batch(table.header, table.floor, [], []), now)
        return effects

    def _job_over(self, job: JobId) -> list[Effect]:
        self._tables.end(job)
        return self._forget(job)

    def _answer_who_has(self, client: Peer, asked: WhoHas) -> list[Effect]:
        """Tell the client which of these messages are queued or running here, so that it does not resend them."""
        job = JobId(client, asked.incarnation, asked.number)
        tables = self._tables.of_job(job)
        held_back = self._forwarder.outbox.sequences_of(job)
        has = [
            sequence
            for sequence in asked.sequences
            if sequence in held_back or any(table.is_running(sequence) for table in tables)
        ]
        return [SendControl(client, Has(asked.incarnation, asked.number, tuple(has)))] if has else []

    def _on_cancel(self, message: Cancel) -> list[Effect]:
        """Skip the cancelled messages that have not started, and pass the cancellation on to later stages."""
        job, sequences = message
        effects: list[Effect] = [Abandon(job, frozenset(sequences))]
        self._forwarder.outbox.cancel(job, frozenset(sequences))
        for table in self._tables.of_job(job):
            effects += [SendControl(peer, Cancel(job, tuple(went))) for peer, went in table.cancel(sequences).items()]
        return effects

    def _forget(self, job: JobId) -> list[Effect]:
        """Drop all state of the job. It may reappear if its client was only disconnected."""
        for key in self._tables.forget(job):
            self._joining.forget(key)
        self._results.forget(job)
        self._forwarder.outbox.cancel(job)
        self._replies.forget(job)
        return [Abandon(job)]

    # -- messages in --------------------------------------------------------------------------------------------------

    def _received(self, peer: Peer, batch: Batch, now: int) -> list[Effect]:
        header = batch.header
        if batch.statuses is not None and (returned := _returned_among(batch)):
            self._forwarder.returned(peer, picked(batch, returned), now)
            if len(returned) == len(batch):
                return []
            batch = picked(batch, sorted(set(range(len(batch))).difference(returned)))
        if not self._callers.on_message(peer, now):
            return [self._stranger(peer)]
        receipt = None
        if len(header.route) > 1 and self._callers.is_paced(peer):
            receipt = self._receipts.arrived(peer, header, len(batch))
        if header.is_result or header.leg or header.target.server != self.server or header.job in self._tables.over:
            self.counters.stale += len(batch)
            return []
        if not self.leads:
            # BUSY invites another attempt, since this instance may be the next leader unless it is draining.
            self.counters.turned_away += len(batch)
            table = None
            if header.at_most_once and not header.parts:
                table = self._table_for(header, now)
                table.note_attempts(batch.sequences, batch.attempts)
                batch = picked(batch, table.unrefused(batch.sequences, batch.attempts))
            status = Status.AWAY if self.draining else Status.BUSY
            return self._refuse(table, header, batch.sequences, status, now)
        return self._accept(batch, peer, receipt, now)

    def accept_from_leader(self, batch: Batch, now: int) -> list[Effect]:
        """Accept messages from this worker's leader. No limit applies, because the leader enforces its own."""
        if batch.header.job in self._tables.over or batch.header.target.server != self.server:
            self.counters.stale += len(batch)
            return []
        self._callers.on_relayed_message(batch.header.job.client, now)
        return self._accept(batch, self.leader, None, now)

    def raise_attempts(self, ticket: int, sequences: Sequence[int], attempts: Sequence[int] | None) -> None:
        """Record the attempts that a leader has used for its workers, before it returns these messages.

        The sender then continues from there. Otherwise it would reuse a number that a worker has already refused, and
        that worker would drop the message as a duplicate. Releases up to 0.2.0 accept only their own number.
        """
        accepted = self._in_flight[ticket]
        if accepted.sender is not None and self._callers.is_paced(accepted.sender):
            accepted.table.note_attempts(sequences, attempts)

    def release(self, ticket: int, sequences: Sequence[int], status: Status | None, now: int) -> list[Effect]:
        """Give up messages of an `Invoke` that will not run here. `status` (AWAY or BUSY) is reported unless None."""
        accepted = self._end(ticket, len(sequences), now)
        if status is not None and self._can_return(accepted):
            return self._return(accepted, sequences, status, now)
        return self._give_back(accepted, sequences, status, now)

    def _give_back(self, accepted: Ticket, sequences: Sequence[int], status: Status | None, now: int) -> list[Effect]:
        table, header = accepted.table, accepted.header
        if self._tables.by_key.get(table_key(header)) is not table:
            return []  # the job was forgotten; if its client is back, it has resent them
        waited_for = list(filter(table.is_running, sequences))
        for sequence in waited_for:
            table.unmark_running(sequence)
        if status is None or not waited_for:
            return []
        self.counters.turned_away += len(waited_for)
        return self._refuse(table, header, waited_for, status, now)

    def _table_for(self, header: Header, now: int) -> DedupTable:
        table = self._tables.by_key.get(table_key(header))
        if table is None:
            table = self._tables.begin(header)
            self._callers.known_by_jobs(header.job.client, now)
        return table

    def _accept(self, batch: Batch, sender: Peer | None, receipt: Receipt | None, now: int) -> list[Effect]:
        header = batch.header
        table = self._table_for(header, now)
        table.header = header
        table.advance(batch.watermark)
        if header.at_most_once:
            table.note_attempts(batch.sequences, batch.attempts)
        built_in = header.target.function in BUILT_IN
        if self._joins and self._joining.concerns(header) and not built_in:
            return self._received_to_join(table, batch, now)
        if header.at_most_once and not header.parts:
            batch = picked(batch, table.unrefused(batch.sequences, batch.attempts))

        fresh = table.mark_all_running(batch.sequences)
        effects: list[Effect] = []
        if len(fresh) < len(batch):
            effects += self._answer_again(table, batch, set(fresh), now)
            batch = picked(batch, fresh)
        if header.parts:
            table.note_parts(batch.sequences)
        room = 0 if self._rejects_all_of(header) else self._in_flight.room(header.job.client, self._max_in_flight)
        if header.leg or built_in:
            room = len(batch)
        if len(batch) > room:
            # Accept the part that fits, or a batch larger than the limit would be resent forever.
            rest = picked(batch, list(range(room, len(batch))))
            effects += self._reject(Ticket(header, table, _expires(rest, now), len(rest), rest, sender, None), now)
            batch = picked(batch, list(range(room)))
        return effects + (self._admit(table, batch, now, sender, receipt) if len(batch) else [])

    def _received_to_join(self, table: DedupTable, batch: Batch, now: int) -> list[Effect]:
        """Accept messages in a sink or reducer that joins them, and run those that are now ready."""
        header = batch.header
        join = self._joining.of(header)
        effects: list[Effect] = [*self._joining.follow()]
        text = denial_reason(self._join, header)
        if text:
            fresh = picked(batch, table.mark_all_running(batch.sequences))
            failure = Failure("BAD_REQUEST", "BadRequest", text, "", self.server, header.target.function, self.peer)
            ends = [Status.FAILED] * len(fresh)
            return self._settle(table, header, fresh.sequences, [failure] * len(fresh), ends, None, now)
        join.forget(table.floor)
        if (
            self._joining.is_elsewhere(header)
            or self._rejects_all_of(header)
            or not self._in_flight.room(header.job.client, self._max_in_flight)
        ):
            fits = [i for i, item in enumerate(batch.sequences) if join.knows(header, table, item)]
            rest = sorted(set(range(len(batch))).difference(fits))
            if rest:
                effects += self._reject_to_client(table, picked(batch, rest), now)
            batch = picked(batch, fits)
        joined = join.add_batch(header, table, batch, now)
        self.counters.stale += joined.stale
        for item in joined.again:
            once = Batch(header.of(item), batch.watermark, [item], [b""], batch.remaining)
            effects += self._answer_again(table, once, set(), now)
        for ready in joined.ready:
            effects += self._admit(table, ready, now)
        return effects

    def _hand_back(self, now: int) -> list[Effect]:
        """Reject the messages buffered for a join, because this instance is draining or the job has moved."""
        released = self._joining.release(self._in_flight.table_keys())
        return [effect for table, batch in released for effect in self._reject_to_client(table, batch, now)]

    def _admit(
        self, table: DedupTable, batch: Batch, now: int, sender: Peer | None = None, receipt: Receipt | None = None
    ) -> list[Effect]:
        """Start the messages. Those that ended at an earlier stage pass through, and those that cannot run fail."""
        header = batch.header
        if batch.remaining is not None and batch.remaining <= 0:
            return self._settle(
                table, header, batch.sequences, [b""] * len(batch), [Status.EXPIRED] * len(batch), None, now
            )
        if batch.statuses is not None:
            ended = [i for i, status in enumerate(batch.statuses) if status != Status.OK]
            rest = [i for i, status in enumerate(batch.statuses) if status == Status.OK]
            passed = picked(batch, ended)
            expires = None if batch.remaining is None else now + batch.remaining
            effects = self._settle(table, header, passed.sequences, passed.payloads, passed.statuses, expires, now)
            batch = picked(batch, rest)
            batch.statuses = None
            return effects + (self._admit(table, batch, now, sender, receipt) if rest else [])
        if header.target.function not in self.functions and header.target.function not in BUILT_IN:
            failure = Failure(
                "NO_FUNCTION",
                "NoSuchFunction",
                f"server {self.server!r} has no function {header.target.function!r}; "
                f"it lists {', '.join(self.functions)}",
                server=self.server,
                function=header.target.function,
                instance=self.peer,
            )
            return self._settle(
                table, header, batch.sequences, [failure] * len(batch), [Status.FAILED] * len(batch), None, now
            )
        count = len(batch)
        if header.is_call and not header.leg:
            if batch.remaining is not None and (wait := self.shedder.excessive_wait(header, batch.remaining, now)):
                payloads: list[Payload] = [overloaded(self.server, wait)] * count
                return self._settle(table, header, batch.sequences, payloads, [Status.EXPIRED] * count, None, now)
            self.shedder.count(header, count, now)
        accepted = Ticket(header, table, _expires(batch, now), count, batch, sender, receipt)
        if receipt is not None:
            receipt.held += count
        self._presence.watch(now)
        return [Invoke(self._in_flight.begin(accepted, now), batch, accepted.expires, self._takes_retries(accepted))]

    def _end(self, ticket: int, count: int, now: int, succeeded: int = 0, failed: int = 0) -> Ticket:
        """Record that `count` messages of the ticket have left. `succeeded` and `failed` count those that ran."""
        accepted = self._in_flight.end(ticket, count)
        if accepted.receipt is not None:
            accepted.receipt.succeeded += succeeded
            accepted.receipt.failed += failed
            self._receipts.left(accepted.receipt, count)
        if accepted.header.is_call and not accepted.header.leg:
            self.shedder.count(accepted.header, -count, now, succeeded + failed)
        return accepted

    # -- messages that go back to their sender ------------------------------------------------------------------------

    def withdraw(self, functions: Container[str] | None = None) -> list[Effect]:
        """Return all messages that have not started to their senders, or only those for these functions."""
        return [
            Withdraw(ticket)
            for ticket, accepted in self._in_flight.tickets()
            if (functions is None or accepted.header.target.function in functions)
            and (self._can_return(accepted) or (functions is not None and self._can_refuse(accepted)))
        ]

    def _recall(self, sender: Peer, recall: Recall) -> list[Effect]:
        tickets = (
            (ticket, accepted.left)
            for ticket, accepted in self._in_flight.tickets()
            if accepted.sender == sender and recall.flow in (0, accepted.header.flow) and self._can_return(accepted)
        )
        return list(withdrawals(tickets, recall))

    def _can_return(self, accepted: Ticket) -> bool:
        """Whether the sender can give these messages to another instance, without earlier stages running again."""
        header = accepted.header
        if self._join == "order" or (header.at_most_once and header.parts):
            return False  # parts have no attempt numbers, so a duplicate of a returned one could run twice
        if header.leg:
            return self.leader_takes_back and accepted.sender == self.leader
        return header.stage == 0 or self._callers.takes_back(accepted.sender)

    def _can_refuse(self, accepted: Ticket) -> bool:
        """Whether the client can send these messages again from the start of their route."""
        return self._join != "order" and not accepted.header.leg and not accepted.header.at_most_once

    def _takes_retries(self, accepted: Ticket) -> bool:
        return self._can_return(accepted) and bool(accepted.header.leg or self._callers.takes_back(accepted.sender))

    def _reject(self, accepted: Ticket, now: int) -> list[Effect]:
        """Reject new messages. If their client is the cause, it is told instead of the previous stage."""
        client = accepted.header.job.client
        if self._can_return(accepted) and not (self._callers.is_gone(client) or self._replies.has_enough(client)):
            return self._return(accepted, accepted.batch.sequences, Status.AWAY if self.draining else Status.BUSY, now)
        return self._reject_to_client(accepted.table, accepted.batch, now)

    def _return(
        self, accepted: Ticket, sequences: Sequence[int], status: Status, now: int, retry: Retry | None = None
    ) -> list[Effect]:
        """Return messages to their sender. Those for a later stage carry their payloads, which it may have dropped."""
        table = accepted.table
        if self._tables.by_key.get(table_key(accepted.header)) is not table:
            return []
        header = latest_leg(table, accepted.header)
        wanted = list(filter(table.is_running, sequences))
        for sequence in wanted:
            table.unmark_running(sequence)
        if retry is None:
            self.counters.turned_away += len(wanted)
        items = list(sequences) if header.leg else wanted  # a leader counts cancelled messages until it is told
        if not items or (header.leg and not self.leader_takes_back):
            return []
        if not header.leg and (
            header.stage == 0 or accepted.header.leg or not self._callers.takes_back(accepted.sender)
        ):
            return self._refuse(table, header, items, status, now, retry if header.stage == 0 else None)
        attempts = table.refuse(items) if header.at_most_once else None
        batch = Batch(header, 0, items, [b""] * len(items), None, attempts, [status] * len(items))
        batch.tries, batch.delay = retry or (accepted.batch.tries, 0)
        if header.leg:
            batch.header, batch.statuses = header.on(Leg.FROM_WORKER, header.term), [Status.BUSY] * len(items)
            return self._to_leader(batch)
        assert accepted.sender is not None, "takes_back is false without a sender"
        payload_of = dict(zip(accepted.batch.sequences, accepted.batch.payloads, strict=True))
        batch.payloads = [payload_of[item] for item in items]
        batch.remaining = None if accepted.expires is None else max(0, accepted.expires - now)
        return [Send(accepted.sender, batch)]

    def _bounced(self, event: Bounced, now: int) -> list[Effect]:
        batch, header = event.batch, event.batch.header
        if header.is_result:
            self._replies.bounced(event, now)
            return []
        returned = _returned_among(batch)
        if not returned:
            return self._forwarder.bounced(event.peer, batch, now)
        table = self._tables.by_key.get(table_key(header))
        effects = self._refuse(table, header, picked(batch, returned).sequences, Status.BUSY, now)
        rest = picked(batch, sorted(set(range(len(batch))).difference(returned)))
        return effects + (self._forwarder.bounced(event.peer, rest, now) if rest else [])

    def _abandons_at_most_once(self, effect: Effect) -> bool:
        """Whether the effect would reject at-most-once messages, which would make their client resend them."""
        return isinstance(effect, Abandon) and self._in_flight.has_at_most_once(effect.job)

    def _rejects_all_of(self, header: Header) -> bool:
        # The client's state is ignored on a worker, whose leader may still be connected to the client. It is also
        # ignored for at-most-once messages, because rejecting one would make the client send it again.
        client = header.job.client
        if header.target.function in self._in_flight.unable.functions and self._can_reject_later:
            return True
        has_enough = self._callers.is_gone(client) or self._replies.has_enough(client)
        return self.draining or (self.leads and not header.at_most_once and has_enough)

    def _reject_to_client(self, table: DedupTable, batch: Batch, now: int) -> list[Effect]:
        """Reject messages. Even a later stage tells the client directly, because the client decides when to resend."""
        for sequence in batch.sequences:
            table.unmark_running(sequence)
        self.counters.turned_away += len(batch)
        status = Status.AWAY if self.draining else Status.BUSY
        return self._refuse(table, batch.header, batch.sequences, status, now)

    def _refuse(
        self,
        table: DedupTable | None,
        header: Header,
        sequences: Sequence[int],
        status: Status,
        now: int,
        retry: Retry | None = None,
    ) -> list[Effect]:
        """Send a rejection to the client.

        A later stage puts its name in the payload, because the stages before it have already run. For at-most-once
        messages the rejection carries the attempt number, and any duplicate of that attempt is rejected too.
        """
        attempts = None
        if table is not None and header.at_most_once and not header.parts:
            attempts = table.refuse(sequences)
        count = len(sequences)
        later = str(header.target).encode() if header.stage else b""
        batch = Batch(header.at(len(header.route)), 0, sequences, [later] * count, None, attempts, [status] * count)
        if retry is not None:
            batch.tries, batch.delay = retry
        return self._replies.send(batch, now) if count else []

    def _answer_again(self, table: DedupTable, batch: Batch, fresh: set[int], now: int) -> list[Effect]:
        """Answer duplicates from the dedup table. Those that are still running are ignored."""
        self.counters.duplicates += len(batch) - len(fresh)
        remaining = None if batch.remaining is None else now + batch.remaining
        ended: dict[Peer | None, tuple[list[int], list[Payload], list[int]]] = {}
        under_way = self._results.being_sent(table)
        for i, sequence in enumerate(batch.sequences):
            answer = None if i in fresh or sequence in under_way else table.cached_answer(sequence)
            if answer is not None:
                sequences, payloads, statuses = ended.setdefault(table.last_sent_to(sequence), ([], [], []))
                sequences.append(sequence)
                payloads.append(answer.payload)
                statuses.append(answer.status)
        return [
            effect
            for before, columns in ended.items()
            for effect in self._results.forward(table, batch.header, *columns, remaining, now, before, batch.deaths)
        ]

    # -- results out --------------------------------------------------------------------------------------------------

    def _finished(self, event: Finished, now: int) -> list[Effect]:
        count = len(event.sequences)
        effects: list[Effect] = []
        sequences, payloads, statuses = event.sequences, event.payloads, event.statuses
        if statuses is None:
            accepted = self._end(event.ticket, count, now, count)
        else:
            failed = statuses.count(Status.FAILED)
            retried = sum(isinstance(payload, Retry) for payload in payloads) if Status.BUSY in statuses else 0
            self.counters.failed += failed
            count -= statuses.count(Status.EXPIRED) + statuses.count(Status.CANCELLED) + statuses.count(Status.BUSY)
            accepted = self._end(event.ticket, len(statuses), now, count - failed, failed + retried)
            if Status.CANCELLED in statuses or Status.BUSY in statuses:
                effects = self._not_ended(accepted, event, statuses, now)
                kept = [i for i, status in enumerate(statuses) if status not in (Status.CANCELLED, Status.BUSY)]
                sequences = [sequences[i] for i in kept]
                payloads, statuses = [payloads[i] for i in kept], [statuses[i] for i in kept]
        header = accepted.header
        if sequences:
            self._in_flight.progress_at = now
        self.counters.handled += count
        table = self._tables.by_key.get(table_key(header))
        if table is None or not sequences:
            return effects
        effects += self._settle(table, header, sequences, payloads, statuses, accepted.expires, now)
        if (
            self._replies.has_enough(header.job.client)
            and self._can_reject_later
            and not self._in_flight.has_at_most_once(header.job)
        ):
            effects.append(Abandon(header.job, is_over=False))
        return effects

    def _not_ended(self, accepted: Ticket, event: Finished, statuses: list[int], now: int) -> list[Effect]:
        """Handle the messages of the event that were abandoned or withdrawn, or are to be retried."""
        effects: list[Effect] = []
        skipped: list[int] = []
        withdrawn: list[int] = []
        for sequence, payload, status in zip(event.sequences, event.payloads, statuses, strict=True):
            if isinstance(payload, Retry):
                effects += self._return(accepted, [sequence], Status.BUSY, now, payload)
            elif status in (Status.CANCELLED, Status.BUSY):
                (withdrawn if status == Status.BUSY else skipped).append(sequence)
        if withdrawn:
            effects += self._return(accepted, withdrawn, Status.AWAY if self.draining else Status.BUSY, now)
        return effects + (self._skipped(accepted, skipped, now) if skipped else [])

    def _skipped(self, accepted: Ticket, sequences: list[int], now: int) -> list[Effect]:
        """Handle messages that were abandoned before they started.

        A client that still wants them was only disconnected, and is told to resend them.
        """
        if not accepted.header.leg:
            return self._give_back(accepted, sequences, Status.AWAY if self.draining else Status.BUSY, now)
        if self._tables.by_key.get(table_key(accepted.header)) is not accepted.table:
            return []
        nothing: list[Payload] = [b""] * len(sequences)
        # Tell the leader, or it would count them as running here forever.
        return self._settle(
            accepted.table, accepted.header, sequences, nothing, [Status.EXPIRED] * len(sequences), None, now
        )

    def _settle(
        self,
        table: DedupTable,
        header: Header,
        sequences: Sequence[int],
        payloads: list[Payload],
        statuses: Sequence[int] | None,
        expires: int | None,
        now: int,
    ) -> list[Effect]:
        """Cache the outcomes of messages and forward them.

        The outcome of a message that the client no longer wants is dropped, unless it goes to a leader, which would
        otherwise count the message as running forever.
        """
        kept = table.answer_all(sequences, payloads, statuses)
        if self._pack is not None:
            # A repeated request may fold a different range of messages, and the client would always reject the old
            # table.
            table.forget(sequences)
        elif self._join == "arrival":
            self._tables.bound(header, sequences, payloads)
        if statuses is not None:
            self.counters.expired += sum(1 for status in statuses if status == Status.EXPIRED)
        if len(kept) < len(sequences) and not latest_leg(table, header).leg:
            self.counters.stale += len(sequences) - len(kept)
            sequences = [sequences[i] for i in kept]
            payloads = [payloads[i] for i in kept]
            statuses = None if statuses is None else [statuses[i] for i in kept]
        if not sequences:
            return []
        return self._results.forward(table, header, sequences, payloads, statuses, expires, now, None)

    def _to_leader(self, batch: Batch) -> list[Effect]:
        return [] if self.leader is None else [Send(self.leader, batch)]

    def _tables_behind(self, header: Header) -> list[DedupTable]:
        """Return the dedup tables of the stages that produce results for this header, if the job is still known."""
        before = stages_before(header.route, header.stage)
        tables = (self._tables.by_key.get((header.job, stage, TaskKind.RUN)) for stage in before)
        return [table for table in tables if table is not None]

    def died_with(self, worker: Peer, messages: Iterable[tuple[JobId, int]]) -> list[Effect]:
        """Tell clients that one of this leader's workers died holding these messages."""
        return self._losses.died_with(worker, messages)


def _expires(batch: Batch, now: int) -> int | None:
    return None if batch.remaining is None else now + batch.remaining


def _returned_among(batch: Batch) -> list[int]:
    """Return the indices of the messages that an instance is returning to the stage before it."""
    if batch.statuses is None or batch.header.is_result:
        return []
    return [index for index, status in enumerate(batch.statuses) if status in (Status.BUSY, Status.AWAY)]
