"""Handles the outcomes of the messages that an instance has accepted."""

from __future__ import annotations

from typing import Sequence

from palm.core.delivery.dedup import DedupTable
from palm.core.effect import Abandon, Effect
from palm.core.event import (
    Finished,
)
from palm.core.message import (
    Batch,
    Header,
    Payload,
    Peer,
    Retry,
    Status,
)
from palm.core.server.dedup_tables import DedupTables, table_key
from palm.core.server.in_flight import InFlight, Ticket
from palm.core.server.receipts import Receipts
from palm.core.server.rejections import Rejections
from palm.core.server.replies import Replies
from palm.core.server.results import ResultSender, latest_leg
from palm.core.server.shedding import Shedder
from palm.core.server.state import ServerState


class Completion:
    """Frees the capacity that finished messages used, caches their outcomes, and forwards the outcomes.

    Messages that user code did not run, and messages that need a retry, are handed to the `Rejections` class, which
    returns them to their sender.
    """

    def __init__(
        self,
        state: ServerState,
        tables: DedupTables,
        in_flight: InFlight,
        replies: Replies,
        receipts: Receipts,
        results: ResultSender,
        shedder: Shedder,
        rejections: Rejections,
    ) -> None:
        self._state = state
        self._tables = tables
        self._in_flight = in_flight
        self._replies = replies
        self._receipts = receipts
        self._results = results
        self._shedder = shedder
        self._rejections = rejections

    def on_finished(self, event: Finished, now: int) -> list[Effect]:
        """Handle the outcomes that user code has reported for some messages of an accepted batch."""
        count = len(event.sequences)
        effects: list[Effect] = []
        sequences, payloads, statuses = event.sequences, event.payloads, event.statuses
        if statuses is None:
            accepted = self.end(event.invoke_id, count, now, count)
        else:
            failed = statuses.count(Status.FAILED)
            retried = sum(isinstance(payload, Retry) for payload in payloads) if Status.BUSY in statuses else 0
            self._state.counters.failed += failed
            count -= statuses.count(Status.EXPIRED) + statuses.count(Status.CANCELLED) + statuses.count(Status.BUSY)
            accepted = self.end(event.invoke_id, len(statuses), now, count - failed, failed + retried)
            if Status.CANCELLED in statuses or Status.BUSY in statuses:
                effects = self._not_ended(accepted, event, statuses, now)
                kept = [i for i, status in enumerate(statuses) if status not in (Status.CANCELLED, Status.BUSY)]
                sequences = [sequences[i] for i in kept]
                payloads, statuses = [payloads[i] for i in kept], [statuses[i] for i in kept]
        header = accepted.header
        if sequences:
            self._in_flight.progress_at = now
        self._state.counters.handled += count
        table = self._tables.by_key.get(table_key(header))
        if table is None or not sequences:
            return effects
        effects += self.settle(table, header, sequences, payloads, statuses, accepted.expires, now)
        return effects + self.pause_if_unread(header)

    def pause_if_unread(self, header: Header) -> list[Effect]:
        """Abandon the job's unstarted messages if too many results are buffered for a client that is not reading
        them.
        """
        if (
            self._replies.has_enough(header.job.client)
            and self._state.can_reject_later
            and not self._in_flight.has_at_most_once(header.job)
        ):
            return [Abandon(header.job, is_over=False)]
        return []

    def release(self, invoke_id: int, sequences: Sequence[int], status: Status | None, now: int) -> list[Effect]:
        """Remove accepted messages that will not run on this instance. The sender of the messages is notified with
        `status` (AWAY or BUSY), unless `status` is None.
        """
        accepted = self.end(invoke_id, len(sequences), now)
        if status is not None and self._rejections.can_return(accepted):
            return self._rejections.return_to_sender(accepted, sequences, status, now)
        return self._rejections.give_back(accepted, sequences, status, now)

    def end(self, invoke_id: int, count: int, now: int, succeeded: int = 0, failed: int = 0) -> Ticket:
        """Record that this instance no longer holds `count` messages of the accepted batch whose id is `invoke_id`.
        `succeeded` and `failed` count the messages for which the user's function ran.
        """
        accepted = self._in_flight.end(invoke_id, count)
        if accepted.receipt is not None:
            accepted.receipt.succeeded += succeeded
            accepted.receipt.failed += failed
            self._receipts.left(accepted.receipt, count)
        if accepted.header.is_call and not accepted.header.direction:
            self._shedder.count(accepted.header, -count, now, succeeded + failed)
        return accepted

    def _not_ended(self, accepted: Ticket, event: Finished, statuses: list[int], now: int) -> list[Effect]:
        """Handle the messages in a `Finished` event that have no final outcome, because they were abandoned, were
        withdrawn or need a retry.
        """
        effects: list[Effect] = []
        skipped: list[int] = []
        withdrawn: list[int] = []
        for sequence, payload, status in zip(event.sequences, event.payloads, statuses, strict=True):
            if isinstance(payload, Retry):
                effects += self._rejections.return_to_sender(accepted, [sequence], Status.BUSY, now, payload)
            elif status in (Status.CANCELLED, Status.BUSY):
                (withdrawn if status == Status.BUSY else skipped).append(sequence)
        if withdrawn:
            effects += self._rejections.return_to_sender(accepted, withdrawn, self._state.rejection_status, now)
        return effects + (self._skipped(accepted, skipped, now) if skipped else [])

    def _skipped(self, accepted: Ticket, sequences: list[int], now: int) -> list[Effect]:
        """Handle messages that were abandoned before they started.

        If the client was only temporarily disconnected and still needs the messages, the client is asked to resend
        them.
        """
        if not accepted.header.direction:
            return self._rejections.give_back(accepted, sequences, self._state.rejection_status, now)
        if self._tables.by_key.get(table_key(accepted.header)) is not accepted.table:
            return []
        nothing: list[Payload] = [b""] * len(sequences)
        # Report the messages to the leader. Otherwise the leader would count them as running on this worker forever.
        return self.settle(
            accepted.table, accepted.header, sequences, nothing, [Status.EXPIRED] * len(sequences), None, now
        )

    def settle(
        self,
        table: DedupTable,
        header: Header,
        sequences: Sequence[int],
        payloads: list[Payload],
        statuses: Sequence[int] | None,
        expires: int | None,
        now: int,
    ) -> list[Effect]:
        """Cache the outcomes of messages and forward the outcomes.

        An outcome that the client no longer needs is dropped. A worker sends even an unneeded outcome to its leader,
        because the leader would otherwise count the message as running forever.
        """
        kept = table.answer_all(sequences, payloads, statuses)
        if self._state.pack is not None:
            # Do not cache the partial results of a reduction. A repeated request may combine a different range of
            # messages, and the client would reject the cached result every time.
            table.forget(sequences)
        elif self._state.join == "arrival":
            self._tables.bound(header, sequences, payloads)
        if statuses is not None:
            self._state.counters.expired += sum(1 for status in statuses if status == Status.EXPIRED)
        if len(kept) < len(sequences) and not latest_leg(table, header).direction:
            self._state.counters.stale += len(sequences) - len(kept)
            sequences = [sequences[i] for i in kept]
            payloads = [payloads[i] for i in kept]
            statuses = None if statuses is None else [statuses[i] for i in kept]
        if not sequences:
            return []
        return self._results.forward(table, header, sequences, payloads, statuses, expires, now, None)

    def answer_again(self, table: DedupTable, batch: Batch, fresh: set[int], now: int) -> list[Effect]:
        """Answer duplicate messages with their cached outcomes from the deduplication table. Duplicates of messages
        that are still running are ignored.
        """
        self._state.counters.duplicates += len(batch) - len(fresh)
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
