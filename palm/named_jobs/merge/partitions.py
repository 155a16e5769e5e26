"""Tracks which partitions of one source of a `Merge` hold a stream's watermark back.

A partition of a merge is a pair of the source's name and one of its own partitions or files. A source without either
has the single partition `(name, None)`, and so does every source until its first batch.
"""

from __future__ import annotations

from math import inf
from typing import Any

from palm.named_jobs.connector import FileConnector, RecordBatch
from palm.named_jobs.iterator_source import IterableSource
from palm.named_jobs.merge.feed import Feed
from palm.named_jobs.partition_states import PartitionStates, reported_ends, states_after
from palm.named_jobs.progress import CaughtUp
from palm.named_jobs.stalls import MAX_STALL_BESIDE_LIVE_S, MAX_STALL_S


class FeedPartitions:
    """The partitions of one feed. Only the job's reader uses this object."""

    def __init__(self, feed: Feed) -> None:
        self._feed = feed
        self._whole_source = (feed.name, None)
        self._states: PartitionStates = {self._whole_source: None}
        self._taken: RecordBatch | None = None

    def on_taken(self, batch: RecordBatch) -> None:
        """Remember a batch until `update`, because its messages have no sequence numbers yet."""
        self._taken = batch

    def unread(self) -> set[Any]:
        """Return the partitions that are not at their ends, or have records in the batch that the feed has ready."""
        unread = {partition for partition, state in self._states.items() if state is None}
        ready = self._feed.ready
        if isinstance(ready, RecordBatch):
            unread |= self._partitions_in(ready) & self._states.keys()
        return unread

    def update(self, newly_caught_up: CaughtUp, live_at: float) -> PartitionStates:
        """Return the current states. `newly_caught_up` is the state of a partition that has just reached its end, and
        `live_at` the monotonic time at which another source of the merge that may be endless has last delivered
        records.
        """
        if self._feed.taken_position.is_finished:
            self._note_finish(newly_caught_up)
            return dict(self._states)
        if self._taken is not None:
            self._note_batch(self._taken, newly_caught_up)
            self._taken = None
        waiting_since = self._feed.waiting_since()  # before `unread`, which sees the batch that ends the wait
        states = self._states | dict.fromkeys(self.unread())
        if waiting_since is None:
            return states

        if self._whole_source not in states:
            # Like a Kafka broker, a source with partitions must confirm their ends, whatever the stage's `idle`.
            return states if newly_caught_up.since - waiting_since >= MAX_STALL_S else dict.fromkeys(states)
        state = states[self._whole_source]
        if state is not None:
            cutoff = self._overdue_cutoff(waiting_since, newly_caught_up.since, live_at)
            states[self._whole_source] = state._replace(is_presumed=True, overdue_cutoff=cutoff)
        return states

    def _overdue_cutoff(self, waiting_since: float, now: float, live_at: float) -> float:
        """Return `CaughtUp.overdue_cutoff` for a source that is waiting."""
        cutoff = max(now - MAX_STALL_S, live_at - MAX_STALL_BESIDE_LIVE_S)
        if waiting_since <= cutoff:
            return inf
        if isinstance(self._feed.source, IterableSource):
            return cutoff  # a filter may drop all of its records, which only the stage can tell
        return -inf  # the silence before a stall does not shorten the wait

    def _note_finish(self, newly_caught_up: CaughtUp) -> None:
        for partition, state in self._states.items():
            if state is None or state.since != -inf:
                self._states[partition] = newly_caught_up._replace(since=-inf)

    def _note_batch(self, batch: RecordBatch, newly_caught_up: CaughtUp) -> None:
        ends = {(self._feed.name, partition): is_at_end for partition, is_at_end in self._ends_in(batch).items()}
        changed = states_after(ends, self._partitions_in(batch), self._states, newly_caught_up)
        if self._whole_source not in changed:  # the source has turned out to have partitions
            self._states.pop(self._whole_source, None)
        self._states |= changed

    def _ends_in(self, batch: RecordBatch) -> dict[Any, bool]:
        """Return whether each of the source's own partitions has been read to its end."""
        source = self._feed.source
        if isinstance(source, FileConnector):  # until the last file is read, one may follow that covers the same hours
            return {source.last_file: False}
        ends = reported_ends(batch)
        if ends or self._whole_source not in self._states:
            return ends
        return {None: not batch.payloads}

    def _partitions_in(self, batch: RecordBatch) -> set[Any]:
        return {(self._feed.name, record.partition) for record in batch.records.values()}
