"""`KeyRates`, which spaces the starts of each key's tasks at one function.

The table `palm_key_rates` has each key's last start. A claim compares the lane's first tasks with it, and delays those
that are early, so that other keys' tasks pass them. A delayed task has no reservation, and is compared again when it is
due. A long delay is cut short for that, so that a new rate or the cancellation of earlier tasks soon takes effect.
"""

from __future__ import annotations

import json
import time
from collections import Counter, defaultdict, deque
from math import floor, inf
from typing import NamedTuple, Sequence

from palm.core.route import Stage
from palm.ports.journal import Row
from palm.tasks.dispatch.claims import HAS_LIMIT, SIZE, Claims, within_window
from palm.tasks.dispatch.outcomes import Claim
from palm.tasks.notices import DUE
from palm.tasks.queries import Queries, query, together
from palm.tasks.records import Lane, is_users_key
from palm.tasks.roster import DISPATCHER_TIMEOUT_S
from palm.tasks.transaction import MAX_SWEEP_TASKS, TaskTransaction, listed_ids

LOOKAHEAD_TASKS = 100
"""How many tasks a claim examines beyond those that it has room for. The early tasks of a key are then delayed
together, each to a time of its own, and do not all wake up for every start.
"""

MIN_EXAMINED_KEYS = 30
"""If fewer keys fill the lookahead, a claim also examines the first task of this many, so that all get their turn."""

CATCH_UP_S = 0.1
"""How much lost time a key makes up for. Otherwise each claim would start only one of its tasks, whatever the rate."""

MAX_STRICT_RATE = 10.0
"""Up to this many starts a second, no start catches up."""

RECHECK_S = 5.0
"""How long a task is delayed at most before it is compared again, unless the limits below require more."""

MAX_RECHECKS_PER_S, MAX_RECHECKED_BYTES_PER_S = 50, 100_000
"""How many tasks of a function one dispatcher wakes early, and their size, because SQLite writes each row again."""

KEEP_S = 3_600.0
"""How long a start is remembered after its interval has passed, in case the key's next task has a lower rate."""

CLEANUP_INTERVAL_S = 1.0

_OF_TARGET = "FROM palm_key_rates WHERE namespace = ? AND target = ?"
_TO_EXAMINE = f"number, {SIZE}, key, key_rate, paced_until = due_at, COALESCE(due_at, enqueued_at)"
# The ranges and concatenations leave the database only the index by key.
_IS_FIRST_OF_KEY = (
    "number + 0 = (SELECT number FROM palm_tasks AS own WHERE namespace = palm_tasks.namespace "
    "AND key = palm_tasks.key AND finished_at IS NULL AND is_blocked BETWEEN 0 AND 0 AND state || '' = 'ready' "
    "AND queue || '' = palm_tasks.queue AND resume_stage = palm_tasks.resume_stage ORDER BY is_blocked, number LIMIT 1)"
)
_STORE_START = (
    "INSERT INTO palm_key_rates (namespace, target, key, started_at, expires_at) VALUES (?, ?, ?, ?, ?) ON CONFLICT "
    "(namespace, target, key) DO UPDATE SET started_at = excluded.started_at, expires_at = excluded.expires_at"
)


class _Task(NamedTuple):
    """A ready task. `rate` is 0 if it has none. `has_waited` means that its rate has delayed it."""

    number: int
    size: int
    key: str
    rate: float
    has_waited: bool
    ready_at: float


class PacedClaims(NamedTuple):
    """The result of a claim. `first` is the lowest row number that the lane's ready tasks can still have."""

    claims: list[Claim]
    first: int
    has_more: bool


