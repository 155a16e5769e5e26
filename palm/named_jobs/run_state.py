"""The plain records that the threads of a running named job keep about its messages, its source and its route."""

from __future__ import annotations

import time
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import inf
from typing import Any, Iterator, Sequence

from palm.named_jobs.failure_limit import FailureLimit
from palm.named_jobs.first_chunks import FirstChunks
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.progress import CaughtUp
from palm.named_jobs.stalls import MAX_STALL_S


@dataclass(slots=True)
class OpenChunk:
    """A stored chunk of consecutive inputs in which some messages are still unfinished."""

    previous_position: Any
    """The position in the source just before this chunk of inputs. The job can acknowledge this position to the source
    once all messages in older chunks have finished.
    """
    ids: Sequence[str] = ()
    remaining: int = 0


@dataclass(frozen=True, slots=True)
class Retry:
    """A failed message that is being sent again."""

    id: str
    start: int
    had_results: bool
    """Whether an earlier attempt produced results that were then rejected by a sink outside the journal's database."""


@dataclass(slots=True)
class OpenMessages:
    """The messages that are in the journal but have no committed outcome, and so how far the source is finished."""

    chunks: dict[int, OpenChunk] = field(default_factory=dict)
    """The input chunks that have unfinished messages, keyed and ordered by their first sequence number."""
    retrying: dict[int, Retry] = field(default_factory=dict)
    """The failed messages that are being sent again, by sequence number."""
    postponed: set[int] = field(default_factory=set)
    """The messages whose retries stay queued until this run has ended, and another begins."""
    ackable: tuple[int, Any] = (0, None)
    """How far the source can be acknowledged, as a pair `(sequence, position)`. Every message numbered below
    `sequence` has a committed outcome, and `position` is the corresponding position in the source.
    """
    acked: int = 0
    """The `sequence` up to which the reader has acknowledged the source."""


class SourceStatus:
    """What the reader and a stream's stages tell each other about the source. It needs no lock, because each attribute
    has one writer, which replaces the value and never changes it.
    """

    def __init__(self) -> None:
        self.partitions: dict[Any, CaughtUp | None] = {}
        """The source's partitions, with None for each one that has unread records. It is empty if the source has none,
        and until this run has read the source.
        """
        self.partitions_expire_at = inf
        """The monotonic time after which `partitions` is out of date, because the source has not confirmed it."""
        self.watermark_holder: Any = None
        """The key in `partitions` that has the lowest watermark."""
        self._wait: tuple[float, float | None] = (0.0, None)
        """The total seconds of the finished waits for the source, and the monotonic time at which the current one
        began. They are a pair so that another thread reads both at once.
        """

    @property
    def is_unconfirmed(self) -> bool:
        """Whether the source has stalled, or is not being read, so that nobody knows whether it has records."""
        return 0 < time.monotonic() - self.partitions_expire_at < MAX_STALL_S

    def confirmed_until(self) -> float:
        """Return the monotonic time up to which the partitions are known to have been as `partitions` says."""
        expire_at = self.partitions_expire_at
        now = time.monotonic()
        return expire_at if 0 < now - expire_at < MAX_STALL_S else now

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count the time of a `with` block as spent waiting for the source."""
        total_s, _ = self._wait
        since = time.monotonic()
        self._wait = (total_s, since)
        try:
            yield
        finally:
            self._wait = (total_s + time.monotonic() - since, None)

    def waited_s(self) -> float:
        """Return the total seconds that this run has spent waiting for its source to supply records."""
        total_s, since = self._wait
        if since is None:
            return total_s
        return total_s + time.monotonic() - since


@dataclass(slots=True)
class RouteTraits:
    """What a run has found out about its route and its results. The sender fills it in before the source is read."""

    types: JobTypes = field(default_factory=JobTypes)
    failure_limit: FailureLimit = field(default_factory=FailureLimit)
    first_chunks: FirstChunks | None = None
    """Watches the failures of a job that has delivered nothing before this run."""
    flat_blocks: dict[int, dict[int, bytes]] = field(default_factory=dict)
    """The `data` of unwritten blocks of flat results, by the sink's index and then by the first sequence number.

    All of them have this run's `types`, which a block in the journal need not have.
    """
    is_reducing: bool = False
    """Whether the route has a reduction, in which case no message finishes until the whole source has been read."""
    is_stateful: bool = False
    """Whether the route has a keyed or windowed stage, whose later results supersede its earlier ones."""
    has_set_aside: bool = False
    """Whether a stream has ever set a result aside that a retry may bring back. It may become true at any time. See
    `palm.named_jobs.ranks`.
    """
