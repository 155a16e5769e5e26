"""The client's state for a job whose route has reduce servers.

Such a route is cut into *phases*, each of which ends at a reduce server or at the caller. The results of one phase are
the messages of the next. The caller sees one job, but servers see a separate job for each phase, and another for
merging that phase's partial results. This module holds the results that are between two phases, and remembers which
group of messages each came from.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Iterator, NamedTuple

from palm.core.client.reduction import Group, Partial, Reduction
from palm.core.client.reduction_merge import TableMerge
from palm.core.message import Status
from palm.core.reduction.folding import FoldEntry

DELIVERED = (Status.OK, Status.EMPTY, Status.MANY)


@dataclass(slots=True)
class GroupProgress:
    """Tracks a group of reduced messages until their results have passed through the rest of the route. `pending`
    counts the unfinished results, and `ends` has the status of each failed one.
    """

    group: Group
    pending: int
    ends: list[int] = field(default_factory=list)


class Emission(NamedTuple):
    """A result of a reduction that is waiting to be sent as a message of the next phase."""

    payload: bytes
    progress: GroupProgress
    key: bytes


class Phase:
    """The state of a section of a job's route that ends at a reduce server."""

    def __init__(self, every: int) -> None:
        self.reduction = Reduction(every)
        self.absorbed = 0
        """The number of messages that have been folded into a partial result, or whose results are still in a later
        phase.
        """
        self.emitted = 0
        """The number of results delivered to the caller, which is also the index of the next one."""
        self.has_ended = False
        """True once the reduction has been notified that the job has no more messages."""
        self.rounds_job: int | None = None
        """The internal job that sends partial results to be merged. None until the first merge."""
        self.next_job: int | None = None
        """The job for the rest of the route. None if the results go to the caller."""
        self.rounds: dict[int, tuple[Partial, TableMerge, int]] = {}
        """For each message of `rounds_job`: the partial result that it contributes to, the merge that requested it, and
        its index among that merge's requests.
        """
        self.next_steps: list[tuple[Partial, TableMerge]] = []
        """The merges that are ready for their next step."""
        self.backlog: deque[Emission] = deque()
        """Reduction results that are waiting for room in the window of the next phase."""
        self.origins: dict[int, tuple[GroupProgress, bytes]] = {}
        """The source group and key of each message of the next phase."""

    @property
    def is_over(self) -> bool:
        """Whether all results of the phase have ended."""
        return self.has_sent_all and not self.origins

    @property
    def has_sent_all(self) -> bool:
        return self.reduction.is_over and not self.backlog

    def pop_backlog(self, first: int, count: int) -> list[bytes]:
        """Remove and return up to `count` reduction results, to be sent on with sequence numbers starting at
        `first`.
        """
        payloads: list[bytes] = []
        while self.backlog and len(payloads) < count:
            payload, progress, key = self.backlog.popleft()
            self.origins[first + len(payloads)] = progress, key
            payloads.append(payload)
        return payloads

    def keys_of(self, sequences: list[int]) -> dict[int, bytes]:
        """Return the reduction keys of these messages of the next phase."""
        return {sequence: self.origins[sequence][1] for sequence in sequences if sequence in self.origins}

    def ended(self, sequence: int, status: int) -> GroupProgress | None:
        """Record the outcome of a message of the next phase. Returns its group if the group is now done."""
        origin = self.origins.pop(sequence, None)
        if origin is None:
            return None
        progress = origin[0]
        progress.pending -= 1
        if status not in DELIVERED:
            progress.ends.append(status)
        return progress if not progress.pending else None


def in_order(table: list[FoldEntry]) -> Iterator[FoldEntry]:
    """Sort entries into delivery order: by the first message that had the key, then by key."""
    return iter(sorted(table, key=attrgetter("first", "key")))
