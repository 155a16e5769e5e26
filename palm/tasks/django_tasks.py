"""Dispatching for a Django worker, whose one function runs many different tasks.

The tasks of a queue form one lane, and start in order whatever their names. A name that is paused or has used up its
rate is skipped, at a cost that does not depend on how many of its tasks wait.
"""

from __future__ import annotations

import heapq
from collections import deque
from functools import partial
from math import inf
from typing import Callable, Collection, Iterator, Mapping, NamedTuple, Sequence

from palm.core.limits import WINDOW_BYTES
from palm.errors import HandlerFailed, PalmError
from palm.ports.journal import Row
from palm.runtime.children.named import Wanted
from palm.runtime.server_instance import ServerInstance
from palm.tasks.declared_schedules import Declarations, DeclaredSchedule
from palm.tasks.dispatch.claims import HAS_LIMIT, Claims, earliest_ready_at
from palm.tasks.dispatch.outcomes import Claim, Crashed, Failed, Outcome
from palm.tasks.django_rates import Rates
from palm.tasks.names import IS_DJANGO, task_name
from palm.tasks.records import Lane
from palm.tasks.transaction import TaskTransaction

CHILD_POLL_S = 0.05
"""How often to look for the child process of a task that later ones are waiting for."""

SKIPPED_POLL_S = 0.5
"""The same for a task that later ones may overtake."""

NOT_DEPLOYED = "TaskNotDeployed"
"""The kind of the error with which a worker asks for another try, because it cannot import the task yet."""

MAX_NAMED_TASKS = 500
"""How many tasks that release 0.4.0 has stored get their names in one transaction."""

SPARE_TURNS = 256
"""How many more tasks of a name are listed than there is room for. Some may be locked, or lack a child."""

_OF_LANE = "FROM palm_tasks WHERE namespace = ? AND server = ? AND queue = ? AND state = 'ready' AND name <> ''"


class DjangoProject(NamedTuple):
    """The settings that a dispatcher reads from the attribute `_palm_project` of a worker's function.

    Attributes:
        alias: The entry in `TASKS`.
        schedules: The dotted name of each schedule's task. The child that loads a task returns its schedules.
    """

    alias: str
    schedules: Mapping[str, str]


