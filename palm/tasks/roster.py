"""The dispatchers of a namespace: their heartbeats in the journal, what each can run, and which of them have died."""

from __future__ import annotations

import json
import time
from functools import lru_cache
from math import inf
from typing import Callable, Collection, Mapping, NamedTuple

from palm.core.release import RELEASE, is_too_old
from palm.tasks.queries import Queries, query, together
from palm.tasks.records import Lane
from palm.tasks.transaction import TaskTransaction

HEARTBEAT_INTERVAL_S = 2.0
"""The interval between a dispatcher's heartbeats. If the notification about a new task is lost, the task is delayed by
at most this interval.
"""

LEASE_S = 3.0
"""For how long after a heartbeat has begun its dispatcher may start tasks. No takeover can happen in that time."""

UNREGISTERED_TIMEOUT_S = 5.0
"""A dispatcher is considered dead if its last heartbeat is at least this old and the server instance that runs the
dispatcher has left the registry.
"""

HEARTBEAT_TIMEOUT_S = 30.0
"""If a dispatcher writes no heartbeat to the journal for this long, the other dispatchers consider it dead, even if its
server instance is still in the registry. A dispatcher that measures this timeout excludes any period in which it could
not reach the journal itself.
"""

DISPATCHER_TIMEOUT_S = 10.0
"""A dispatcher whose last heartbeat is older than this is not reported as running."""

EXIT_S = 3.0
"""How long a process takes at most to exit, and so to end its functions, once its dispatcher has stopped."""

Claimable = Mapping[str, Collection[str] | None]
"""The functions that a dispatcher runs on its own instance. For each, the servers at which the route of a task may
begin, or None for all.
"""


class Member(NamedTuple):
    """A row of `palm_dispatchers`. `release` is "" if it is unknown. One that `is_too_old` has nothing `claimable`."""

    server: str
    seen_at: float
    exits_at: float | None
    claimable: Claimable
    failing: Collection[str]
    release: str = ""
    is_too_old: bool = False

    def can_claim(self, lane: Lane) -> bool:
        return self.server == lane.target.server and can_claim(self.claimable, lane)


def can_claim(claimable: Claimable, lane: Lane) -> bool:
    callers = claimable.get(lane.target.function, ())
    return not lane.is_split and (callers is None or lane.queue.server in callers)


def _encode_failing(failing: Collection[str], at_limit: Collection[str]) -> str:
    """Return the column `failing`, which also has the release and `at_limit`. A column of their own would need the
    right to alter the table, and 0.16.0 only tests whether a function is in this list.
    """
    details = {"release": RELEASE, "at_limit": sorted(at_limit)} if at_limit else {"release": RELEASE}
    return json.dumps([*sorted(failing), details])


def decode_at_limit(failing: str | None) -> list[str]:
    """Return the functions that are at `MAX_ASYNC_TASKS`, from a dispatcher's column `failing`."""
    details = (entry for entry in json.loads(failing or "[]") if isinstance(entry, dict))
    return [function for entry in details for function in entry.get("at_limit", ())]


@lru_cache(maxsize=256)
def _decode(
    claimable: str | None, failing: str | None, *, has_machine: bool
) -> tuple[Claimable, Collection[str], str, bool]:
    """Return the last fields of a `Member`. They rarely change, and are the same for most of a server's dispatchers."""
    functions, release = [], ""
    for entry in json.loads(failing or "[]"):
        if isinstance(entry, str):
            functions.append(entry)
        else:
            release = entry.get("release", release)
    if claimable is None or not has_machine or is_too_old(release):  # 0.16.0 always writes both columns
        return {}, (), release, True
    return json.loads(claimable), functions, release, False


