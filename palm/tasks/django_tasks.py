"""Dispatching for a Django worker, whose one function runs many different tasks.

The tasks of a queue form one lane, and start in order whatever their names. A name that is paused or has used up its
rate is skipped, at a cost that does not depend on how many of its tasks wait.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from math import inf
from typing import Callable, Collection, Mapping, NamedTuple, Sequence

from palm.errors import HandlerFailed, PalmError
from palm.ports.journal import Row
from palm.runtime.children.named import Wanted
from palm.runtime.server_instance import ServerInstance
from palm.tasks.declared_schedules import Declarations, DeclaredSchedule
from palm.tasks.dispatch.claims import SIZE, Claims, earliest_ready_at, within_window
from palm.tasks.dispatch.outcomes import Claim, Crashed, Failed, Outcome
from palm.tasks.django_candidates import IS_IN_LANE, Candidate, Candidates
from palm.tasks.django_rates import Rates, max_burst
from palm.tasks.names import IS_DJANGO, task_name
from palm.tasks.pauses import paused_targets
from palm.tasks.queries import Queries, query, together
from palm.tasks.records import Lane
from palm.tasks.transaction import TaskTransaction, first_column

CHILD_POLL_S = 0.05
"""How often to look for the child process of a task that later ones are waiting for."""

SKIPPED_POLL_S = 0.5
"""The same for a task that later ones may overtake."""

NOT_DEPLOYED = "TaskNotDeployed"
"""The kind of the error with which a worker asks for another try, because it cannot import the task yet."""

MAX_NAMED_TASKS = 500
"""How many ready tasks get their names in one transaction."""

_OF_LANE = f"FROM palm_tasks WHERE {IS_IN_LANE}"
_UNNAMED = f"FROM palm_tasks WHERE {IS_DJANGO} AND namespace = ? AND server = ? AND name = '' AND state = 'ready'"


class DjangoProject(NamedTuple):
    """The settings that a dispatcher reads from the attribute `_palm_project` of a worker's function.

    Attributes:
        alias: The entry in `TASKS`.
        schedules: The dotted name of each schedule's task. The child that loads a task returns its schedules.
    """

    alias: str
    schedules: Mapping[str, str]


@dataclass
class _Choice:
    """The tasks that one claim has considered so far.

    Attributes:
        starting: The tasks to claim, by row number.
        awaited: The tasks without a child that later ones must wait for.
        skipped: The other tasks without a child.
        more_at: When the lane may have more tasks that can start.
    """

    starting: dict[int, Wanted] = field(default_factory=dict)
    awaited: list[Wanted] = field(default_factory=list)
    skipped: list[Wanted] = field(default_factory=list)
    more_at: float = inf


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
        self._prefetching: set[Lane] = set()
        """The lanes whose last claim had more tasks than slots."""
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

    def claim(
        self, tx: TaskTransaction, lane: Lane, first: int, count: int, prefetched: int = 0
    ) -> Queries[tuple[list[Claim], int, float]]:
        """Claim up to `count` of the oldest tasks, from row number `first` on. They must be able to start at once,
        except that up to `prefetched` of them may wait for a slot if they have `prefetch`.

        Returns the claims, the next `first`, and the time from which the lane may have more such tasks.
        """
        self._awaited_until.pop(lane, None)
        for other, until in self._awaited_until.items():
            if other.queue.priority > lane.queue.priority and until > tx.now:
                return [], first, tx.now + CHILD_POLL_S
        self._childless_names.pop(lane, None)
        slots = count - prefetched
        if lane in self._prefetching:  # the tasks of the last claim may take these slots
            self._prefetching.remove(lane)
            slots = 0
        select_head = self._claims.select_next(tx, f"number, {SIZE}, name, crashes, key_limit", lane, first, count)
        head, paused = yield from together(select_head, paused_targets(tx.namespace))
        if not head:
            return [], first, inf
        if len(head) > slots:
            may_wait = list(takewhile(partial(self._may_prefetch, paused), head))
            count = max(slots, len(may_wait))
            head = head[:count]
        tasks = [Wanted(name, crashes > 0) for _, _, name, crashes, _ in head[:slots]]
        is_plain = all(task.name and task.name not in paused and not self._rate_of(task.name) for task in tasks)
        if is_plain and self.children.can_start(tasks):
            claims = yield from self._claims.claim_locked(tx, lane, first_column(within_window(head)))
            if len(claims) > slots:
                self._prefetching.add(lane)
            more_at = tx.now if len(head) == count or len(claims) < len(head) else inf
            return claims, claims[-1].number + 1 if claims else first, more_at
        chosen, more_at = yield from self._choose(tx, lane, slots, paused)
        claims = (yield from self._claims.claim_locked(tx, lane, chosen)) if chosen else []
        claims.sort(key=lambda claim: chosen.index(claim.number))
        return claims, head[0][0], more_at

    def _may_prefetch(self, paused: Collection[str], task: Row) -> bool:
        _, _, name, crashes, limit = task
        if crashes or limit or name in paused:
            return False
        return self.children.prefetch_ns(name) > 0 and self.children.is_loaded(name)

    def oldest_wait(self, tx: TaskTransaction, lane: Lane, name: str) -> Queries[float]:
        """Like `Claims.oldest_wait`, for a snoozed task with this name. Other names count only if they can start."""
        values = [tx.namespace, self._instance.name, lane.key]
        names, paused, _ = yield from together(
            self._heads(tx, lane), paused_targets(tx.namespace), self._rates.load(tx)
        )
        # The last claim may have begun behind the tasks that are held back, so it cannot tell which they are.
        held_back = self._held_back(tx, lane, [other for other in names if other != name], paused)
        if not held_back:
            return (yield from self._claims.oldest_wait(lane))
        of_name = f"{_OF_LANE} AND name = ? AND holder IS NULL ORDER BY number"
        waits = [earliest_ready_at(of_name, [*values, other]) for other in names if other not in held_back]
        return float(min((yield from together(*waits)), default=inf))

    def waits_for_rate(self, tx: TaskTransaction, lane: Lane, name: str, *, before: int) -> bool:
        """Whether the name has a `rate`, and a ready task that the claim of row number `before` has passed over."""
        if not self._rate_of(name):
            return False
        sql = f"SELECT 1 {_OF_LANE} AND name = ? AND number < ? LIMIT 1"
        return bool(tx.execute(sql, [tx.namespace, self._instance.name, lane.key, name, before]))

    def held_by_rate(self) -> list[str]:
        """List the names whose tasks use up their `rate`. Thread-safe."""
        return self._rates.use.exhausted(self._instance.host.wall() / 1e9)

    def _held_back(self, tx: TaskTransaction, lane: Lane, names: Sequence[str], paused: set[str]) -> set[str]:
        """Return those of the names whose tasks cannot start now, because of a pause, a rate or a missing child."""
        held_back = paused | self._childless_names.get(lane, set())
        for name in names:
            rate = self._rate_of(name)
            if rate and self._rates.next_start(tx, name, rate) > tx.now:
                held_back.add(name)
        return held_back.intersection(names)

    def _rate_of(self, name: str) -> float:
        options = self.children.options_of(name)
        return options.rate if options else 0.0

    def _choose(
        self, tx: TaskTransaction, lane: Lane, count: int, paused: Collection[str]
    ) -> Queries[tuple[list[int], float]]:
        """Lock the oldest tasks that may start, and have children prepared for those that lack one. Returns the row
        numbers, and the time to look again.
        """
        choice = _Choice()
        has_named, heads, _ = yield from together(self._add_names(tx), self._heads(tx, lane), self._rates.load(tx))
        if has_named:
            choice.more_at = tx.now
            heads = yield from self._heads(tx, lane)
        heads = {name: number for name, number in heads.items() if name not in paused}
        candidates = Candidates(tx, self._instance.name, lane, heads)
        for name in list(heads):
            self._drop_if_over_rate(tx, name, candidates, choice)
        if lane in self._claims.plain_turn_at:
            yield from candidates.order_by_turn(self._claims.plain_turn_at[lane], count)
        yield from self._fill(tx, candidates, choice, count)

        lost = yield from self._rates.store(tx)
        starting = {number: task for number, task in choice.starting.items() if task.name not in lost}
        awaited, skipped = choice.awaited, choice.skipped
        self._childless_names[lane] = {task.name for task in skipped}
        if awaited:
            self._awaited_until[lane] = tx.now + SKIPPED_POLL_S
        if awaited or skipped:
            self._instance.host.submit(partial(self.children.prepare, [*starting.values(), *awaited, *skipped]))
        if starting:
            return list(starting), tx.now
        if awaited or lost:
            return [], min(choice.more_at, tx.now + CHILD_POLL_S)
        return [], min(choice.more_at, tx.now + SKIPPED_POLL_S if skipped else inf)

    def _fill(self, tx: TaskTransaction, candidates: Candidates, choice: _Choice, count: int) -> Queries[None]:
        """Consider tasks in order, until `count` of them can start or are awaited."""
        # One more than a rate allows, in case the first is locked.
        limits = {name: max_burst(rate) + 1 for name in candidates.heads if (rate := self._rate_of(name))}
        while candidates.heads and (room := count - len(choice.starting) - len(choice.awaited)):
            skipped_before = len(choice.skipped)
            for task in (yield from candidates.lock_next(room, limits)):
                self._consider(tx, task, candidates, choice)
                # Once enough tasks that have crashed find no child, look only for the others of their name.
                if choice.skipped.count(Wanted(task.name, True)) >= count:
                    candidates.without_crashed.add(task.name)
            if candidates.is_exhausted and len(choice.skipped) == skipped_before:
                return

    def _consider(self, tx: TaskTransaction, candidate: Candidate, candidates: Candidates, choice: _Choice) -> None:
        number, name, crashes, start_by = candidate
        if name not in candidates.heads or (crashes and name in candidates.without_crashed):
            return
        task = Wanted(name, crashes > 0)
        if not choice.awaited and self.children.can_start([*choice.starting.values(), task]):
            # A child may have loaded the task, and so its rate, only just now.
            if self._drop_if_over_rate(tx, name, candidates, choice):
                return
            choice.starting[number] = task
            has_expired = not crashes and start_by is not None and start_by <= tx.now  # its claim will fail
            if (rate := self._rate_of(name)) and not has_expired:
                self._rates.spend(tx, name, rate)
                self._drop_if_over_rate(tx, name, candidates, choice)
        elif self.children.is_awaited(task):
            choice.awaited.append(task)
        else:
            choice.skipped.append(task)
            if not crashes:
                del candidates.heads[name]

    def _drop_if_over_rate(self, tx: TaskTransaction, name: str, candidates: Candidates, choice: _Choice) -> bool:
        """Stop considering the name if it must wait for its rate, and return whether it must."""
        rate = self._rate_of(name)
        start = self._rates.next_start(tx, name, rate) if rate else tx.now
        if start <= tx.now:
            return False
        choice.more_at = min(choice.more_at, start)
        del candidates.heads[name]
        return True

    def _heads(self, tx: TaskTransaction, lane: Lane) -> Queries[dict[str, int]]:
        """Return the row number of each name's oldest ready task. This costs one index lookup for each name."""
        values = tx.namespace, self._instance.name, lane.key
        return dict[str, int]((yield from tx.first_of_each(["name"], ["number"], IS_IN_LANE, *values)))

    def _add_names(self, tx: TaskTransaction) -> Queries[bool]:
        """Name the oldest ready tasks that lack a name, as a stage of a longer route does. Returns whether any did."""
        sql = f"SELECT number, LENGTH(payload) {_UNNAMED} ORDER BY number LIMIT {MAX_NAMED_TASKS} {tx.skip_locked}"
        unnamed = yield from query(sql, [tx.namespace, self._instance.name])
        numbers = first_column(within_window(unnamed))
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

    def mark_if_at_most_once(self, outcome: Outcome) -> None:
        """Record the option in a task's error, as `outcome_of_failure` does for a server's function."""
        error = outcome.error if isinstance(outcome, Failed) else None
        if isinstance(error, HandlerFailed) and self.is_at_most_once(outcome.claim):
            error._is_at_most_once = True

    def is_at_most_once(self, claim: Claim) -> bool:
        options = self.children.options_of(_name_of(claim))
        return options is not None and options.at_most_once

    def on_stored(self, outcomes: Sequence[Outcome]) -> None:
        """Tell the project about the tasks that could not report their own end."""
        for outcome in outcomes:
            was_killed = isinstance(outcome, Failed) and not (outcome.is_snooze or is_raised_by_task(outcome.error))
            if was_killed or isinstance(outcome, Crashed):
                self._instance.host.submit(partial(self.children.report_end, _name_of(outcome.claim), outcome.claim.id))


def _name_of(claim: Claim) -> str:
    return task_name(claim.lane.queue.text, claim.payload)


def is_raised_by_task(error: PalmError) -> bool:
    return isinstance(error, HandlerFailed) and bool(error.remote_traceback)
