"""The phases of a route with reductions, as its client sees them. Each phase ends in a reduction or at the caller, and
the results of a reduction are the messages of the next phase.

For servers each phase is a job of its own, with its own number, sequences, window and watermark, and so are the rounds
that fold partial results. The caller sees one job. This file holds what is between two phases: results that wait to be
sent on, and the groups that they came from.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Iterator, NamedTuple

from palm.core.client.reduction import Group, Partial, Reduction
from palm.core.message import Status
from palm.core.reduction.folding import FoldEntry

DELIVERED = (Status.OK, Status.EMPTY, Status.MANY)


@dataclass(slots=True)
class Account:
    """The messages of one group, until all `pending` results of the group have ended. `ends` has the status of each
    result that failed."""

    group: Group
    pending: int
    ends: list[int] = field(default_factory=list)


class Emission(NamedTuple):
    """A result that becomes a message of the next phase, and is not sent yet."""

    payload: bytes
    account: Account
    key: bytes


class Phase:
    """One phase of a job, which ends in a reduction."""

    def __init__(self, every: int) -> None:
        self.reduction = Reduction(every)
        self.absorbed = 0
        """absorbed >= 0: messages that are in partial results, or whose results have not ended."""
        self.emitted = 0
        """Results given to the caller. The next one gets this place."""
        self.has_ended = False
        """The reduction was told that no more messages come."""
        self.rounds_job: int | None = None
        """The job that folds partial results; None before the first round."""
        self.next_job: int | None = None
        """The job that goes along the rest of the route; None where the results go to the caller."""
        self.rounds: dict[int, Partial] = {}
        """The partial result that each message of the rounds' job makes."""
        self.backlog: deque[Emission] = deque()
        """Results that the next phase has no room for yet."""
        self.origins: dict[int, tuple[Account, bytes]] = {}
        """By message of the next phase: the group that it came from, and its key."""

    @property
    def is_over(self) -> bool:
        """Whether all results of the phase have ended."""
        return self.has_given_all and not self.origins

    @property
    def has_given_all(self) -> bool:
        return self.reduction.is_over and not self.backlog

    def send_on(self, first: int, count: int) -> list[bytes]:
        """Take up to `count` results that wait, as messages of the next phase from sequence `first` on."""
        payloads: list[bytes] = []
        while self.backlog and len(payloads) < count:
            payload, account, key = self.backlog.popleft()
            self.origins[first + len(payloads)] = account, key
            payloads.append(payload)
        return payloads

    def keys_of(self, sequences: list[int]) -> dict[int, bytes]:
        """The keys of these messages of the next phase."""
        return {sequence: self.origins[sequence][1] for sequence in sequences if sequence in self.origins}

    def ended(self, sequence: int, status: int) -> Account | None:
        """A message of the next phase has ended. Returns the account of its group if that was the last result of the
        group."""
        origin = self.origins.pop(sequence, None)
        if origin is None:
            return None
        account = origin[0]
        account.pending -= 1
        if status not in DELIVERED:
            account.ends.append(status)
        return account if not account.pending else None


def in_order(table: list[FoldEntry]) -> Iterator[FoldEntry]:
    """The entries in the order in which results are given: by the first message that had the key, then by key."""
    return iter(sorted(table, key=attrgetter("first", "key")))
