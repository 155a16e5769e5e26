"""Rejects messages that an instance will not run, and returns them to a sender that can choose another instance."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Container, Sequence

from palm.core.delivery.dedup import DedupTable
from palm.core.effect import Effect, Send, SendControl, Withdraw
from palm.core.message import (
    Batch,
    Declined,
    Direction,
    Header,
    Peer,
    Recall,
    Retry,
    Status,
)
from palm.core.peers.callers import Callers
from palm.core.server.dedup_tables import DedupTables, table_key
from palm.core.server.in_flight import AcceptedBatch, InFlight, withdrawals
from palm.core.server.replies import Replies
from palm.core.server.state import ServerState


@dataclass(eq=False, repr=False)
class Rejections:
    """Decides whether this instance may send messages back without running them, and chooses the peer to send them to.

    A server instance sends messages back when it is full, is draining or cannot run their function. Messages are also
    sent back when their sender requests it, and when their function needs a retry. If possible, messages go back to the
    process that sent them, so that the earlier stages of the route need not run again. If the sender cannot take the
    messages back, the client is notified instead, and resends them from the start of the route.
    """

    _state: ServerState
    _tables: DedupTables
    _in_flight: InFlight
    _callers: Callers
    _replies: Replies

    def applies_to(self, header: Header) -> bool:
        """Whether all new messages with this header must be rejected even if the instance has free capacity, for
        example because it is draining.
        """
        # A worker ignores whether the client is connected and reading, because its leader may still be connected to the
        # client. The client's state is also ignored for at-most-once messages, because rejecting one would make the
        # client send it again.
        if header.target.function in self._in_flight.unable.functions and self._state.can_reject_later:
            return True
        return self._state.draining or (
            self._state.accepts_from_clients and not header.at_most_once and self._is_stalled(header.job.client)
        )

    def _is_stalled(self, client: Peer) -> bool:
        return self._callers.has_departed(client) or self._replies.is_backlogged(client)

    def withdraw(self, functions: Container[str] | None = None) -> list[Effect]:
        """Withdraw all unstarted messages, so that they can be returned to their senders. If `functions` is given,
        withdraw only the messages for those functions.
        """
        return [
            Withdraw(invoke_id)
            for invoke_id, accepted in self._in_flight.batches()
            if (functions is None or accepted.header.target.function in functions)
            and (self.can_return(accepted) or (functions is not None and self._can_client_resend(accepted)))
        ]

    def recall(self, sender: Peer, recall: Recall) -> list[Effect]:
        """Withdraw unstarted messages because their sender has asked for them back."""
        batches = [
            (invoke_id, accepted)
            for invoke_id, accepted in self._in_flight.batches()
            if accepted.sender == sender and recall.flow in (0, accepted.header.flow) and self.can_return(accepted)
        ]
        if recall.number:
            return [
                Withdraw(invoke_id, sequence=recall.sequence)
                for invoke_id, accepted in batches
                if accepted.header.job.number == recall.number and recall.sequence in accepted.batch.sequences
            ]
        return list(withdrawals(((invoke_id, accepted.unfinished) for invoke_id, accepted in batches), recall))

    def can_return(self, accepted: AcceptedBatch) -> bool:
        """Whether the sender could redirect these messages to another instance, so that the earlier stages of the route
        would not have to run again.
        """
        return self.can_return_to(accepted.sender, accepted.header)

    def can_return_to(self, sender: Peer | None, header: Header) -> bool:
        if self._state.join == "order" or (header.at_most_once and header.parts):
            return False  # parts have no attempt numbers, so a duplicate of a returned one could run twice
        if header.direction:
            return self._state.can_return_to_leader(header) and self._state.works_for(sender)
        return header.stage == 0 or self._callers.accepts_returns(sender)

    def _can_client_resend(self, accepted: AcceptedBatch) -> bool:
        """Whether the client can send these messages again from the start of their route."""
        return self._state.join != "order" and not accepted.header.direction and not accepted.header.at_most_once

    def sender_handles_retries(self, accepted: AcceptedBatch) -> bool:
        """Whether the sender, rather than this instance, schedules the retries of these messages."""
        return self.can_return(accepted) and bool(
            accepted.header.direction or self._callers.accepts_returns(accepted.sender)
        )

    def reject(self, accepted: AcceptedBatch, now: int) -> list[Effect]:
        """Reject newly arrived messages. If the messages are rejected because their client is disconnected or not
        reading results, the rejection is sent to the client instead of to the previous stage.
        """
        header, batch = accepted.header, accepted.batch
        is_client_stalled = self._is_stalled(header.job.client) and not header.direction
        if is_client_stalled or not (self.can_return(accepted) or self._can_return_on_arrival(accepted)):
            return self.reject_to_client(accepted.table, batch, now) + self.decline(accepted.sender, batch)
        return self.return_to_sender(accepted, batch.sequences, self._state.rejection_status, now)

    def _can_return_on_arrival(self, accepted: AcceptedBatch) -> bool:
        """Whether messages that have only just arrived can be returned, although accepted ones could not.

        A draining sender does not exit before their arrival is confirmed. A draining instance rejects every duplicate
        too, so it needs no attempt numbers for at-most-once parts.
        """
        header = accepted.header
        if header.direction or accepted.sender not in self._callers:
            return False
        return self._state.draining or not (header.at_most_once and header.parts)

    def decline(self, sender: Peer | None, batch: Batch, *, has_moved: bool = False) -> list[Effect]:
        """Tell an earlier stage not to resend these messages here, if this instance drains or their job has moved."""
        header = batch.header
        if sender is None or header.direction or not header.stage or not (self._state.draining or has_moved):
            return []
        return [SendControl(sender, Declined(header.job, tuple(sorted(set(map(int, batch.sequences)))), header.stage))]

    def return_to_sender(
        self, accepted: AcceptedBatch, sequences: Sequence[int], status: Status, now: int, retry: Retry | None = None
    ) -> list[Effect]:
        """Return messages to the process that sent them. If the sender is an earlier stage of the route, the payloads
        are sent back too, because that stage may have discarded them.
        """
        table = accepted.table
        if self._tables.by_key.get(table_key(accepted.header)) is not table:
            return []
        header = self._state.with_latest_sender(table, accepted.header)
        if retry is not None and table.taken_over.issuperset(sequences):
            header = table.readdress(header)
        running = list(filter(table.unmark_running, sequences))
        if retry is None:
            self._state.counters.rejected += len(running)
        # A leader counts cancelled messages until it gets a reply.
        items = list(sequences) if header.direction else running
        if not items or (header.direction and not self._state.can_return_to_leader(header)):
            return []
        # A sender that has begun to drain since it recalled the messages is still waiting for them.
        is_recalled = retry is None and accepted.sender in self._callers
        accepts_returns = self._callers.accepts_returns(accepted.sender) or is_recalled
        if not header.direction and (header.stage == 0 or accepted.header.direction or not accepts_returns):
            return self.send_rejection(table, header, items, status, now, retry if header.stage == 0 else None)
        attempts = table.mark_rejected(items) if header.at_most_once and not header.parts else None
        batch = Batch(header, 0, items, [b""] * len(items), None, attempts, [status] * len(items))
        batch.tries, batch.delay, batch.is_answer = retry or Retry(accepted.batch.tries, 0)
        if header.direction:
            batch.header, batch.statuses = (
                header.with_direction(Direction.FROM_WORKER, header.term),
                [Status.BUSY] * len(items),
            )
            return self._state.send_to_leader(batch)
        assert accepted.sender is not None, "messages are returned only if there is a sender"
        payload_of = dict(zip(accepted.batch.sequences, accepted.batch.payloads, strict=True))
        batch.payloads = [payload_of[item] for item in items]
        batch.remaining = None if accepted.expires is None else max(0, accepted.expires - now)
        return [Send(accepted.sender, batch)]

    def release_to_client(
        self, accepted: AcceptedBatch, sequences: Sequence[int], status: Status | None, now: int
    ) -> list[Effect]:
        """Remove unstarted messages from the deduplication table. If `status` is not None, also tell the client that
        the messages were rejected, giving `status` as the reason.
        """
        table, header = accepted.table, accepted.header
        if self._tables.by_key.get(table_key(header)) is not table:
            return []  # the job was forgotten; if its client is back, it has resent them
        running = list(filter(table.unmark_running, sequences))
        if status is None or not running:
            return []
        self._state.counters.rejected += len(running)
        return self.send_rejection(table, header, running, status, now)

    def reject_to_client(self, table: DedupTable, batch: Batch, now: int) -> list[Effect]:
        """Reject messages, and send the rejection directly to their client. Earlier stages of the route are bypassed,
        because the client decides when to resend the messages.
        """
        for sequence in batch.sequences:
            table.unmark_running(sequence)
        self._state.counters.rejected += len(batch)
        status = self._state.rejection_status
        return self.send_rejection(table, batch.header, batch.sequences, status, now)

    def send_rejection(
        self,
        table: DedupTable | None,
        header: Header,
        sequences: Sequence[int],
        status: Status,
        now: int,
        retry: Retry | None = None,
    ) -> list[Effect]:
        """Send a rejection of the messages to their client.

        If the rejecting stage is not the first stage of the route, the rejection's payload contains the stage's name.
        From that name, the client can tell that earlier stages have already run. For at-most-once messages, the
        rejection includes the delivery attempt number, and any later duplicate of that attempt is rejected too.
        """
        attempts = None
        if table is not None and header.at_most_once:
            # Parts need the number too: an earlier stage may have raised it, and ignores a resend with a lower one.
            attempts = table.attempts(sequences) if header.parts else table.mark_rejected(sequences)
        count = len(sequences)
        stage_name = str(header.target).encode() if header.stage else b""
        batch = Batch(
            header.at_stage(len(header.route)), 0, sequences, [stage_name] * count, None, attempts, [status] * count
        )
        if retry is not None:
            batch.tries, batch.delay, batch.is_answer = retry
        return self._replies.send(batch, now) if count else []