class DjangoTasks:
    """Create it on the instance's event loop. Its methods run on the dispatcher's thread, which `wake` wakes."""

    def __init__(
        self, project: DjangoProject, instance: ServerInstance, claims: Claims, wake: Callable[[], None]
    ) -> None:
        assert instance.invoker.named is not None
        self.declarations = Declarations(project.alias, project.schedules)
        self.children = instance.invoker.named
        self._instance = instance
        self._claims = claims
        self._wake = wake
        self._rates = Rates(instance.name)
        self._loaded_schedules: deque[DeclaredSchedule] = deque()
        self._awaited_until: dict[Lane, float] = {}
        """The lanes whose next task is waiting for a child process. Those of lower priority wait too."""
        self._childless_names: dict[Lane, set[str]] = {}
        """The names that each lane's last claim has passed over, because no child process was free for them."""
        for name in sorted(set(project.schedules.values())):
            self.children.preload(name, self._on_loaded)

    def _on_loaded(self, schedules: Sequence[DeclaredSchedule]) -> None:
        self._loaded_schedules.extend(schedules)
        self._wake()

    def add_schedules(self) -> bool:
        """Declare the schedules whose tasks a child has loaded. Returns whether there were any."""
        count = len(self._loaded_schedules)
        for _ in range(count):
            self.declarations.add(self._loaded_schedules.popleft())
        return count > 0

    def claim(self, tx: TaskTransaction, lane: Lane, first: int, count: int) -> tuple[list[Claim], int, float]:
        """Claim up to `count` of the oldest tasks that would start at once, from row number `first` on.

        Returns the claims, the next `first`, and the time from which the lane may have more such tasks.
        """
        self._awaited_until.pop(lane, None)
        for other, until in self._awaited_until.items():
            if other.queue.priority > lane.queue.priority and until > tx.now:
                return [], first, tx.now + CHILD_POLL_S
        self._childless_names.pop(lane, None)
        head = self._claims.select_next(tx, "number, name, crashes", lane, first, count)
        if not head:
            return [], first, inf
        paused = _paused_targets(tx)
        tasks = [Wanted(name, crashes > 0) for _, name, crashes in head]
        is_plain = all(task.name and task.name not in paused and not self._rate_of(task.name) for task in tasks)
        if is_plain and self.children.can_start(tasks):
            claims = self._claims.claim_listed(tx, lane, [number for number, _, _ in head])
            more_at = tx.now if len(head) == count or len(claims) < len(head) else inf
            return claims, claims[-1].number + 1 if claims else first, more_at
        chosen, more_at = self._choose(tx, lane, count, paused)
        claims = [claim for number in chosen for claim in self._claims.claim_listed(tx, lane, [number])]
        return claims, head[0][0], more_at

    def oldest_wait(self, tx: TaskTransaction, lane: Lane, name: str) -> float:
        """Like `Claims.oldest_wait`, for a snoozed task with this name. Other names count only if they can start."""
        values = [tx.namespace, self._instance.name, lane.key]
        names = [other for _, other in self._first_of_each_name(tx, values)]
        # The last claim may have begun behind the tasks that are held back, so it cannot tell which they are.
        held_back = self._held_back(tx, lane, [other for other in names if other != name])
        if not held_back:
            return self._claims.oldest_wait(tx, lane)
        of_name = f"{_OF_LANE} AND name = ? AND holder IS NULL ORDER BY number"
        earliest = inf
        for other in names:
            if other not in held_back:
                earliest = min(earliest, earliest_ready_at(tx, of_name, [*values, other]))
        return earliest

    def waits_for_rate(self, tx: TaskTransaction, lane: Lane, name: str, *, before: int) -> bool:
        """Whether the name has a `rate`, and a ready task that the claim of row number `before` has passed over."""
        if not self._rate_of(name):
            return False
        sql = f"SELECT 1 {_OF_LANE} AND name = ? AND number < ? LIMIT 1"
        return bool(tx.execute(sql, [tx.namespace, self._instance.name, lane.key, name, before]))

    def _held_back(self, tx: TaskTransaction, lane: Lane, names: Sequence[str]) -> set[str]:
        """Return those of the names whose tasks cannot start now, because of a pause, a rate or a missing child."""
        if not names:
            return set()
        held_back = _paused_targets(tx) | self._childless_names.get(lane, set())
        for name in names:
            rate = self._rate_of(name)
            if rate and self._rates.next_start(tx, name, rate) > tx.now:
                held_back.add(name)
        return held_back.intersection(names)

    def _rate_of(self, name: str) -> float:
        options = self.children.options_of(name)
        return options.rate if options else 0.0

    def _choose(self, tx: TaskTransaction, lane: Lane, count: int, paused: Collection[str]) -> tuple[list[int], float]:
        """Lock the oldest tasks that may start, and have children prepared for those that lack one. Returns the row
        numbers, and the time to look again.
        """
        more_at = tx.now if self._add_names(tx, "AND state = 'ready' ORDER BY number") else inf
        values = [tx.namespace, self._instance.name, lane.key]
        heads: list[tuple[float, int, str]] = []
        turns: dict[str, Iterator[Row]] = {}
        childless = self._childless_names[lane] = set()

        def add_next(name: str, number: int) -> None:
            """Add the name's next task to `heads`: the first from this row number on, unless tasks take turns."""
            if head := next(turns[name], None) if name in turns else (0.0, number):
                heapq.heappush(heads, (head[0], head[1], name))

        for number, name in self._first_of_each_name(tx, values):
            if name in paused:
                continue
            if lane in self._claims.plain_turn_at:
                turns[name] = iter(self._turns_of(tx, lane, name, count + SPARE_TURNS))
            add_next(name, number)
        numbers, starting, awaited, skipped = list[int](), list[Wanted](), list[Wanted](), list[Wanted]()
        while heads and len(starting) + len(awaited) < count:
            _, number, name = heapq.heappop(heads)
            rate = self._rate_of(name)
            if rate and (start := self._rates.next_start(tx, name, rate)) > tx.now:
                more_at = min(more_at, start)
                continue
            # Once a task that has crashed finds no child, look only for those of its name that have not crashed.
            also = "AND crashes = 0" if skipped.count(Wanted(name, True)) >= count else ""
            sql = f"SELECT number, crashes, start_by {_OF_LANE} AND name = ? AND number >= ? AND holder IS NULL {also}"
            if not (rows := tx.execute(f"{sql} ORDER BY number LIMIT 1 {tx.skip_locked}", [*values, name, number])):
                continue
            [(found, crashes, start_by)] = rows
            if found > number:
                add_next(name, found)
                continue
            task = Wanted(name, crashes > 0)
            if not awaited and self.children.can_start([*starting, task]):
                has_expired = not crashes and start_by is not None and start_by <= tx.now  # its claim will fail
                if rate and not has_expired and not self._rates.spend(tx, name, rate):
                    more_at = min(more_at, tx.now + CHILD_POLL_S)
                    continue
                numbers.append(number)
                starting.append(task)
            elif self.children.is_awaited(task):
                awaited.append(task)
            else:
                skipped.append(task)
                childless.add(name)
                if not crashes:
                    continue
            add_next(name, number + 1)
        if awaited:
            self._awaited_until[lane] = tx.now + SKIPPED_POLL_S
        if awaited or skipped:
            more_at = min(more_at, tx.now + (CHILD_POLL_S if awaited else SKIPPED_POLL_S))
            self._instance.host.submit(partial(self.children.prepare, [*starting, *awaited, *skipped]))
        return numbers, tx.now if numbers else more_at

    def _turns_of(self, tx: TaskTransaction, lane: Lane, name: str, count: int) -> list[Row]:
        """List the name's next tasks in the order of `Claims.select_next`: the start of each wait, and the row."""
        of_name, values = f"{_OF_LANE} AND name = ?", [tx.namespace, self._instance.name, lane.key, name]
        limited = tx.execute(
            f"SELECT due_at, number {of_name} AND resume_stage = ? AND {HAS_LIMIT} ORDER BY due_at, number LIMIT ?",
            [*values, lane.stage, lane.key, count],
        )
        plain_turn_at = self._claims.plain_turn_at[lane]
        if len(limited) == count and limited[-1][0] < plain_turn_at:
            return limited  # the search for the others may read all tasks with a limit
        plain = tx.execute(f"SELECT number {of_name} AND key_limit IS NULL ORDER BY number LIMIT ?", [*values, count])
        return sorted([*limited, *((plain_turn_at, number) for (number,) in plain)])

    def _first_of_each_name(self, tx: TaskTransaction, values: Sequence[str]) -> list[tuple[int, str]]:
        """Return the row number of each name's oldest ready task. This costs one index lookup for each name."""
        heads = [(0, "")]
        sql = f"SELECT number, name {_OF_LANE} AND name > ? ORDER BY name, number LIMIT 1"
        while rows := tx.execute(sql, [*values, heads[-1][1]]):
            heads += rows
        return heads[1:]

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
        options = self.children.options_of(_name_of(claim))
        return options is not None and options.at_most_once

    def on_stored(self, outcomes: Sequence[Outcome]) -> None:
        """Tell the project about the tasks that could not report their own end."""
        for outcome in outcomes:
            was_killed = isinstance(outcome, Failed) and not (outcome.is_snooze or is_raised_by_task(outcome.error))
            if was_killed or isinstance(outcome, Crashed):
                self._instance.host.submit(partial(self.children.report_end, _name_of(outcome.claim), outcome.claim.id))


def _paused_targets(tx: TaskTransaction) -> set[str]:
    sql = "SELECT target FROM palm_task_pauses WHERE namespace = ?"
    return {target for (target,) in tx.execute(sql, [tx.namespace])}


def _name_of(claim: Claim) -> str:
    return task_name(claim.lane.queue.text, claim.payload)


def is_raised_by_task(error: PalmError) -> bool:
    return isinstance(error, HandlerFailed) and bool(error.remote_traceback)
