"""Decides how far a stage with `idle` may advance while earlier windowed or timed stages still hold events.

Only the user's `time` method knows where the results of those events will fall. They can be predicted if each result so
far has had a time within the window that gave it, or no earlier than the event or timer that gave it. Otherwise the
stage waits.
"""

from __future__ import annotations

from functools import partial
from math import inf
from typing import Protocol, Sequence

import msgspec

from palm.core.windows import US_PER_S
from palm.named_jobs.job_records import JobRecords
from palm.named_jobs.records import pack
from palm.named_jobs.sender_context import SenderContext
from palm.named_jobs.stalls import MAX_STALL_S
from palm.named_jobs.stored_records import Offset, OffsetRange, RecordKind
from palm.named_jobs.streams.events import Events, Indexes, pick
from palm.named_jobs.streams.tables import Write
from palm.named_jobs.streams.watermarks import NO_WATERMARK, PARTITION_IDLE_S


class EarlierStage(Protocol):
    """A windowed or timed stage, as later stages see it. See `Events.origins_us` for the *origin* of a result."""

    index: int
    idle_s: float | None
    window_us: int
    """The size of its windows, or 0 if it has none."""

    def holds_events(self, wait_s: float) -> bool:
        """Return whether it holds results that may come within `wait_s`."""

    def silent_s(self) -> float:
        """Return how long the job has waited for its source since this stage's last event."""

    def next_origin_us(self) -> int:
        """Return the lowest origin that a future result can have."""

    def newest_origin_us(self) -> int:
        """Return the highest origin of the results that it holds."""


class EarlierStages:
    """The windowed and timed stages before the stage at `index`.

    `is_adjacent` says that the last of them has no keyed stage after it, which could hold a result back.
    """

    def __init__(self, job: SenderContext, index: int, stages: Sequence[EarlierStage], *, is_adjacent: bool) -> None:
        self._job = job
        self._index = index
        self._stages = stages
        self._predecessor = stages[-1] if is_adjacent else None
        self._has_warned = False
        self._table = JobRecords(job.id, RecordKind.RESULT_OFFSETS)
        self._offsets: OffsetRange | None = None
        if stored := self._table.get(job.queries, (index, b"")):
            self._offsets = msgspec.msgpack.decode(stored, type=OffsetRange)

    def note_results(self, events: Events, indexes: Indexes) -> list[Write]:
        """Compare the times of the events that have reached the stage with their origins."""
        if self._predecessor is None:
            return []
        pairs = zip(pick(events.times_us, indexes), pick(events.origins_us, indexes), strict=True)
        offsets = [(time_us - origin_us, origin_us) for time_us, origin_us in pairs if origin_us is not None]
        if not offsets:
            return []
        offsets += self._offsets or ()
        self._offsets = OffsetRange(Offset(*min(offsets)), Offset(*max(offsets)))
        return [partial(self._table.save, rows=[(self._index, b"", pack(self._offsets))])]

    def earliest_time_us(self, idle_for_s: float, span_us: int, open_until_us: int | None) -> float:
        """Return the earliest time that a result may yet have, or infinity if the stage need not wait for any.

        Args:
            idle_for_s: How long the stage has been idle, if one disregards the earlier stages.
            span_us: The size of the stage's windows plus its `late`.
            open_until_us: The end of its newest open window, or None if it has no windows.
        """
        longest_wait_s = MAX_STALL_S + span_us / US_PER_S
        holding = [stage for stage in self._stages if stage.holds_events(longest_wait_s)]
        if not holding:
            return inf
        # A stage may hold events forever, or never have a result for them, so a wait on mere suspicion has to end.
        # A stream that keeps up with the clock has passed all the windows by then.
        patience_s = longest_wait_s + sum(stage.window_us for stage in holding) / US_PER_S
        if idle_for_s >= patience_s and not self._is_result_coming(holding, open_until_us):
            return inf
        self._warn_if_stuck(holding, idle_for_s)
        if self._predecessor is not None and self._is_predictable(self._predecessor):
            return self._predecessor.next_origin_us()
        return NO_WATERMARK

    def _is_predictable(self, predecessor: EarlierStage) -> bool:
        # One result shows nothing: a time in another unit, or rounded to a month, may also be its window's start.
        if self._offsets is None or self._offsets.lowest == self._offsets.highest:
            return False
        if predecessor.window_us and self._offsets.highest.distance_us > predecessor.window_us:
            return False
        return self._offsets.lowest.distance_us >= 0

    def _is_result_coming(self, holding: list[EarlierStage], open_until_us: int | None) -> bool:
        """Whether an earlier window will close by itself, or is known to belong in one of the stage's open windows."""
        if open_until_us is None:
            return False
        if any(stage.window_us and stage.idle_s is not None for stage in holding):
            return True
        predecessor = self._predecessor
        if predecessor not in holding or not predecessor.window_us or not self._is_predictable(predecessor):
            return False
        assert self._offsets is not None, "a prediction needs results"
        return predecessor.newest_origin_us() + self._offsets.highest.distance_us < open_until_us

    def _warn_if_stuck(self, holding: list[EarlierStage], idle_for_s: float) -> None:
        if self._has_warned or idle_for_s < PARTITION_IDLE_S:
            return
        first = holding[0]
        if first.idle_s is None and first.silent_s() >= idle_for_s:
            self._has_warned = True
            route = self._job.route
            self._job.advise(
                f"{route[self._index]} is not idle, because {route[first.index]} still holds events: "
                "to release them when the source is silent, set `idle` on that stage too"
            )
