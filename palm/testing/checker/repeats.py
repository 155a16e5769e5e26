"""Recognizes the delays and faults that would only repeat an earlier run of their workload.

A delay holds one call before one of its operations, while the other calls run until they end or wait for a lock.
Holding it one operation later changes nothing if that operation commutes with all that the others did meanwhile, as a
read does with an uncommitted write. Tables and keys are not compared, because a trigger or a script can touch any.
"""

from __future__ import annotations

import re
from collections.abc import Hashable, Iterable
from enum import Enum
from functools import cache, lru_cache
from itertools import combinations, pairwise, product

from palm.sim.timeline.model import START, Execution, Step
from palm.testing.checker.trials import Trial
from palm.testing.explorer.injector import MILLISECONDS
from palm.testing.explorer.plan import Plan, Point

_STORES = frozenset({"sqlite", "postgres", "redis", "store"})
"""The kinds of step that cannot affect those of another of these kinds."""
_BOOKKEEPING = re.compile(r"(?i)(BEGIN(?! IMMEDIATE| EXCLUSIVE)|SAVEPOINT|RELEASE)\b[^;]*;?")
_BLOCKS_NO_READER = re.compile(r"(?is)(?!.*unlock)(BEGIN IMMEDIATE|DELETE|INSERT|SELECT|UPDATE|WITH)\b[^;]*;?")
_LOCKS_OR_CALLS = re.compile(r"(?i)\bFOR\s|\b(?!(avg|cast|coalesce|count|exists|lower|max|min|sum)\()\w+\(")
"""Matches a query with which PostgreSQL may do more than read."""

Access = Enum("Access", "NONE READ UNCOMMITTED VISIBLE")
"""A step's effect on other calls. An uncommitted one takes locks, and a visible one changes data or releases locks."""


class Repeats:
    """The runs that one workload has had. A run with two faults must be added after the one with only its first."""

    def __init__(self) -> None:
        self._trials: dict[Plan, Trial] = {}
        self._covered: set[Hashable] = set()
        self._key_of = cache(self._find_key)

    def add(self, trial: Trial) -> None:
        plan = trial.run.plan
        if _is_transparent(trial):
            self._trials[plan] = trial
        if (key := self._key_of(plan)) is None or len(trial.run.injected) < len(plan.points):
            return
        self._covered.add(key)
        (fault, call, position), held = key, trial.run.injected[-1]
        if fault != "kill" and plan in self._trials and held.step.execution is not None:
            equivalent = _equivalent_positions(trial, held.step.execution, position, held.until_ns)
            self._covered.update((fault, call, other) for other in equivalent)

    def has(self, plan: Plan) -> bool:
        """Whether the run of a plan would be equivalent to one that was added."""
        point = plan.points[-1]
        for base, call, step in self._targets_of(plan):
            if point.fault == "delay" and _is_never_overtaken(base, call, step, point):
                return True
        # The search derives further delays from a run with a late start.
        return point.kind != START and self._key_of(plan) in self._covered

    def _targets_of(self, plan: Plan) -> list[tuple[Trial, Execution, Step]]:
        """Return the run without a plan's last fault, and the call and step that it would hit there, if known."""
        base = self._trials.get(plan._replace(points=plan.points[:-1]))
        moments = [(point.kind, point.number) for point in plan.points[-1:]]
        steps = [(base, call, step) for call in base.executions for step in call.steps] if base else []
        return [(trial, call, step) for trial, call, step in steps if (step.kind, step.number) in moments]

    def _find_key(self, plan: Plan) -> tuple[str, Hashable, int] | None:
        """Return a plan's last fault, its call, and how far that has come. Returns None if more than that matters."""
        for base, call, step in self._targets_of(plan):
            point = plan.points[-1]
            # The calls that have ended before this one began are part of its name, because none can overtake it.
            past = [one for one in base.executions if one.began_ns < call.began_ns and not _overlap(call, one)]
            made, name = _made_before(call, step, point), tuple((one.message, one.payload) for one in (*past, call))
            others = [other for other in base.executions if other is not call and _overlap(call, other)]
            if point.fault == "kill" and not others:  # a crash undoes what is not visible yet
                return point.fault, name, [_access_of(one) for one in made].count(Access.VISIBLE)
            started = [one for other in others for one in other.effects if one.index < step.index]
            if point.fault in ("delay", "pause") and all(_may_come_first(*pair) for pair in product(made, started)):
                return point.fault, name, len(made)
        return None


