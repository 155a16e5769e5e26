"""Dispatching for a Django worker, whose one function runs many different tasks.

The tasks of a queue form one lane, and start in order whatever their names. A name that is paused or has used up its
rate is skipped, at a cost that does not depend on how many of its tasks wait.
"""

from __future__ import annotations

import json
from functools import partial
from math import floor, inf
from typing import Callable, Collection, NamedTuple, Sequence

from palm.core.limits import WINDOW_BYTES
from palm.errors import HandlerFailed, PalmError
from palm.ports.journal import Row
from palm.runtime.server_instance import ServerInstance
from palm.runtime.user_code.declarations.options import Options
from palm.tasks.claims import Claims
from palm.tasks.declared_schedules import Declarations
from palm.tasks.names import IS_DJANGO, task_name
from palm.tasks.outcomes import Claim, Crashed, Failed, Outcome
from palm.tasks.records import Lane
from palm.tasks.table import DISPATCHER_TIMEOUT_S
from palm.tasks.transaction import TaskTransaction

IMPORT_POLL_S = 0.02
CATCH_UP_S = 0.1
"""How late a rate-limited task may be claimed without that delaying the next one."""

NOT_DEPLOYED = "TaskNotDeployed"
"""The kind of the error with which a worker asks for another try, because it cannot import the task yet."""

MAX_NAMED_TASKS = 500
"""How many tasks that release 0.4.0 has stored get their names in one transaction."""

_OF_LANE = "FROM palm_tasks WHERE namespace = ? AND server = ? AND queue = ? AND state = 'ready' AND name <> ''"


class DjangoProject(NamedTuple):
    """The settings and callbacks that a dispatcher reads from the attribute `_palm_project` of a worker's function.

    Attributes:
        options_for: The function's `Options.for_payload`. The `label` is empty for a task that cannot be imported.
        declarations: The schedules in the settings.
        on_killed: Receives the id of a task whose process was killed or has crashed, once the journal shows that.
    """

    options_for: Callable[[bytes], Options]
    declarations: Declarations
    on_killed: Callable[[str], None]


