"""`ReadyLanes`, a dispatcher's record of where its server's ready tasks are.

For each lane, it remembers the lowest row number that a ready task can have, and claims search from there. That
matters while any transaction holds a snapshot, because PostgreSQL then keeps the index entries of all the tasks that
were claimed since, and a search from the start would read them all.

    state of a lane   recorded in      left when
    pending           `pending`        a claim finds no more tasks that may start now
    postponed         `_postponed`     its time has come (`resume`), or a notice or a scan makes it pending
    empty             only `_first`    a notice or a scan makes it pending

Only a Django worker postpones a lane, because its tasks can wait for a rate limit or for a child process.
"""

from __future__ import annotations

from math import inf
from typing import NamedTuple

from palm.errors import PalmError
from palm.tasks.dispatch.claims import Claims
from palm.tasks.dispatch.key_rates import KeyRates
from palm.tasks.dispatch.outcomes import Claim
from palm.tasks.django_tasks import DjangoTasks
from palm.tasks.notices import lane_tag
from palm.tasks.queries import Queries
from palm.tasks.records import Lane
from palm.tasks.transaction import MAX_SWEEP_TASKS, TaskTransaction

LEAVE_RETRIES_S = 10.0
"""For how long an instance on which a function keeps failing leaves a retry to the other instances."""


class _Postponement(NamedTuple):
    """When to look at a lane again, and from which row number."""

    until: float
    first: int


