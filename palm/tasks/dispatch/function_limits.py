"""`FunctionLimits`, which makes the claims for the functions that have a `limit` or a `key_rate`.

No slot is stored, so none can leak. Each claim takes a lock for its function, and counts the tasks that dispatchers
hold at that stage. A slot therefore returns when its claim ends, whether by an outcome or by a takeover.

A function that has no free slot is *closed*. Its lanes stay pending, but the dispatcher reserves no threads for them.
It opens again when one of its tasks ends here, or after a pause, because no notice announces the free slots of others.
"""

from __future__ import annotations

import time
from collections import Counter
from math import inf
from typing import Iterable, Mapping
from zlib import crc32

from palm.core.route import Stage
from palm.core.scheduling.fair_queue import MAX_SKIPPED_TURNS
from palm.tasks.dispatch.claims import Claims
from palm.tasks.dispatch.key_rates import KeyRates
from palm.tasks.dispatch.outcomes import Claim
from palm.tasks.dispatch.ready_lanes import ReadyLanes
from palm.tasks.dispatch.remote_runner import Plan
from palm.tasks.limit_use import Limits, held_slots
from palm.tasks.queries import Queries, query, together
from palm.tasks.records import Lane
from palm.tasks.transaction import TaskTransaction

FULL_PAUSE_S = 0.25
"""How often to look whether another dispatcher has freed a slot that it does not need itself."""

FIRST_LOCKED_PAUSE_S = 0.005
"""The pause after another dispatcher has had the lock. It doubles each time, because that one may be frozen."""


class FunctionLimits:
    """One dispatcher's claims for its server's `declared` functions. Times are monotonic."""

    def __init__(self, server: str, declared: Mapping[str, Limits], claims: Claims, lanes: ReadyLanes) -> None:
        self._declared = {Stage(server, function): limits for function, limits in declared.items()}
        self._claims = claims
        self._lanes = lanes
        self._rates: dict[Stage, KeyRates] = {}
        self._closed_until: dict[Stage, float] = {}
        self._locked_pause_s: dict[Stage, float] = {}
        self._skipped_turns = Counter[Lane]()
        """How often other lanes have got slots of the function since each lane has."""
        self._paced_lanes: set[Lane] = set()
        """The lanes that have had tasks with a `key_rate`, although no function on their route has one."""

    def covers(self, lane: Lane) -> bool:
        """Whether the lane's tasks must be claimed through `claim`."""
        return lane.target in self._declared or lane in self._paced_lanes

    @property
    def next_open_at(self) -> float:
        return min(self._closed_until.values(), default=inf)

    def on_claim_ended(self, lane: Lane) -> None:
        if self._closed_until:
            self._closed_until.pop(lane.target, None)

    def open_due(self) -> None:
        """Open the functions whose pause is over."""
        if self._closed_until:
            now = time.monotonic()
            self._closed_until = {target: until for target, until in self._closed_until.items() if until > now}

    def waiting(self, lanes: Iterable[Lane]) -> list[Lane]:
        """Return those of the pending lanes that must not request threads: all of a closed function, and all but one of
        a function with a `limit`. Otherwise the lane that is granted threads first would take every free slot.
        """
        if not self._declared and not self._paced_lanes:
            return []
        waiting, has_turn = [], set[Stage]()
        for lane in sorted(filter(self.covers, lanes), key=self._turn):
            if lane.target in self._closed_until or lane.target in has_turn:
                waiting.append(lane)
            elif self._limits_of(lane).limit:
                has_turn.add(lane.target)
        return waiting

    def _turn(self, lane: Lane) -> tuple[bool, int, int]:
        """Higher priorities come first, but starve no other."""
        skipped = self._skipped_turns[lane]
        return skipped < MAX_SKIPPED_TURNS, -lane.queue.priority, -skipped

    def _limits_of(self, lane: Lane) -> Limits:
        return self._declared.get(lane.target, Limits())

    def claim(self, tx: TaskTransaction, lane: Lane, count: int, *, leaves_retries: bool) -> Queries[list[Claim]]:
        """Like `ReadyLanes.claim`, but within the limits. It must not share its round trips with another such claim,
        because each has to count the earlier ones.
        """
        target, (limit, key_rate) = lane.target, self._limits_of(lane)
        # The count is a statement of its own, so that it sees the commit of whoever has had the lock last.
        has_lock, *held = yield from together(_try_lock(tx, target), *[held_slots(tx.namespace, target)] * bool(limit))
        if not has_lock:
            pause_s = self._locked_pause_s.get(target, FIRST_LOCKED_PAUSE_S)
            self._locked_pause_s[target] = min(2 * pause_s, FULL_PAUSE_S)
            self._closed_until[target] = time.monotonic() + pause_s
            return []
        self._locked_pause_s.pop(target, None)
        free = max(0, limit - held[0]) if limit else count
        claims: list[Claim] = []
        if free:
            rates = self._rates_of(target, key_rate) if key_rate or lane in self._paced_lanes else None
            claims = yield from self._lanes.claim(
                tx, lane, min(count, free), leaves_retries=leaves_retries, rates=rates
            )
        if len(claims) == free < count:
            self._closed_until[target] = time.monotonic() + FULL_PAUSE_S
        if claims and limit:
            self._skipped_turns.update(other for other in self._lanes.pending if other.target == target)
            del self._skipped_turns[lane]
        return claims

    def _rates_of(self, target: Stage, key_rate: float) -> KeyRates:
        if target not in self._rates:
            self._rates[target] = KeyRates(target, key_rate, self._claims)
        return self._rates[target]

    def undo_unpaced(self, tx: TaskTransaction, claimed: list[Claim], plans: Mapping[Lane, Plan]) -> list[Claim]:
        """Undo the claims that have escaped their tasks' own `key_rate`, and return the others.

        If no function on a route has a `key_rate`, that of a task applies to the first stage. Only a claim shows that
        a lane has such tasks, because looking for them would cost all other lanes a statement.
        """
        lanes = {claim.lane for claim in claimed if claim.key_rate and not claim.lane.stage}
        without_rate = {lane for lane in lanes if self._lacks_key_rate(lane, plans.get(lane))}
        unpaced = without_rate - self._paced_lanes
        self._paced_lanes -= lanes - without_rate  # a deploy has added one
        if not unpaced:
            return claimed
        self._paced_lanes |= unpaced
        self._claims.undo(tx, [claim.claim_id for claim in claimed if claim.lane in unpaced])
        return [claim for claim in claimed if claim.lane not in unpaced]

    def _lacks_key_rate(self, lane: Lane, plan: Plan | None) -> bool:
        """Whether it is known that no function on the lane's route has a `key_rate`."""
        if len(lane.queue.route) == 1:
            return not self._limits_of(lane).key_rate
        return plan is not None and not plan.has_key_rate


def _try_lock(tx: TaskTransaction, target: Stage) -> Queries[bool]:
    """Exclude other claims for the function until the commit. Waiting for the lock would hold up other functions."""
    if tx.dialect == "sqlite":  # it has one writer
        return True
    name = crc32(f"{tx.namespace} {target}".encode()) + (3 << 40)
    [(has_lock,)] = yield from query("SELECT pg_try_advisory_xact_lock(?)", [name])
    return bool(has_lock)
