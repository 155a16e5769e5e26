"""`Candidates`, which locks the next ready tasks among some of a Django lane's names, in one round trip.

The cost does not depend on how many tasks of other names are waiting. It avoids locking more tasks than there is room
for, because other workers would skip them.
"""

from __future__ import annotations

from typing import Mapping, NamedTuple

from palm.ports.journal import Row, Statement
from palm.tasks.dispatch.claims import HAS_LIMIT
from palm.tasks.queries import Queries, query, together
from palm.tasks.records import Lane
from palm.tasks.transaction import TaskTransaction

IS_IN_LANE = "namespace = ? AND server = ? AND queue = ? AND state = 'ready' AND name <> ''"

SPARE_TASKS = 256
"""How many more tasks of a name are listed than there is room for. Some may be locked, or lack a child."""

MAX_MERGED_NAMES = 200
"""How many names one query merges. SQLite allows 500 terms in a union."""

_OF_NAME = f"FROM palm_tasks WHERE {IS_IN_LANE} AND name = ?"
_COLUMNS = "number, name, crashes, start_by"
_IF_STILL_READY = "FROM palm_tasks WHERE state || '' = 'ready' AND holder IS NULL"
"""The concatenation keeps the database from searching the index of all ready tasks."""


class Candidate(NamedTuple):
    number: int
    name: str
    crashes: int
    start_by: float | None


class Candidates:
    """The tasks that one claim has yet to consider.

    Attributes:
        heads: The names to consider, each with the lowest row number that its next task can have.
        without_crashed: The names of which only the tasks that have not crashed are wanted.
        is_exhausted: Whether the last search has found all that it was allowed to.
    """

    def __init__(self, tx: TaskTransaction, server: str, lane: Lane, heads: dict[str, int]) -> None:
        self.heads = heads
        self.without_crashed: set[str] = set()
        self.is_exhausted = False
        self._tx = tx
        self._lane = lane
        self._lane_values = tx.namespace, server, lane.key
        self._is_thorough = False
        """Whether to search past any number of locked tasks. That may lock more than there is room for."""
        self._plain_turn_at = 0.0
        self._turns: dict[str, list[Row]] = {}
        """If tasks take turns, the start of the wait and the row number of each name's next tasks."""

    def order_by_turn(self, plain_turn_at: float, room: int) -> Queries[None]:
        """Use the order of `Claims.select_next`, and not that of row numbers."""
        self._plain_turn_at = plain_turn_at
        turns = yield from together(*(self._turns_of(name, room + SPARE_TASKS) for name in self.heads))
        self._turns = dict(zip(self.heads, turns, strict=True))

    def _turns_of(self, name: str, count: int) -> Queries[list[Row]]:
        values = *self._lane_values, name
        limited = yield from query(
            f"SELECT due_at, number {_OF_NAME} AND resume_stage = ? AND {HAS_LIMIT} ORDER BY due_at, number LIMIT ?",
            [*values, self._lane.stage, self._lane.key, count],
        )
        if len(limited) == count and limited[-1][0] < self._plain_turn_at:
            return limited  # the search for the others may read all tasks with a limit
        sql = f"SELECT number {_OF_NAME} AND key_limit IS NULL ORDER BY number LIMIT ?"
        plain = yield from query(sql, [*values, count])
        return sorted([*limited, *((self._plain_turn_at, number) for (number,) in plain)])

    def lock_next(self, room: int, limits: Mapping[str, int]) -> Queries[list[Candidate]]:
        """Lock and return up to `room` further tasks, in order. `limits` bounds the tasks wanted of some names."""
        is_thorough = self._is_thorough or len(self.heads) == 1
        if self._turns:
            rows = yield from self._lock_by_turn(room, {} if is_thorough else limits)
        elif is_thorough:
            rows = yield from self._lock_each_name(room, limits)
        else:
            rows = yield from self._lock_merged(room, limits)
        self._is_thorough = len(rows) < room
        self.is_exhausted = is_thorough and len(rows) < room
        found = list(map(Candidate._make, rows))
        self.heads.update((task.name, task.number + 1) for task in found)
        return found

    def _lock_merged(self, room: int, limits: Mapping[str, int]) -> Queries[list[Row]]:
        tx = self._tx
        listed = room + SPARE_TASKS if tx.skip_locked else room
        names = sorted(self.heads, key=self.heads.__getitem__)[:MAX_MERGED_NAMES]
        lists = [self._next_of(name, "number", min(listed, limits.get(name, listed))) for name in names]
        union = " UNION ALL ".join(f"SELECT number FROM ({sql}) AS listed" for sql, _ in lists)
        sql = f"SELECT {_COLUMNS} {_IF_STILL_READY} AND number {tx.is_among(union)} ORDER BY number LIMIT ?"
        return query(f"{sql} {tx.skip_locked}", [*(value for _, values in lists for value in values), room])

    def _lock_each_name(self, room: int, limits: Mapping[str, int]) -> Queries[list[Row]]:
        lists = [self._next_of(name, _COLUMNS, min(room, limits.get(name, room))) for name in self.heads]
        found = yield [(f"{sql} {self._tx.skip_locked}", values) for sql, values in lists]
        return sorted(row for rows in found for row in rows)[:room]

    def _next_of(self, name: str, columns: str, count: int) -> Statement:
        also = "AND crashes = 0" if name in self.without_crashed else ""
        sql = f"SELECT {columns} {_OF_NAME} AND number >= ? AND holder IS NULL {also} ORDER BY number LIMIT ?"
        return sql, [*self._lane_values, name, self.heads[name], count]

    def _lock_by_turn(self, room: int, limits: Mapping[str, int]) -> Queries[list[Row]]:
        turns = sorted(turn for name in self.heads for turn in self._turns[name][: limits.get(name)])
        numbers = [number for _, number in turns[: room + SPARE_TASKS]]
        sql, values = self._tx.with_numbers(f"SELECT {_COLUMNS} {_IF_STILL_READY} AND number {{numbers}}", numbers)
        rows = yield from query(
            f"{sql} ORDER BY CASE WHEN key_limit IS NULL THEN ? ELSE due_at END, number LIMIT ? {self._tx.skip_locked}",
            [*values, self._plain_turn_at, room],
        )
        taken = {number for number, *_ in rows}
        for name in self.heads:
            self._turns[name] = [turn for turn in self._turns[name] if turn[1] not in taken]
        return rows