class KeyRates:
    """Claims the tasks of the function `target`, whose own `key_rate` is `default_rate`, or 0 if it has none."""

    def __init__(self, target: Stage, default_rate: float, claims: Claims) -> None:
        self._target = target
        self._default_rate = default_rate
        self._claims = claims
        self._cleanup_at = -inf
        self._recheck_at = -inf
        """The time up to which the limits on rechecks are used up."""

    def claim(
        self, tx: TaskTransaction, lane: Lane, first: int, count: int, where: str, *values: object
    ) -> Queries[PacedClaims]:
        """Claim up to `count` tasks that match `where` and are not early. The caller has locked the function."""
        limit = count + LOOKAHEAD_TASKS
        rows = yield from self._select(tx, lane, first, limit, where, *values)
        tasks = [
            _Task(number, size, key or "", (rate or self._default_rate) if is_users_key(key) else 0, bool(waited), at)
            for number, size, key, rate, waited, at in rows
        ]
        last_starts, first_delayed = {}, {}
        if keys := sorted({task.key for task in tasks if task.rate}):
            listed = json.dumps(keys, ensure_ascii=False)
            last_starts, first_delayed = yield from together(
                self._last_starts(tx, listed), _first_delayed(tx, lane, listed)
            )
        now = time.time()  # the transaction may have waited since `tx.now`
        starts, delays = _pace(_in_turns(tasks, last_starts), count, last_starts, first_delayed, now)
        sizes = {task.number: task.size for task in tasks}
        delays = {number: self._wake_at(due_at, now, sizes[number]) for number, due_at in delays.items()}
        starting = [_Task._make(task) for task in within_window(list(starts))]
        self._store(tx, {task: starts[task] for task in starting if task.rate}, delays)
        claims: list[Claim] = []
        if starting:
            claims = yield from self._claims.claim_locked(tx, lane, [task.number for task in starting])
        has_more = len(tasks) >= limit or len(starting) + len(delays) < len(tasks)
        return PacedClaims(claims, min((task.number for task in tasks), default=first), has_more)

    def _select(
        self, tx: TaskTransaction, lane: Lane, first: int, limit: int, where: str, *values: object
    ) -> Queries[list[Row]]:
        """Lock the lane's next `limit` tasks, and the first tasks of other keys if a few keys have crowded them out."""
        rows = yield from self._claims.select_next(tx, _TO_EXAMINE, lane, first, limit, where, *values)
        keys = {key for _, _, key, *_ in rows}
        if len(rows) < limit or len(keys) >= MIN_EXAMINED_KEYS or lane not in self._claims.plain_turn_at:
            return rows
        is_first = f"{where} AND {HAS_LIMIT} AND {_IS_FIRST_OF_KEY}"
        [firsts] = yield [
            self._claims.select_ready(
                tx, _TO_EXAMINE, lane, first, MIN_EXAMINED_KEYS, is_first, *values, lane.key, by_turn=True
            )
        ]
        return [*rows, *(row for row in firsts if row[2] not in keys)]

    def _wake_at(self, due_at: float, now: float, size_bytes: int) -> float:
        """Return when to compare a task again that may start at `due_at`."""
        recheck_at = max(self._recheck_at, now + RECHECK_S)
        if due_at <= recheck_at:
            return due_at
        self._recheck_at = recheck_at + max(1 / MAX_RECHECKS_PER_S, size_bytes / MAX_RECHECKED_BYTES_PER_S)
        return float(floor(recheck_at))  # the tasks of one second share a transaction

    def _last_starts(self, tx: TaskTransaction, keys: str) -> Queries[dict[str, float]]:
        """Return the last start of each key that has one. `keys` is a JSON list."""
        # The range and the order keep a plan that was made for an empty table from choosing the index by expiry.
        of_key = f"SELECT started_at {_OF_TARGET} AND key BETWEEN listed.value AND listed.value ORDER BY key LIMIT 1"
        rows = yield from query(
            f"SELECT listed.value, ({of_key}) FROM {listed_ids(tx.dialect, '?')}",
            [tx.namespace, str(self._target), keys],
        )
        # A start that lies far ahead was stored on a clock that has since been corrected.
        return {key: at for key, at in rows if at is not None and at <= time.time() + DISPATCHER_TIMEOUT_S}

    def _store(self, tx: TaskTransaction, starts: dict[_Task, float], delays: dict[int, float]) -> None:
        of_target = [tx.namespace, str(self._target)]
        if starts and time.monotonic() >= self._cleanup_at:
            self._cleanup_at = time.monotonic() + CLEANUP_INTERVAL_S
            expired = f"SELECT key {_OF_TARGET} AND expires_at < ? ORDER BY expires_at LIMIT {MAX_SWEEP_TASKS}"
            tx.raw.defer(
                f"DELETE {_OF_TARGET} AND expires_at < ? AND key {tx.is_among(expired)}", [*of_target, tx.now] * 2
            )
        for task, at in starts.items():
            tx.raw.defer(_STORE_START, [*of_target, task.key, at, at + 1 / task.rate + KEEP_S])
        for number, due_at in delays.items():
            sql = "UPDATE palm_tasks SET state = 'scheduled', due_at = ?, paced_until = ? WHERE number = ?"
            tx.raw.defer(sql, [due_at, due_at, number])
        if delays:  # one timer is enough, and the others find these tasks if this dispatcher dies
            tx.remind(self._target.server, f"{DUE} {min(delays.values())!r}")


