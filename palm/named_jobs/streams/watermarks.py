"""Tracks how far event time has progressed in each partition of a stream's source, and in the stream as a whole."""

from __future__ import annotations

from typing import Any, Iterable, Mapping

from palm.named_jobs.progress import CaughtUp
from palm.wire.source_record import Record

NO_WATERMARK = -(2**63)

PARTITION_IDLE_S = 5.0
"""How long a partition that has been read to its end holds the stream back, if the window has no `idle` or the
partition has never had an event. It covers the time for which producers and brokers batch records.
"""


def merged_partition_of(record: Record) -> tuple[str, int | str | None] | None:
    """Return the partition of a `Merge` to which an event belongs."""
    return None if record.source is None else (record.source, record.partition if record.file is None else record.file)


def describe_partition(partition: Any) -> str:
    if isinstance(partition, tuple):
        source, inner = partition
        return f"the source {source}" if inner is None else f"{describe_partition(inner)} of the source {source}"
    return f"the file {partition}" if isinstance(partition, str) else f"partition {partition}"


class Watermarks:
    """The watermarks of one windowed or timed stage, in microseconds.

    A partition's watermark is its newest event time minus the allowed lateness. The events of a source without
    partitions belong to the partition None. The `combined` watermark closes windows. It is the lowest watermark of the
    partitions that are not idle, and it never goes back by itself.

    Files are partitions whose keys are their names. They are read one after another, so only the watermark of the
    current file is kept, and only that of the last file closes windows.
    """

    def __init__(self, combined: int, by_partition: dict[Any, int], idle_s: float | None) -> None:
        self.combined = combined
        self.by_partition = by_partition
        self.holder: Any = None
        """The partition or file that has last limited `combined`, if any."""
        self._finished: set[Any] = set()
        self._has_own_idle = idle_s is not None
        self._idle_s = idle_s or PARTITION_IDLE_S
        self._short_idle_s = min(self._idle_s, PARTITION_IDLE_S)
        self._last_event_at = float("-inf")
        self._woke_at = dict.fromkeys((self._idle_s, self._short_idle_s), float("-inf"))
        """For each of the two durations, when the last silence of the whole source that was at least as long ended."""
        self._quiet_since: dict[Any, float] = {}
        """When each partition was first read to its end after its last event. Filtered records do not count."""
        self._awaited_ends: dict[Any, tuple[int, float]] = {}
        """For each partition, the `CaughtUp.sequence` that the stage has to reach next, and when that was its end."""

    @property
    def highest(self) -> int:
        return max([self.combined, *self.by_partition.values()])

    @property
    def has_partitions(self) -> bool:
        return not self.by_partition.keys() <= {None}

    def start_file(self, name: str) -> None:
        """Forget the watermarks of other files. If `name` is an earlier file, whose event is being retried, keep that
        of the current file.
        """
        newest = max([name, *(partition for partition in self.by_partition if isinstance(partition, str))])
        for partition in self.by_partition.keys() - {newest}:
            del self.by_partition[partition]

    def on_events(self, partitions: Iterable[Any], now: float) -> None:
        """Note that events have arrived. If the whole source was quiet before, no partition counts as idle at first,
        because a burst that is spread over all partitions reaches the job one partition at a time.
        """
        for silence_s in self._woke_at:
            if now - self._last_event_at >= silence_s:
                self._woke_at[silence_s] = now
        self._last_event_at = now
        for partition in self._quiet_since.keys() & partitions if self._quiet_since else ():
            del self._quiet_since[partition]
            self._awaited_ends.pop(partition, None)

    def reachable(self, partitions: Mapping[Any, CaughtUp | None], processed: float, now: float) -> int:
        """Return the value to which `combined` can advance.

        `partitions` is as in `SourceStatus.partitions`, and `processed` is the number of messages that the stage has
        seen. Silence counts up to the monotonic time `now`.
        """
        if not partitions:  # the source has none, or this run has not read the source yet
            return self.combined if self.has_partitions else self.highest
        holding = {
            partition: self.by_partition.get(partition, NO_WATERMARK)
            for partition, caught_up in partitions.items()
            if not self._is_idle(partition, caught_up, processed, now)
        }
        self.holder = min(holding, key=holding.__getitem__, default=None)
        return max(self.combined, holding.get(self.holder, self.highest))

    def reset(self, watermark: int) -> None:
        self.combined = min(self.combined, watermark)
        self.by_partition = {partition: min(own, watermark) for partition, own in self.by_partition.items()}

    def quiet_s(self, partition: Any, now: float) -> float:
        """Return how long ago a partition was first read to its end after its last event, or 0 if it has not been."""
        return now - self._quiet_since.get(partition, now)

    def is_overdue(self, partition: Any, caught_up: CaughtUp) -> bool:
        """Return whether a waiting source has given no event for longer than a stage without `idle` waits for it."""
        return self._quiet_since.get(partition, caught_up.since) <= caught_up.overdue_cutoff

    def _is_idle(self, partition: int, caught_up: CaughtUp | None, processed: float, now: float) -> bool:
        if caught_up is not None and caught_up.since == float("-inf") and caught_up.sequence <= processed:
            self._finished.add(partition)
        if partition in self._finished:
            return True
        is_presumed = caught_up is not None and caught_up.is_presumed
        if caught_up is not None:
            self._quiet_since.setdefault(partition, caught_up.since)
            if is_presumed and not (self._has_own_idle or self.is_overdue(partition, caught_up)):
                return False
            if caught_up.sequence <= processed or partition not in self._awaited_ends:
                self._awaited_ends[partition] = caught_up.sequence, now
        # A busy partition's end keeps moving, so it is enough to reach an earlier one.
        if partition not in self._awaited_ends or self._awaited_ends[partition][0] > processed:
            return False
        # The time since then does not count, because newer events may be waiting for this stage.
        _, quiet_until = self._awaited_ends.pop(partition)
        if quiet_until - self._woke_at[self._short_idle_s] < self._short_idle_s:
            return False
        idle_s = self._idle_s if partition in self.by_partition or is_presumed else self._short_idle_s
        return quiet_until - max(self._quiet_since[partition], self._woke_at[idle_s]) >= idle_s