class Roster:
    """One dispatcher's view of the others. It publishes the `limits` of its functions, for `palm why`."""

    def __init__(self, server: str, dispatcher: str, machine: str, limits: Mapping[str, object] = {}) -> None:
        self.others: Mapping[str, Member] = {}
        """The other dispatchers by id. The mapping is replaced, never changed, so other threads may read it."""
        self._server = server
        self._dispatcher = dispatcher
        self._machine = machine
        self._limits = json.dumps(limits)
        self._observed_at = -inf
        self._silences: dict[str, tuple[float, float]] = {}
        """For each other dispatcher, the stored time of its last heartbeat, and for how long no new one was seen."""

    @property
    def next_exit_at(self) -> float:
        return min((other.exits_at or inf for other in self.others.values()), default=inf)

    def owner_of(self, lane: Lane) -> str:
        """Return the server of the lane's stage if its dispatchers can run the stage, or else the route's first."""
        return lane.target.server if any(other.can_claim(lane) for other in self.others.values()) else lane.queue.server

    def works_elsewhere(self, lane: Lane) -> bool:
        """Whether another dispatcher can run the lane's function, and has not reported that it keeps failing there."""
        function = lane.target.function
        return any(other.can_claim(lane) and function not in other.failing for other in self.others.values())

    def has_healthy_sibling(self, function: str) -> bool:
        """Whether another dispatcher of this server runs the function, and has not reported that it keeps failing."""
        siblings = (other for other in self.others.values() if other.server == self._server)
        return any(function in other.claimable and function not in other.failing for other in siblings)

    def read(self, tx: TaskTransaction) -> Queries[None]:
        rows = yield from query(
            "SELECT id, server, seen_at, exits_at, claimable, failing, machine FROM palm_dispatchers "
            "WHERE namespace = ? AND id <> ? ORDER BY id",
            [tx.namespace, self._dispatcher],
        )
        self.others = {
            id: Member(server, seen_at, exits_at, *_decode(claimable, failing, has_machine=machine is not None))
            for id, server, seen_at, exits_at, claimable, failing, machine in rows
        }

    def beat(
        self,
        tx: TaskTransaction,
        functions: Collection[str],
        claimable: Claimable,
        failing: Collection[str],
        missing: Mapping[str, str],
        at_limit: Collection[str] = (),
    ) -> Queries[bool]:
        """Record that this dispatcher is alive, and read the others. Returns False if the journal did not list it.

        `missing` has the error of each route whose tasks are waiting for a function that no instance has.
        """
        # If the table is locked, wait here. An idle dispatcher would otherwise take the blocked ones for dead.
        tx.raw.defer("UPDATE palm_tasks SET crashes = 0 WHERE number = ?", [0])  # a parameter gets it prepared
        status = _encode_failing(failing, at_limit)
        values = [tx.now, json.dumps(claimable), status, json.dumps(missing), self._dispatcher]
        update = query(
            "UPDATE palm_dispatchers SET seen_at = ?, claimable = ?, failing = ?, missing = ? WHERE id = ? RETURNING 1",
            values,
        )
        was_listed, _ = yield from together(update, self.read(tx))
        if not was_listed:
            tx.raw.defer(
                "INSERT INTO palm_dispatchers (seen_at, claimable, failing, missing, id, namespace, server, functions, "
                "machine, limits) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
                [*values, tx.namespace, self._server, json.dumps(sorted(functions)), self._machine, self._limits],
            )
        now, before = time.monotonic(), self._silences
        # A long gap between this dispatcher's own heartbeats means that the journal has stalled, perhaps for all.
        gap_s = now - self._observed_at if now - self._observed_at <= 2 * HEARTBEAT_INTERVAL_S else HEARTBEAT_INTERVAL_S
        self._observed_at = now
        self._silences = {
            id: (other.seen_at, before[id][1] + gap_s if id in before and before[id][0] == other.seen_at else 0)
            for id, other in self.others.items()
        }
        return bool(was_listed)

    def forget_silences(self) -> None:
        """Call this after an error. The others may not have reached the journal either, so silence proves nothing."""
        self._silences = {}

    def find_dead(self, registered: Callable[[], Collection[str] | None]) -> dict[str, float]:
        """Return the dispatchers that appear to be dead, with the time of the last heartbeat seen from each.

        `registered` returns the ids of the instances in the registry, or None if the registry is unavailable.
        """
        now, dead, late = time.time(), {}, {}
        for id, (seen_at, silent_s) in self._silences.items():
            if (other := self.others.get(id)) is None:
                continue
            if silent_s >= HEARTBEAT_TIMEOUT_S or now >= (other.exits_at or inf):
                dead[id] = seen_at
            # A dispatcher with a registry of its own is never in this one, so allow for stalls and slow clocks.
            elif other.server == self._server and silent_s > LEASE_S and now - seen_at >= UNREGISTERED_TIMEOUT_S:
                late[id] = seen_at
        if late and (alive := registered()) is not None:
            dead |= {id: seen_at for id, seen_at in late.items() if id not in alive}
        return dead

    def remove(self, tx: TaskTransaction, dead: Mapping[str, float]) -> None:
        """Remove dispatchers, except those that have sent another heartbeat."""
        for id, seen_at in dead.items():
            tx.raw.defer(
                "DELETE FROM palm_dispatchers WHERE id IN "
                f"(SELECT id FROM palm_dispatchers WHERE id = ? AND seen_at = ? {tx.skip_locked})",
                [id, seen_at],
            )
        self.others = {id: other for id, other in self.others.items() if id not in dead}

    def leave(self, tx: TaskTransaction, *, holds_claims: bool) -> None:
        """Remove this dispatcher, or, if functions are still running, let the others remove it once it has exited."""
        if holds_claims:
            sql = "UPDATE palm_dispatchers SET seen_at = 0, claimable = '{}', exits_at = ? WHERE id = ?"
            tx.execute(sql, [tx.now + EXIT_S, self._dispatcher])
        else:
            tx.execute("DELETE FROM palm_dispatchers WHERE id = ?", [self._dispatcher])
