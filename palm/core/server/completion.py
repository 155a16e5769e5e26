"""Handles the outcomes of the messages that an instance has accepted."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Sequence

from palm.core.delivery.dedup import DedupTable
from palm.core.delivery.quarantine import deaths_at_later_stages
from palm.core.delivery.stage_inputs import with_stage_input
from palm.core.effect import Abandon, Effect, Invoke
from palm.core.event import (
    Finished,
)
from palm.core.message import (
    Batch,
    Death,
    Failure,
    Header,
    Payload,
    Peer,
    Retry,
    Status,
    count_answers,
    count_stopped,
    select_messages,
    select_outcomes,
)
from palm.core.server.dedup_tables import DedupTables, table_key
from palm.core.server.done_reports import DoneReporter
from palm.core.server.in_flight import AcceptedBatch, InFlight
from palm.core.server.rejections import Rejections
from palm.core.server.replies import Replies
from palm.core.server.results import ResultSender
from palm.core.server.shedding import Shedder
from palm.core.server.state import ServerState


@dataclass(eq=False, repr=False)
class Completion:
    """Frees the capacity that finished messages used, caches their outcomes, and forwards the outcomes.

    Messages that user code did not run, and messages that need a retry, are handed to the `Rejections` class, which
    returns them to their sender.
    """

    _state: ServerState
    _tables: DedupTables
    _in_flight: InFlight
    _replies: Replies
    _done_reporter: DoneReporter
    _results: ResultSender
    _shedder: Shedder
    _rejections: Rejections

    def on_finished(self, event: Finished, now: int) -> list[Effect]:
        """Handle the outcomes that user code has reported for some messages of an accepted batch."""
        count = len(event.sequences)
        effects: list[Effect] = []
        sequences, payloads, statuses = event.sequences, event.payloads, event.statuses
        if statuses is None:
            accepted = self.free_capacity(event.invoke_id, count, now, count)
        else:
            failed = statuses.count(Status.FAILED)
            failed -= failed and count_stopped(payloads) + count_answers(payloads)
            retried = sum(map(_is_retried_fault, payloads)) if Status.BUSY in statuses else 0
            stored = failed and sum(map(_is_stored_fault, payloads))
            self._state.counters.failed += failed - stored  # a task whose retry is stored has not failed yet
            count -= statuses.count(Status.EXPIRED) + statuses.count(Status.CANCELLED) + statuses.count(Status.BUSY)
            accepted = self.free_capacity(event.invoke_id, len(statuses), now, count - failed, failed + retried)
            if Status.DEAD_LETTERED in statuses:
                outcomes = zip(sequences, payloads, statuses, strict=True)
                payloads = [with_stage_input(accepted.batch, *outcome) for outcome in outcomes]
            if Status.CANCELLED in statuses or Status.BUSY in statuses:
                effects = self._return_unfinished(accepted, event, statuses, now)
                final_indices = [
                    i for i, status in enumerate(statuses) if status not in (Status.CANCELLED, Status.BUSY)
                ]
                sequences, payloads, statuses = select_outcomes(sequences, payloads, statuses, final_indices)
        header = accepted.header
        if sequences:
            self._in_flight.progress_at = now
        self._state.counters.handled += count
        table = self._tables.by_key.get(table_key(header))
        # If the job was forgotten, its function may have stopped early, even though the client has since come back.
        if table is not accepted.table or not sequences:
            return effects
        deaths = accepted.batch.deaths and deaths_at_later_stages(header, accepted.batch.deaths)
        effects += self.cache_and_forward(table, header, sequences, payloads, statuses, accepted.expires, now, deaths)
        return effects + self.pause_if_unread(header)

    def pause_if_unread(self, header: Header) -> list[Effect]:
        """Abandon the job's unstarted messages if too many results are buffered for a client that is not reading
        them.
        """
        if (
            self._replies.is_backlogged(header.job.client)
            and self._state.can_reject_later
            and not self._in_flight.has_at_most_once(header.job)
        ):
            return [Abandon(header.job, is_over=False)]
        return []

    def release(
        self, invoke_id: int, sequences: Sequence[int], status: Status | None, now: int, tries: int = 0
    ) -> list[Effect]:
        """Remove accepted messages that will not run on this instance. The sender of the messages is notified with
        `status` (AWAY or BUSY), unless `status` is None. `tries` says how often their function has raised.
        """
        accepted = self.free_capacity(invoke_id, len(sequences), now)
        if status is not None and self._rejections.can_return(accepted):
            # Without the new count, the sender would take the messages for unstarted, and reset their retries.
            retry = Retry(tries, 0) if tries > accepted.batch.tries else None
            return self._rejections.return_to_sender(accepted, sequences, status, now, retry)
        return self._rejections.release_to_client(accepted, sequences, status, now)

    def free_capacity(self, invoke_id: int, count: int, now: int, succeeded: int = 0, failed: int = 0) -> AcceptedBatch:
        """Record that this instance no longer holds `count` messages of the accepted batch whose id is `invoke_id`.
        `succeeded` and `failed` count the messages for which the user's function ran.
        """
        accepted = self._in_flight.finish_messages(invoke_id, count)
        if accepted.done_counter is not None:
            accepted.done_counter.succeeded += succeeded
            accepted.done_counter.failed += failed
            self._done_reporter.record_finished(accepted.done_counter, count)
        if accepted.header.is_call and not accepted.header.direction:
            self._shedder.adjust_count(accepted.header, -count, now, succeeded + failed)
        return accepted

    def _return_unfinished(
        self, accepted: AcceptedBatch, event: Finished, statuses: Sequence[int], now: int
    ) -> list[Effect]:
        """Handle the messages in a `Finished` event that have no final outcome, because they were abandoned, were
        withdrawn or need a retry.
        """
        effects: list[Effect] = []
        skipped: list[int] = []
        withdrawn: list[int] = []
        for sequence, payload, status in zip(event.sequences, event.payloads, statuses, strict=True):
            if isinstance(payload, Retry):
                effects += self._retry(accepted, sequence, payload, now)
            elif status in (Status.CANCELLED, Status.BUSY):
                (withdrawn if status == Status.BUSY else skipped).append(sequence)
        if withdrawn:
            effects += self._rejections.return_to_sender(accepted, withdrawn, self._state.rejection_status, now)
        return effects + (self._on_abandoned(accepted, skipped, now) if skipped else [])

    def _retry(self, accepted: AcceptedBatch, sequence: int, retry: Retry, now: int) -> list[Effect]:
        """Return a message to its sender for another try, or retry it here if the earlier stage has begun to drain.

        The client could only resend it from the start of its route, where the cached results may have left.
        """
        header, table = accepted.header, accepted.table
        is_wanted = self._tables.by_key.get(table_key(header)) is table and table.is_running(sequence)
        if header.direction or self._rejections.can_return(accepted) or not is_wanted:
            return self._rejections.return_to_sender(accepted, [sequence], Status.BUSY, now, retry)
        batch = select_messages(accepted.batch, [accepted.batch.sequences.index(sequence)])
        batch.tries = retry.tries
        if header.is_call:
            self._shedder.adjust_count(header, 1, now)
        again = AcceptedBatch(header, table, accepted.expires, 1, batch, accepted.sender, None)
        invoke_id = self._in_flight.add_batch(again, now)
        return [Invoke(invoke_id, batch, accepted.expires, returnable=False, backoff_ns=retry.delay)]

    def _on_abandoned(self, accepted: AcceptedBatch, sequences: list[int], now: int) -> list[Effect]:
        """Handle messages that were abandoned before they started.

        If the client was only temporarily disconnected and still needs the messages, the client is asked to resend
        them.
        """
        if not accepted.header.direction:
            return self._rejections.release_to_client(accepted, sequences, self._state.rejection_status, now)
        if self._tables.by_key.get(table_key(accepted.header)) is not accepted.table:
            return []
        empty_payloads: list[Payload] = [b""] * len(sequences)
        # Report the messages to the leader. Otherwise the leader would count them as running on this worker forever.
        return self.cache_and_forward(
            accepted.table, accepted.header, sequences, empty_payloads, [Status.EXPIRED] * len(sequences), None, now
        )

    def cache_and_forward(
        self,
        table: DedupTable,
        header: Header,
        sequences: Sequence[int],
        payloads: list[Payload],
        statuses: Sequence[int] | None,
        expires: int | None,
        now: int,
        deaths: tuple[Death, ...] = (),
    ) -> list[Effect]:
        """Cache the outcomes of messages and forward the outcomes, with the crashes in `deaths`.

        An outcome that the client no longer needs is dropped. A worker sends even an unneeded outcome to its leader,
        because the leader would otherwise count the message as running forever.
        """
        if self._state.pack is not None:
            # Do not cache the partial results of a reduction. A repeated request may combine a different range of
            # messages, and the client would reject the cached result every time.
            needed_indices = table.forget(sequences)
        else:
            needed_indices = table.record_answers(sequences, payloads, statuses)
            if self._state.join == "arrival":
                self._tables.limit_cache_size(header, sequences, payloads)
        if statuses is not None:
            self._state.counters.expired += statuses.count(Status.EXPIRED)
        if len(needed_indices) < len(sequences) and not self._state.with_latest_sender(table, header).direction:
            self._state.counters.stale += len(sequences) - len(needed_indices)
            sequences, payloads, statuses = select_outcomes(sequences, payloads, statuses, needed_indices)
        if not sequences:
            return []
        effects = self._results.forward(table, header, sequences, payloads, statuses, expires, now, None, deaths)
        if table.taken_over and header.term in self._state.outgoing_leaders and header.term != table.header.term:
            indices = [index for index, sequence in enumerate(sequences) if sequence in table.taken_over]
            if indices:
                outcomes = select_outcomes(sequences, payloads, statuses, indices)
                effects += self._results.forward(table, table.readdress(header), *outcomes, expires, now, None, deaths)
        return effects

    def shed(self, table: DedupTable, batch: Batch, rejection: bytes, now: int) -> list[Effect]:
        """Reject calls for overload. The rejection goes straight to the client, not through the overloaded stages."""
        header, count = batch.header, len(batch)
        payloads: list[Payload] = [rejection] * count
        statuses: list[int] = [Status.EXPIRED] * count
        if header.parts:  # a later stage may be waiting for them, to join them with the other parts
            return self.cache_and_forward(table, header, batch.sequences, payloads, statuses, None, now)
        table.record_answers(batch.sequences, payloads, statuses)
        self._state.counters.expired += count
        reply = Batch(header.at_stage(len(header.route)), 0, batch.sequences, payloads, statuses=statuses)
        return self._replies.send(reply, now)

    def answer_duplicates(self, table: DedupTable, batch: Batch, new_indices: set[int], now: int) -> list[Effect]:
        """Answer duplicate messages with their cached outcomes from the deduplication table. A duplicate is ignored if
        the original message is still running.
        """
        self._state.counters.duplicates += len(batch) - len(new_indices)
        if self._state.outgoing_leaders and batch.header.term not in self._state.outgoing_leaders:
            duplicates = (sequence for index, sequence in enumerate(batch.sequences) if index not in new_indices)
            table.taken_over = table.taken_over.union(filter(table.is_running, duplicates))
        expires = None if batch.remaining is None else now + batch.remaining
        answers_by_peer: dict[Peer | None, tuple[list[int], list[Payload], list[int]]] = {}
        being_sent = self._results.messages_being_sent(table)
        for i, sequence in enumerate(batch.sequences):
            answer = None if i in new_indices or sequence in being_sent else table.cached_answer(sequence)
            if answer is not None:
                sequences, payloads, statuses = answers_by_peer.setdefault(table.last_sent_to(sequence), ([], [], []))
                sequences.append(sequence)
                payloads.append(answer.payload)
                statuses.append(answer.status)
        return [
            effect
            for previous_peer, columns in answers_by_peer.items()
            for effect in self._results.forward(
                table, batch.header, *columns, expires, now, previous_peer, batch.deaths, is_repeat=True
            )
        ]


def _is_retried_fault(payload: Payload) -> bool:
    return isinstance(payload, Retry) and not payload.is_answer


def _is_stored_fault(payload: Payload) -> bool:
    return isinstance(payload, Failure) and payload.retry is not None and not payload.status
