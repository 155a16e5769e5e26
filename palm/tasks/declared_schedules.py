"""Schedules that workers declare in their settings, as Django's do, instead of storing them with `every`.

During a rolling deploy, workers with different settings share a journal. Three rules keep them from fighting:

- A dispatcher fires only the definitions that it declares. A schedule therefore stops with the last worker that has it.
- A dispatcher stores its own definitions when it starts, and later replaces only those that no live one declares.
- A schedule that no live dispatcher declares is deleted.

Each name has one row, so a firing is never doubled, and a schedule that is replaced keeps its next firing.
"""

from __future__ import annotations

import hashlib
from typing import Collection, NamedTuple

from palm.tasks.queries import Queries, query
from palm.tasks.requests import EnqueueOptions, NewTask
from palm.tasks.schedules import put_schedule
from palm.tasks.transaction import TaskTransaction

STALE_S = 60.0
"""How old a heartbeat is when its declarations stop counting, if no other dispatcher of its server has removed it."""


class DeclaredSchedule(NamedTuple):
    name: str
    cron: str
    timezone: str
    request: EnqueueOptions
    task: NewTask
    overlap: bool


class Declarations:
    """The schedules of one `owner`, as one dispatcher knows them. They include those that other servers fire.

    Attributes:
        text: The declarations, separated by spaces. Each is a digest of the owner and one of a definition.
    """

    def __init__(self, owner: str, names: Collection[str]) -> None:
        """`names` are those of all the schedules. Each is left as the journal has it until it is added."""
        self._prefix = f"{_digest(owner)}-"
        self._pending = set(names)
        self._schedules: dict[str, DeclaredSchedule] = {}
        self._new: set[str] = set()
        self._stored: dict[str, str] = {}
        self.text = ""

    def add(self, schedule: DeclaredSchedule) -> None:
        self._schedules[self._prefix + _digest(_definition(schedule))] = schedule
        self._pending.discard(schedule.name)
        self._new.add(schedule.name)
        self.text = " ".join(self._schedules)

    def on_committed(self) -> None:
        """Call this once the transaction of `reconcile` is committed."""
        self._new.clear()

    def read(self, tx: TaskTransaction) -> Queries[None]:
        """Read the stored schedules, for `reconcile` in the same transaction."""
        sql = "SELECT name, declaration FROM palm_schedules WHERE namespace = ? ORDER BY name"
        self._stored = dict[str, str]((yield from query(sql, [tx.namespace])))

    def reconcile(self, tx: TaskTransaction, dispatcher: str) -> None:
        """Apply the rules. Call this in the transaction of each heartbeat, after the dispatcher's row is written."""
        sql = "UPDATE palm_dispatchers SET declarations = ? WHERE id = ? AND declarations <> ?"
        tx.raw.defer(sql, [self.text, dispatcher, self.text])
        stored = self._stored
        names = {schedule.name: declaration for declaration, schedule in self._schedules.items()}
        owned = {name: declaration for name, declaration in stored.items() if declaration.startswith(self._prefix)}
        owned = {name: declaration for name, declaration in owned.items() if name not in self._pending}
        if owned == names:
            return
        sql = "SELECT declarations FROM palm_dispatchers WHERE namespace = ? AND seen_at > ?"
        live: set[str] = set()
        for (declarations,) in tx.execute(sql, [tx.namespace, tx.now - STALE_S]):
            live.update(declarations.split())
        for name in sorted({*names, *owned}):  # in one order, so that two dispatchers cannot deadlock
            may_replace = name in self._new or stored.get(name) not in live
            if name not in names and owned[name] not in live:
                sql = "DELETE FROM palm_schedules WHERE namespace = ? AND name = ? AND declaration = ?"
                tx.raw.defer(sql, [tx.namespace, name, owned[name]])
            elif name in names and stored.get(name) != names[name] and may_replace:
                put_schedule(tx.raw, tx.dialect, tx.namespace, *self._schedules[names[name]], names[name])


def _definition(schedule: DeclaredSchedule) -> str:
    name, cron, timezone, request, task, overlap = schedule
    return repr((name, cron, timezone, request.queue.key, request.keep_s, task.payload, overlap))


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:12]