def _first_delayed(tx: TaskTransaction, lane: Lane, keys: str) -> Queries[dict[str, tuple[int, float]]]:
    """Return the row number and due time of each key's oldest waiting task in the lane that its rate has delayed."""
    # The ranges and concatenations leave the database only the index by key.
    oldest = (
        "SELECT number FROM palm_tasks WHERE namespace = ? AND key = listed.value AND finished_at IS NULL "
        "AND is_blocked BETWEEN 0 AND 0 AND state || '' IN ('scheduled', 'ready') AND paced_until = due_at "
        "AND queue || '' = ? AND resume_stage = ? ORDER BY is_blocked, number LIMIT 1"
    )
    numbers = f"SELECT ({oldest}) FROM {listed_ids(tx.dialect, '?')}"
    sql = f"SELECT key, number, due_at FROM palm_tasks WHERE number {tx.is_among(numbers)}"
    rows = yield from query(sql, [tx.namespace, lane.key, lane.stage, keys])
    return {key: (number, due_at) for key, number, due_at in rows}


def _in_turns(tasks: Sequence[_Task], last_starts: dict[str, float]) -> list[_Task]:
    """Reorder the tasks that have a rate so that their keys take turns. The other tasks keep their positions.

    A task that its rate has delayed rejoins the back of the queue. If it had to wait there for all the ready tasks of a
    key with a high `limit`, its own key would fall below its rate. Its interval therefore counts as time in the queue.
    """
    seen, turns = Counter[str](), dict[_Task, tuple[int, float]]()
    for task in tasks:
        if task.rate:
            seen[task.key] += 1
            turns[task] = seen[task.key], max(task.ready_at - 1 / task.rate, last_starts.get(task.key, -inf))
    paced = iter(sorted(turns, key=turns.__getitem__))
    return [next(paced) if task.rate else task for task in tasks]


def _pace(
    tasks: Sequence[_Task],
    count: int,
    last_starts: dict[str, float],
    first_delayed: dict[str, tuple[int, float]],
    now: float,
) -> tuple[dict[_Task, float], dict[int, float]]:
    """Choose up to `count` tasks to start, each with the time from which its key's next interval counts. Also returns
    the time at which each early task is due, by row number.
    """
    by_key = defaultdict[str, deque[_Task]](deque)
    for task in sorted(tasks):
        by_key[task.key].append(task)
    numbers = {task.number for task in tasks}
    starts, delays = dict[_Task, float](), dict[int, float]()
    for turn in tasks:
        task = by_key[turn.key].popleft()  # the order of `tasks` says whose turn it is, and a key keeps its own order
        last_start = last_starts.get(task.key, -inf)
        older, older_due_at = first_delayed.get(task.key, (inf, inf))
        if older < task.number and older not in numbers:  # it keeps its turn even if its timer or notice is late
            last_start = max(last_start, older_due_at, now)
        due_at = last_start + 1 / task.rate if task.rate else -inf
        if due_at > now:
            delays[task.number] = last_starts[task.key] = due_at
        elif len(starts) < count:
            # A key that was idle has lost no time, and must not begin with a burst.
            catches_up = task.rate > MAX_STRICT_RATE and (task.has_waited or due_at >= now - CATCH_UP_S)
            starts[task] = last_starts[task.key] = max(due_at, now - CATCH_UP_S) if catches_up else now
    return starts, delays