class DjangoTasks:
    """Runs on the dispatcher's thread, which must never wait for the project's code, such as an import."""

    def __init__(self, project: DjangoProject, instance: ServerInstance, claims: Claims) -> None:
        self.declarations = project.declarations
        self._project = project
        self._instance = instance
        self._claims = claims
        self._options: dict[str, Options | None] = {}
        """The options of each name, or None while its task is being imported."""
        self._next_start: dict[str, float] = {}

    def claim(self, tx: TaskTransaction, lane: Lane, first: int, count: int) -> tuple[list[Claim], int, float]:
        """Claim up to `count` of the oldest tasks that may start, from row number `first` on.

        Returns the claims, the next `first`, and the time from which the lane may have more such tasks.
        """
        head = self._claims.select_ready(tx, "number, name", lane, first, count)
        if not head:
            return [], first, inf
        sql = "SELECT target FROM palm_task_pauses WHERE namespace = ?"
        paused = {target for (target,) in tx.execute(sql, [tx.namespace])}
        options = [self._options_of(name) if name and name not in paused else None for _, name in head]
        if all(one is not None and not one.rate for one in options):
            is_in_head = f"number IN ({', '.join(str(number) for number, _ in head)})"
            claims = self._claims.claim(tx, lane, first, len(head), WINDOW_BYTES, is_in_head)[0]
            more_at = tx.now if len(head) == count or len(claims) < len(head) else inf
            return claims, claims[-1].number + 1 if claims else first, more_at
        # The workers share each rate. They are counted in the journal, because they need not share a registry.
        sql = "SELECT COUNT(*) FROM palm_dispatchers WHERE namespace = ? AND server = ? AND seen_at > ?"
        workers = max(1, tx.execute(sql, [tx.namespace, self._instance.name, tx.now - DISPATCHER_TIMEOUT_S])[0][0])
        chosen, more_at = self._choose(tx, lane, count, paused, workers)
        claims = []
        for number, name in chosen:
            claims += self._claims.claim(tx, lane, number, 1, WINDOW_BYTES, "number = ?", number)[0]
            if (one := self._options[name]) and one.rate:
                self._next_start[name] = self._start_of(name, tx.now) + workers / one.rate
        return claims, head[0][0], more_at

    def _choose(
        self, tx: TaskTransaction, lane: Lane, count: int, paused: Collection[str], workers: int
    ) -> tuple[list[Row], float]:
        """Lock the oldest tasks that may start. Returns their numbers and names, and the time to look again."""
        more_at = tx.now if self._add_names(tx, "AND state = 'ready' ORDER BY number") else inf
        values, heads, chosen = [tx.namespace, self._instance.name, lane.key], [(0, "")], list[Row]()
        while rows := tx.execute(
            f"SELECT number, name {_OF_LANE} AND name > ? ORDER BY name, number LIMIT 1", [*values, heads[-1][1]]
        ):
            heads += rows
        for first, name in sorted(head for head in heads[1:] if head[1] not in paused):
            if len(chosen) == count and first > chosen[-1][0]:
                break
            if (options := self._options_of(name)) is None:  # no later task may overtake it
                return [row for row in chosen if row[0] < first], tx.now + IMPORT_POLL_S
            start = self._start_of(name, tx.now)
            allowed = min(count, floor((tx.now - start) * options.rate / workers) + 1) if options.rate else count
            if allowed <= 0:
                more_at = min(more_at, start)
                continue
            sql = f"SELECT number, name {_OF_LANE} AND name = ? AND holder IS NULL ORDER BY number LIMIT ?"
            chosen = sorted(chosen + tx.execute(f"{sql} {tx.skip_locked}", [*values, name, allowed]))[:count]
        return chosen, tx.now if chosen else more_at

    def _start_of(self, name: str, now: float) -> float:
        """Return the time at which the rate lets the next task of this name start."""
        start = self._next_start.get(name, now)
        return start if start >= now - CATCH_UP_S else now

    def name_stored_tasks(self, tx: TaskTransaction) -> None:
        """Give names to some of the tasks that release 0.4.0 has stored."""
        self._add_names(tx, "ORDER BY state DESC, number DESC")

    def _add_names(self, tx: TaskTransaction, clauses: str) -> bool:
        sql = (
            f"SELECT number, LENGTH(payload) FROM palm_tasks WHERE {IS_DJANGO} AND namespace = ? AND server = ? "
            f"AND name = '' {clauses} LIMIT {MAX_NAMED_TASKS} {tx.skip_locked}"
        )
        numbers, room = [], WINDOW_BYTES
        for number, size in tx.execute(sql, [tx.namespace, self._instance.name]):
            if room > 0:
                numbers.append(number)
                room -= size
        route = f"{self._instance.name}.run"
        rows = tx.for_tasks("SELECT payload, number FROM palm_tasks WHERE number {numbers}", numbers)
        names = [(task_name(route, payload), number) for payload, number in rows]
        tx.raw.executemany("UPDATE palm_tasks SET name = ? WHERE number = ?", names)
        return bool(names)

    def without_waits(self, outcome: Outcome) -> Outcome:
        """Keep the wait for a deploy from using up a task's retries."""
        if isinstance(outcome, Failed) and outcome.retry and getattr(outcome.error, "kind", "") == NOT_DEPLOYED:
            return outcome._replace(retry=outcome.retry._replace(tries=outcome.claim.failed_tries))
        return outcome

    def is_at_most_once(self, claim: Claim) -> bool:
        options = self._options.get(task_name(claim.lane.queue.text, claim.payload))
        return options is not None and options.at_most_once

    def on_stored(self, outcomes: Sequence[Outcome]) -> None:
        """Tell the project about the tasks that could not report their own end."""
        for outcome in outcomes:
            if isinstance(outcome, Crashed) or (isinstance(outcome, Failed) and not is_raised_by_task(outcome.error)):
                self._call(partial(self._project.on_killed, outcome.claim.id))

    def _options_of(self, name: str) -> Options | None:
        """Return a name's options, or None if they are not known yet. Tries again for a task that was missing."""
        if name not in self._options or ((known := self._options[name]) and not known.label):
            self._options.setdefault(name, None)
            self._call(partial(self._import, name))
        return self._options[name]

    def _import(self, name: str) -> None:
        self._options[name] = self._project.options_for(json.dumps({"task": name}).encode())

    def _call(self, function: Callable[[], None]) -> None:
        """Call the project's code on the instance's main thread."""
        executor = self._instance.invoker.executor
        self._instance.host.submit(partial(executor.execute, "run", lambda _: function(), [None], lambda _: None))


def is_raised_by_task(error: PalmError) -> bool:
    return isinstance(error, HandlerFailed) and bool(error.remote_traceback)
