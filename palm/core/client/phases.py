"""The client's state for a job whose route has reduce servers.

The route is cut after each reduce server into sections, which are called *phases*. The results of one section of the
route become the input messages of the next section. The caller sees a single job, but servers see one job for each
section of the route, and another job for merging each section's partial results. This module stores the reduction
results that are waiting to enter the next section, and remembers which group of input messages produced each result.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import NamedTuple

from palm.core.client.reduction import Group, Partial, Reduction
from palm.core.client.reduction_merge import Merge
from palm.core.effect import ResultKey
from palm.core.message import Status

DELIVERED = (Status.OK, Status.EMPTY, Status.MANY)


@dataclass(slots=True)
class GroupProgress:
    """Tracks a group of messages that a reduce server combined, until the group's results have passed through the
    remaining stages of the route. `pending` is the number of the group's results that have not finished, and
    `failure_statuses` has the status of each result that failed.
    """

    group: Group
    pending: int
    failure_statuses: list[int] = field(default_factory=list)


class Emission(NamedTuple):
    """A result of a reduction that is waiting to be sent to the next stage of the route."""

    payload: bytes
    progress: GroupProgress
    key: bytes
    result_key: ResultKey | None


class Phase:
    """The state of a section of a job's route that ends at a reduce server."""

    def __init__(self, every: int, *, maps: bool = False, finishes: bool = False) -> None:
        self.maps = maps
        self.reduction = Reduction(every, merges_by_size=maps, finishes=finishes)
        self.absorbed = 0
        """The number of messages that have been combined into a partial result but have not ended yet. A message stays
        in this count while its reduced result is passing through the rest of the route.
        """
        self.emitted = 0
        """The number of reduction results delivered to the caller so far. This count is also the index of the next
        result.
        """
        self.merge_job: int | None = None
        """The number of the internal job that sends partial results to the reduce server for merging. The job number is
        None until the first merge of partial results.
        """
        self.next_job: int | None = None
        """The number of the internal job that covers the rest of the route, or None if the reduction's results go
        directly to the caller.
        """
        self.merge_requests: dict[int, tuple[Partial, Merge, int]] = {}
        """The unanswered merge requests, by sequence number. Each value in the dict holds the partial result being
        computed, the merge operation that the request belongs to, and the request's index within that operation.
        """
        self.next_steps: list[tuple[Partial, Merge]] = []
        """The merges of partial results that have received all of their answers and are ready for their next step."""
        self.backlog: deque[Emission] = deque()
        """The reduction results that are waiting until flow control allows them to be sent to the rest of the route."""
        self.origins: dict[int, tuple[GroupProgress, bytes, ResultKey | None]] = {}
        """The origin of each reduction result that was sent to the rest of the route. The origin consists of the group
        of input messages that produced the result, and the result's reduction key.
        """

    @property
    def is_finished(self) -> bool:
        """Whether the reduction has produced all of its results, and all of them have passed through the rest of the
        route.
        """
        return self.has_sent_all and not self.origins

    @property
    def has_sent_all(self) -> bool:
        return self.reduction.is_finished and not self.backlog

    def pop_backlog(self, first: int, count: int) -> list[bytes]:
        """Remove and return up to `count` waiting reduction results. The caller must send the returned results to the
        rest of the route with consecutive sequence numbers, starting at `first`.
        """
        payloads: list[bytes] = []
        while self.backlog and len(payloads) < count:
            payload, progress, key, result_key = self.backlog.popleft()
            self.origins[first + len(payloads)] = progress, key, result_key
            payloads.append(payload)
        return payloads

    def keys_of(self, sequences: list[int]) -> dict[int, bytes]:
        """Return the reduction keys of the results that were sent to the rest of the route with these sequence
        numbers.
        """
        return {sequence: self.origins[sequence][1] for sequence in sequences if sequence in self.origins}

    def record_outcome(self, sequence: int, status: int) -> GroupProgress | None:
        """Record the outcome of a reduction result that has passed through the rest of the route. Each result belongs
        to the group of input messages that produced it. If all other results of that group have already finished,
        return the group's progress record.
        """
        origin = self.origins.pop(sequence, None)
        if origin is None:
            return None
        progress = origin[0]
        progress.pending -= 1
        if status not in DELIVERED:
            progress.failure_statuses.append(status)
        return progress if not progress.pending else None
