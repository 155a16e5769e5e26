"""Tracks the messages that a server instance has accepted and not finished, grouped by the batch in which they were
passed to user code.
"""

from __future__ import annotations

from typing import Iterable, Iterator

from msgspec import Struct

from palm.core.delivery.dedup import DedupTable
from palm.core.effect import Withdraw
from palm.core.event import FunctionsUnavailable, LongCallRunning
from palm.core.message import Batch, Header, JobId, Peer, Recall
from palm.core.server.dedup_tables import TableKey, table_key
from palm.core.server.done_reports import DoneCounter


class AcceptedBatch(Struct):
    """The record of a batch of accepted messages that was passed to user code in one `Invoke` effect. `unfinished` is
    the number of messages in the batch that have not finished.
    """

    header: Header
    table: DedupTable
    expires: int | None
    unfinished: int
    batch: Batch
    sender: Peer | None
    """The peer that sent the messages. The sender is None for messages that this instance has assembled from several
    parts, because the parts may have come from several peers.
    """
    done_counter: DoneCounter | None
    """The counter of finished messages. The count is reported to the sender, so that the sender knows when to send
    more. The counter is None if the sender needs no reports of finished messages.
    """


def unreserved_capacity(limit: int) -> int:
    """Return the number of message slots that any client may use, even a client that has exceeded its fair share.
    `limit` is the total number of slots, that is, the instance's maximum number of unfinished messages.

    The last quarter of the limit is reserved for clients that are below their fair share, so that early clients cannot
    lock out later ones.
    """
    return limit - limit // 4


def withdrawals(batches: Iterable[tuple[int, int]], recall: Recall) -> Iterator[Withdraw]:
    """Handle a sender's request to get its unstarted messages back. Yield the `Withdraw` effects that stop those
    messages from being run.

    `batches` lists the id and the number of unfinished messages of each accepted batch, oldest first.
    """
    keep = recall.keep
    for invoke_id, unfinished in batches:
        if unfinished > keep:
            yield Withdraw(invoke_id, keep, recall.if_blocked)
        keep = max(0, keep - unfinished)


class InFlight:
    """Counts an instance's unfinished messages, for admission control and for status reports."""

    def __init__(self, now: int) -> None:
        self.count = 0
        """The number of messages that the instance has accepted and not finished."""
        self.occupied = LongCallRunning("", now)
        """The function, if any, that is running a long call in a child process."""
        self.unable = FunctionsUnavailable(frozenset(), "")
        """The functions that currently cannot run on this instance."""
        self._unable_since = now
        self.progress_at = now
        """The time at which a message last finished, or at which the idle instance last received work, whichever is
        later.
        """
        self._batches: dict[int, AcceptedBatch] = {}
        """The accepted batches that have unfinished messages, by batch id (`Invoke.invoke_id`)."""
        self.live: set[int] = set()
        """The ids of the batches whose live generator has started. They may wait for any time, so they never make the
        instance count as busy.
        """
        self._count_by_client: dict[Peer, int] = {}
        """The number of unfinished messages of each client. Clients without messages are removed."""
        self.next_invoke_id = 0

    def add_batch(self, accepted: AcceptedBatch, now: int) -> int:
        """Start tracking an accepted batch, and return the id to use as `Invoke.invoke_id`."""
        invoke_id = self.next_invoke_id
        self.next_invoke_id += 1
        self._batches[invoke_id] = accepted
        if self.count == len(self.live):
            self.progress_at = now
        self._adjust_count(accepted.header.job.client, accepted.unfinished)
        return invoke_id

    def _adjust_count(self, client: Peer, count: int) -> None:
        self.count += count
        self._count_by_client[client] = self._count_by_client.get(client, 0) + count
        if not self._count_by_client[client]:
            del self._count_by_client[client]

    def batches(self) -> list[tuple[int, AcceptedBatch]]:
        """Return the accepted batches that have unfinished messages, each with its id, oldest first."""
        return list(self._batches.items())

    def has_messages_of(self, client: Peer) -> bool:
        """Whether the client has unfinished messages on this instance."""
        return client in self._count_by_client

    def capacity_for(self, client: Peer, limit: int) -> int:
        """Return how many more messages the client may send, given the instance's overall limit."""
        client_count = self._count_by_client.get(client, 0)
        share = limit // (len(self._count_by_client) + (not client_count))
        return max(0, unreserved_capacity(limit) - self.count, min(share - client_count, limit - self.count))

    def __getitem__(self, invoke_id: int) -> AcceptedBatch:
        return self._batches[invoke_id]

    def finish_messages(self, invoke_id: int, count: int) -> AcceptedBatch:
        """Record that `count` messages of the batch whose id is `invoke_id` have finished, and return that batch's
        record.
        """
        accepted = self._batches[invoke_id]
        accepted.unfinished -= count
        if not accepted.unfinished:
            del self._batches[invoke_id]
            self.live.discard(invoke_id)
        self._adjust_count(accepted.header.job.client, -count)
        return accepted

    def set_unable(self, event: FunctionsUnavailable, now: int) -> None:
        if not self.unable.reason:
            self._unable_since = now
        self.unable = event

    def current_activity(self) -> tuple[str, int]:
        """Return the name of the running function ("" if the instance is idle) and the time at which the instance last
        made progress.

        For a function in a child process, the returned time is when that process started its current call.
        """
        if self.unable.reason:
            return self.unable.reason, self._unable_since
        function = ""
        if len(self._batches) > len(self.live):
            oldest = next(accepted for invoke_id, accepted in self._batches.items() if invoke_id not in self.live)
            function = oldest.header.target.function
        if self.occupied.function and function:
            return self.occupied.function, self.occupied.since
        return function, self.progress_at

    def table_keys(self) -> set[TableKey]:
        """Return the keys of the deduplication tables that have unfinished messages."""
        return {table_key(accepted.header) for accepted in self._batches.values()}

    def has_at_most_once(self, job: JobId) -> bool:
        """Whether the job has unfinished at-most-once messages on this instance."""
        return any(accepted.header.at_most_once for accepted in self._batches.values() if accepted.header.job == job)