class ReadyLanes:
    """Claims a server's tasks lane by lane, and keeps track of the lanes that have more."""

    def __init__(self, claims: Claims, django: DjangoTasks | None = None) -> None:
        self.pending: dict[Lane, None] = {}
        """The lanes that may have ready tasks, as an ordered set."""
        self._claims = claims
        self._django = django
        self._first: dict[Lane, int] = {}
        """For each known lane, the lowest row number that a ready task can have."""
        self._postponed: dict[Lane, _Postponement] = {}
        self._by_tag: dict[str, Lane] = {}
        """The known lanes, by the short names that notices use."""
        self._claim_sizes: dict[Lane, int] = {}
        self._fresh: dict[Lane, list[int]] = {}
        """The row numbers of each lane's last claim of fresh tasks, less one for each turn that was used since."""

    # -- finding lanes ------------------------------------------------------------------------------------------------

    def scan(self, tx: TaskTransaction) -> Queries[None]:
        """Find all lanes that have ready tasks."""
        found = yield from self._claims.ready_lanes(tx)
        self.pending = dict.fromkeys(found)
        for lane, first in found.items():
            self._first[lane] = first
            self._by_tag[lane_tag(*lane)] = lane

    def poll(self) -> None:
        """Look again at each known lane, from its remembered row number on."""
        self.pending = dict.fromkeys(self._first)

    def on_ready(self, first: int, tag: str) -> bool:
        """Take note of new ready tasks, from row number `first` on. Returns False if their lane is unknown."""
        lane = self._by_tag.get(tag)
        if lane is None:
            return False
        if lane in self.pending:  # it may still have older tasks
            first = min(first, self._first[lane])
        self._first[lane] = first
        self.pending[lane] = None
        return True

    def has_ready(self, tx: TaskTransaction, first: int, tag: str) -> Queries[bool]:
        """Return whether tasks of a notice are still ready. If `on_ready` did not know the lane, `scan` first."""
        lane = self._by_tag.get(tag)
        if lane is None:
            return False
        [rows] = yield [self._claims.select_ready(tx, "number", lane, first, 1, locks=False)]
        return bool(rows)

    @property
    def resume_at(self) -> float:
        """The time at which the next postponed lane is due."""
        return min((postponement.until for postponement in self._postponed.values()), default=inf)

    def resume(self, now: float) -> None:
        """Make the postponed lanes that are due pending again."""
        for lane, (until, first) in list(self._postponed.items()):
            if until <= now:
                del self._postponed[lane]
                self._first[lane] = min(first, self._first[lane])
                self.pending[lane] = None

    def oldest_wait(self, tx: TaskTransaction, lane: Lane, name: str) -> Queries[float]:
        """Return since when the tasks have been ready that go before a snoozed task with this Django name."""
        if self._django is not None:
            return self._django.oldest_wait(tx, lane, name)
        return self._claims.oldest_wait(lane)

    def claim_size(self, lane: Lane) -> int:
        """Return for how many tasks the lane's last claim had room."""
        return self._claim_sizes.get(lane, 1)

    def snooze_turns(self, tx: TaskTransaction, lane: Lane, name: str) -> int:
        """Return how many snoozed tasks with this Django name may go ahead of the lane's ready tasks."""
        fresh = self._fresh.get(lane)
        if not fresh:
            return 0
        # With the turns of other names, the snoozed tasks would use up their name's whole rate.
        if self._django is not None and self._django.waits_for_rate(tx, lane, name, before=fresh[-1]):
            return 0
        return len(fresh)

    def use_snooze_turns(self, lane: Lane, count: int) -> None:
        self._fresh[lane] = self._fresh.get(lane, [])[count:]

    def _give_snooze_turns(self, lane: Lane, claims: list[Claim]) -> None:
        # Unused turns do not add up, or a long run of fresh tasks would be followed by as long a wait for them.
        fresh = [claim.number for claim in claims if not claim.was_snoozed]
        if fresh:
            self._fresh[lane] = fresh

    # -- taking tasks from them ---------------------------------------------------------------------------------------

    def claim(
        self,
        tx: TaskTransaction,
        lane: Lane,
        count: int,
        *,
        prefetched: int = 0,
        leaves_retries: bool = False,
        rates: KeyRates | None = None,
    ) -> Queries[list[Claim]]:
        """Claim the lane's next tasks. With `leaves_retries`, skip the retries that have only just become due.

        `prefetched` is the part of `count` that has no slots, and is offered because of the option `prefetch`. With
        `rates`, the tasks that are early for their key's rate are delayed instead.
        """
        # While tenants take turns, a claim may pass over lower row numbers, so `_first` must stay where it is.
        is_in_order = lane not in self._claims.plain_turn_at
        if not is_in_order:  # tasks with a `limit` are not prefetched
            count, prefetched = count - prefetched, 0
        if not count:
            return []
        self._claim_sizes[lane] = count
        if self._django is not None:
            return (yield from self._claim_django_tasks(self._django, tx, lane, count, prefetched, is_in_order))
        first = self._first[lane]
        where, values = (
            ("(failed_tries = 0 OR due_at < ?)", [tx.now - LEAVE_RETRIES_S]) if leaves_retries else ("TRUE", [])
        )
        if rates is not None:
            claims, first, has_more = yield from rates.claim(tx, lane, first, count, where, *values)
        else:
            claims, has_more = yield from self._claims.claim(tx, lane, first, count, where, *values)
            if prefetched and any(claim.limit for claim in claims[count - prefetched :]):
                self._claims.undo(tx, [claim.claim_id for claim in claims[count - prefetched :]])
                claims, has_more = claims[: count - prefetched], True
            first = claims[-1].number + 1 if claims else first
        self._give_snooze_turns(lane, claims)
        if is_in_order:
            self._first[lane] = first
        if not has_more:
            self.pending.pop(lane, None)
        return claims

    def _claim_django_tasks(
        self, django: DjangoTasks, tx: TaskTransaction, lane: Lane, count: int, prefetched: int, is_in_order: bool
    ) -> Queries[list[Claim]]:
        claims, next_first, more_at = yield from django.claim(tx, lane, self._first[lane], count, prefetched)
        self._give_snooze_turns(lane, claims)
        if is_in_order:
            self._first[lane] = next_first
        if more_at > tx.now:
            del self.pending[lane]
            if more_at < inf:
                self._postpone(lane, more_at)
        return claims

    def _postpone(self, lane: Lane, until: float) -> None:
        # A notice may move `_first` past the tasks that are waiting, so their position is kept here.
        first = self._first[lane]
        if lane in self._postponed:
            first = min(first, self._postponed[lane].first)
        self._postponed[lane] = _Postponement(until, first)

    def claim_keyless(self, tx: TaskTransaction, lane: Lane, count: int) -> Queries[list[Claim]]:
        """Claim only tasks without a key. The lane stays pending for the others."""
        claims, _ = yield from self._claims.claim(tx, lane, self._first[lane], count, "key IS NULL")
        self._give_snooze_turns(lane, claims)
        return claims

    def move(self, tx: TaskTransaction, lane: Lane, server: str) -> Queries[None]:
        """Pass a batch of the lane's tasks to another server's dispatchers."""
        has_more = yield from self._claims.move(tx, lane, self._first[lane], server)
        if not has_more:
            self.pending.pop(lane, None)

    def fail_overdue(self, tx: TaskTransaction, lane: Lane, due_before: float, error: PalmError) -> Queries[None]:
        """Fail the lane's oldest ready tasks if they have been due since `due_before`."""
        [rows] = yield [self._claims.select_ready(tx, "number, due_at", lane, 0, MAX_SWEEP_TASKS)]
        overdue = [number for number, due_at in rows if (due_at or 0) <= due_before]
        tx.fail(dict.fromkeys(overdue, error))