def _equivalent_positions(trial: Trial, call: Execution, position: int, until_ns: int) -> Iterable[int]:
    """Yield the other positions at which holding a call gives the same order as in a run that held it."""
    others = [other for other in trial.executions if other is not call and _overlap(call, other)]
    overtaking = [step for other in others for step in other.effects if step.is_done and step.done_ns <= until_ns]
    steps = call.effects
    # A call that waits for a lock must still wait, so no lock may be released later on, or not be taken yet earlier.
    for direction, harmless in ((1, (Access.NONE, Access.READ, Access.UNCOMMITTED)), (-1, (Access.NONE, Access.READ))):
        passed = steps[position:] if direction == 1 else steps[:position][::-1]
        for distance, step in enumerate(passed, 1):
            if _access_of(step) not in harmless or not all(_commute(step, other) for other in overtaking):
                break
            yield position + direction * distance


def _is_never_overtaken(base: Trial, call: Execution, step: Step, point: Point) -> bool:
    """Whether a delayed call has no operation left, or no other call would run before it has ended."""
    end_ns = (call.ended_ns or 0) + point.duration_ms * MILLISECONDS
    others = (other for other in base.executions if other is not call)
    is_alone = all(other.began_ns > end_ns or (other.ended_ns or end_ns) < step.at_ns for other in others)
    return is_alone or 0 < len(_made_before(call, step, point)) == len(call.effects)


def _is_transparent(trial: Trial) -> bool:
    """Whether each call makes one operation at a time, and affects the others only through what its steps show.

    They do not show a process's memory, nor the release of a lock when a file is closed.
    """
    shares_memory = any(a.instance == b.instance and _overlap(a, b) for a, b in combinations(trial.executions, 2))
    if shares_memory or trial.run.error or trial.has_background_steps or trial.run.timeline.is_full:
        return False
    pairs = (pair for call in trial.executions for pair in pairwise(call.effects))
    is_sequential = all(step.is_done and step.done_index < following.index for step, following in pairs)
    return is_sequential and all(step.kind != "file" for step in trial.effects)


def _may_come_first(step: Step, other: Step) -> bool:
    """Whether a step came before another call's, or might as well have. Of two that want a lock, the second waits."""
    other_index = other.done_index if _access_of(other) is Access.UNCOMMITTED else other.index
    return step.done_index < other_index or _commute(step, other)


def _commute(step: Step, other: Step) -> bool:
    accesses = {_access_of(step), _access_of(other)}
    if step.kind != other.kind:
        return Access.NONE in accesses or _STORES.issuperset((step.kind, other.kind))
    return Access.NONE in accesses or (Access.READ in accesses and Access.VISIBLE not in accesses)


@lru_cache(maxsize=1024)
def _access_of(step: Step) -> Access:
    if step.kind not in _STORES or not step.is_done or step.outcome.lower().startswith(("raised", "error")):
        return Access.VISIBLE
    if not step.statements:
        return Access.VISIBLE if step.writes else Access.READ
    text = "; ".join(sql.strip() for sql, _ in step.statements)
    own = [one for one in (step.execution.steps if step.execution else ()) if one.kind == step.kind]
    stays_open = next((one.is_in_transaction for one in own if one.index > step.index), False)
    earlier = (_access_of(one) for one in own if one.index < step.index)
    if step.kind == "postgres" and text.upper() in ("COMMIT", "ROLLBACK"):
        return Access.NONE if all(one in (Access.NONE, Access.READ) for one in earlier) else Access.VISIBLE
    if stays_open and _BOOKKEEPING.fullmatch(text):
        return Access.NONE
    # SQLite's rollback is not a step, so the last statement of a transaction stands for its end.
    if not _BLOCKS_NO_READER.fullmatch(text) or (step.is_in_transaction and not stays_open):
        return Access.VISIBLE
    if not step.writes and not (step.kind == "postgres" and _LOCKS_OR_CALLS.search(text)):
        return Access.READ
    # The transaction of the next step may be that of another connection.
    is_inside = step.is_in_transaction or text.upper().startswith("BEGIN") or all(one is Access.READ for one in earlier)
    return Access.UNCOMMITTED if stays_open and is_inside else Access.VISIBLE


def _made_before(call: Execution, step: Step, point: Point) -> list[Step]:
    return [one for one in call.effects if one.index < step.index + (point.phase == "after")]


def _overlap(one: Execution, other: Execution) -> bool:
    return all(a.ended_ns is None or b.began_ns < a.ended_ns for a, b in ((one, other), (other, one)))
