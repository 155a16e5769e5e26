"""`Merge`, a source that reads several others.

Each source has a `Feed`, a thread that keeps one batch ready. `read` chooses a feed and returns its batch, so a batch
never mixes sources. The merge's position maps each source's name to its `FeedPosition`. `FeedPartitions` tells the
stream's stages which sources they must wait for.
"""

from __future__ import annotations

import time
from math import inf
from typing import TYPE_CHECKING, Any

from palm.core.pickling import pickled_by_public_name
from palm.errors import BadRequest
from palm.named_jobs.connector import Connector, FileConnector, JobContext, RecordBatch, Source
from palm.named_jobs.incremental import is_incremental
from palm.named_jobs.iterable_sources import SequenceSource, description_of, hooks_of, source_of
from palm.named_jobs.iterator_source import IterableSource
from palm.named_jobs.merge.feed import Feed, FeedPosition
from palm.named_jobs.merge.partitions import FeedPartitions
from palm.named_jobs.partition_states import PartitionStates
from palm.named_jobs.progress import CaughtUp

if TYPE_CHECKING:
    from palm.named_jobs.job_threads import JobThreads
    from palm.named_jobs.run_state import SourceStatus

MAX_PAUSE_S = 1.0
"""How long the other sources pause while the one that is furthest behind catches up.

The pause has a limit because a filter may drop that source's records, and then it would never catch up.
"""

READ_WAIT_S = 0.1
"""How long `read` waits for a batch. Pauses end and sources stall without a notification, so it has to look again."""


@pickled_by_public_name
class Merge(Connector):
    """A source that reads several sources in one named job. A payload of the source `ride` becomes `{"ride": payload}`.

    Each source keeps its order, and has its own watermarks. The merge is finished once all its sources are. Message ids
    begin with the source's name and a colon, and `self.message.record.source` has the name too. The hint of a source's
    field types the cells of a CSV file, and says whether a record is text or bytes.

    How the sources interleave is unspecified: a `KeyedServer` sees it, but a `TimedServer` with `time` does not.

    Args:
        **sources: Anything that `Client.run` takes as a source. A `TimedServer` gets events that have the same time in
            the order of these arguments.

    Raises:
        BadRequest: There is no source, or one is a `Merge` or is given twice.

    Example:
        client.run("paid", Merge(ride=Kafka("kafka:9092", "rides"), fare=Files("fares.csv")), "rides.join")

    See docs/streams.md#quiet-sources-in-a-merge for how long a stage waits for a source.
    """

    def __init__(self, /, **sources: Any) -> None:
        self.sources = {name: source_of(source) for name, source in sources.items()}
        distinct = {id(source) for source in self.sources.values() if not isinstance(source, Merge)}
        if not sources or len(distinct) < len(sources):
            raise BadRequest("Merge needs different sources that are not merges, as in Merge(ride=rides, fare=fares)")
        self._feeds: dict[Feed, FeedPartitions] = {}
        self._palm_is_incremental = any(map(is_incremental, self.sources.values()))

    def describe(self) -> str:
        """Internal: identify the sources and their order."""
        arguments = [f"{name}={description_of(source)}" for name, source in self.sources.items()]
        return f"Merge({', '.join(arguments)})"

    @property
    def is_stream(self) -> bool:
        """Internal: whether a source has had to wait for new records."""
        return any(feed.is_stream for feed in self._feeds)

    def start(self, threads: JobThreads, status: SourceStatus, prefix: str, position: Any, job: JobContext) -> None:
        """Internal: start a thread for each source."""
        assert job.types is not None, "a named job has types"
        self._threads = threads
        self._source_status = status
        self._merged_types = job.types
        self._feeds = {}
        for index, (name, source) in enumerate(self.sources.items()):
            stored = (position or {}).get(name, ())
            feed = Feed(name, index, source, FeedPosition(*stored), job, threads, prefix)
            self._feeds[feed] = FeedPartitions(feed)
        for feed in self._feeds:
            threads.spawn("iterator", feed.run)

    def check_finished(self, position: Any) -> None:
        """Internal: raise JobChanged if an iterator does not have the items that the finished job has read."""
        for name, source in self.sources.items():
            if isinstance(source, IterableSource):
                source.check_finished(FeedPosition(*position[name]).position)

    def read(self, position: Any) -> RecordBatch | None:
        """Internal: return the next batch of one of the sources."""
        if all(feed.taken_position.is_finished for feed in self._feeds):
            return None
        batch = RecordBatch((), None)
        with self._threads.changed:
            self._threads.wait(self._next_feed, READ_WAIT_S)
            chosen = self._next_feed()
            if chosen is not None:
                batch = chosen.take()
                self._feeds[chosen].on_taken(batch)
            self._threads.changed.notify_all()
        if batch.payloads:
            self._merged_types.add_fields({feed.name: feed.types.source for feed in self._feeds})
        positions = {feed.name: feed.taken_position for feed in self._feeds}
        return RecordBatch(batch.payloads, positions, batch.ids, batch.records)

    def _next_feed(self) -> Feed | None:
        """Choose among the feeds that have a batch ready. They take turns, unless one of them holds back the watermark.

        The records of the others would then only have to wait in the journal, so those are paused.
        """
        holder = self._source_status.watermark_holder
        lagging = [feed for feed, partitions in self._feeds.items() if holder in partitions.unread()]
        now = time.monotonic()
        candidates = []
        for feed in self._feeds:
            is_paused = lagging and feed not in lagging and feed.has_records and now - feed.taken_at < MAX_PAUSE_S
            if feed.ready is not None and not is_paused:
                candidates.append(feed)
        return min(candidates, key=lambda feed: feed.taken_at, default=None)

    def partitions(self, newly_caught_up: CaughtUp) -> PartitionStates:
        """Internal: return the state of every partition of every source, after a `read`.

        The state is None if the partition may have unread records, and otherwise says when its end was reached. A
        partition that has just reached its end gets the state `newly_caught_up`, which holds the job's next sequence
        number and the current time. The caller supplies it because a source does not know the sequence numbers.
        """
        open_ended = [feed for feed in self._feeds if not _is_finite(feed.source)]
        states: PartitionStates = {}
        for feed, partitions in self._feeds.items():
            # Stages give up on a waiting source sooner if another, which may be endless, still delivers records.
            live_at = max((other.delivered_at for other in open_ended if other is not feed), default=-inf)
            states |= partitions.update(newly_caught_up, live_at)
        return states

    def _palm_is_blank(self) -> bool | None:
        answers = {hooks_of(source)._palm_is_blank() for source in self.sources.values()}
        return True if True in answers else None if None in answers else False

    def ack(self, position: Any) -> None:
        """Internal: have each source's thread acknowledge its position."""
        with self._threads.changed:
            for feed in self._feeds:
                feed.ackable = FeedPosition(*position[feed.name]).position
            self._threads.changed.notify_all()

    def close(self) -> None:
        """Internal: have each source's thread close its source."""
        with self._threads.changed:
            for feed in self._feeds:
                feed.is_closing = True
            self._threads.changed.notify_all()


def _is_finite(source: Source) -> bool:
    """Return whether a source is known to end, so that its records are a backlog rather than a live stream."""
    if isinstance(source, SequenceSource | FileConnector):
        return True
    return isinstance(source, Connector) and source._palm_is_finite()
