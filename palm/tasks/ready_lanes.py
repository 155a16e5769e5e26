"""`ReadyLanes`, a dispatcher's record of where its server's ready tasks are."""

from __future__ import annotations

from math import inf

from palm.errors import PalmError
from palm.tasks.claims import Claims
from palm.tasks.django_tasks import DjangoTasks
from palm.tasks.notices import lane_tag
from palm.tasks.outcomes import Claim
from palm.tasks.records import Lane
from palm.tasks.transaction import MAX_SWEEP_TASKS, TaskTransaction

LEAVE_RETRIES_S = 10.0
"""For how long an instance on which a function keeps failing leaves a retry to the other instances."""


class ReadyLanes:
    """Remembers for each lane the lowest row number that a ready task can have.

    While any transaction holds a snapshot, PostgreSQL keeps the index entries of all the tasks that were claimed since.
    Searching from a remembered row number skips those entries.
    """

    def __init__(self, claims: Claims, django: DjangoTasks | None = None) -> None:
        self.pending: dict[Lane, None] = {}
        """The lanes that may have ready tasks."""
        self._claims = claims
        self._django = django
        self._postponed: dict[Lane, tuple[float, int]] = {}
        """For each lane whose tasks may not start yet, when to look again and from which row number."""
        self._first: dict[Lane, int] = {}
        self._by_tag: dict[str, Lane] = {}

    def scan(self, tx: TaskTransaction) -> None:
        """Find all lanes that have ready tasks."""
        found = self._claims.ready_lanes(tx)
        self.pending = dict.fromkeys(found)
        self._first.update(found)
        self._by_tag.update((lane_tag(*lane), lane) for lane in found)

    def poll(self) -> None:
        """Look again at each known lane, from its remembered row number on."""
        self.pending = dict.fromkeys(self._first)

    def on_ready(self, first: int, tag: str) -> bool:
        """Take note of new ready tasks. Returns False if their lane is unknown."""
        if (lane := self._by_tag.get(tag)) is not None:
            self._first[lane] = min(first, self._first[lane]) if lane in self.pending else first
            self.pending[lane] = None
        return lane is not None

    @property
    def resume_at(self) -> float:
        """The time at which the next postponed lane is due."""
        return min((at for at, _ in self._postponed.values()), default=inf)

    def resume(self, now: float) -> None:
        """Make the postponed lanes that are due pending again."""
        for lane in [lane for lane, (at, _) in self._postponed.items() if at <= now]:
            self._first[lane] = min(self._first[lane], self._postponed.pop(lane)[1])
            self.pending[lane] = None

    def claim(self, tx: TaskTransaction, lane: Lane, count: int, *, leaves_retries: bool = False) -> list[Claim]:
        """Claim the lane's first tasks. With `leaves_retries`, skip the retries that have only just become due."""
        is_in_order = lane not in self._claims.plain_turn_at  # otherwise the claim may pass over lower row numbers
        if self._django is not None:
            claims, first, more_at = self._django.claim(tx, lane, self._first[lane], count)
            if is_in_order:
                self._first[lane] = first
            if more_at > tx.now:
                del self.pending[lane]
            if tx.now < more_at < inf:
                self._postponed[lane] = more_at, min(self._first[lane], self._postponed.get(lane, (0, 2**63))[1])
            return claims
        where, values = (
            ("(failed_tries = 0 OR due_at < ?)", [tx.now - LEAVE_RETRIES_S]) if leaves_retries else ("TRUE", [])
        )
        claims, has_more = self._claims.claim(tx, lane, self._first[lane], count, where, *values)
        if claims and is_in_order:
            self._first[lane] = claims[-1].number + 1
        if not has_more:
            self.pending.pop(lane, None)
        return claims

    def claim_keyless(self, tx: TaskTransaction, lane: Lane, count: int) -> list[Claim]:
        return self._claims.claim(tx, lane, self._first[lane], count, "key IS NULL")[0]

    def move(self, tx: TaskTransaction, lane: Lane, server: str) -> None:
        if not self._claims.move(tx, lane, self._first[lane], server):
            self.pending.pop(lane, None)

    def fail_overdue(self, tx: TaskTransaction, lane: Lane, due_before: float, error: PalmError) -> None:
        """Fail the lane's oldest ready tasks if they have been due since `due_before`."""
        rows = self._claims.select_ready(tx, "number, due_at", lane, 0, MAX_SWEEP_TASKS)
        tx.fail({number: error for number, due_at in rows if (due_at or 0) <= due_before})
