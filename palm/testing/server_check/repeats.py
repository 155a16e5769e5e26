"""Recognizes the delays and faults that would only repeat an earlier run of their workload.

A delay holds one call before one of its operations, while the other calls run until they end or wait for a lock.
Holding it one operation later changes nothing if that operation commutes with all that the others did meanwhile, as a
read does with an uncommitted write. Tables and keys are not compared, because a trigger or a script can touch any.

A delay is skipped in three cases:

- The call has no operation left, or no other call would run before it ends.
- An earlier run held the call at the same operation, and the others had done nothing before that which conflicts with
  it.
- An earlier run held it a few operations away, and these commute with all that the others did meanwhile. Reads commute
  with reads and with uncommitted writes, and operations on different services commute.

Delays and faults are optional while a driver or the journal prepares a PostgreSQL connection.

A crash is skipped if an earlier one left the same committed data. Nothing is skipped for calls that share a process,
use files, or make several operations at once. The comparison ignores time, so it may skip the only delay
during which a short timeout expires.
"""

from __future__ import annotations

import re
from collections.abc import Hashable
from enum import Enum
from functools import cache, lru_cache
from itertools import pairwise, product, starmap, takewhile
from math import inf
from typing import NamedTuple

from palm.sim.libraries import asyncpg
from palm.sim.timeline.model import START, Execution, Step
from palm.testing.injection.injector import MILLISECONDS
from palm.testing.injection.plan import Plan
from palm.testing.server_check.trials import Trial

_STORES = frozenset({"sqlite", "postgres", "redis", "store"})
"""The kinds of step that cannot affect those of another of these kinds."""
_BOOKKEEPING = re.compile(r"(?i)(BEGIN(?! IMMEDIATE| EXCLUSIVE)|SAVEPOINT|RELEASE)\b[^;]*;?")
"""Unlike `is_transaction_control`, this matches no statement that takes or releases a lock."""
_BLOCKS_NO_READER = re.compile(r"(?is)(?!.*unlock)(BEGIN IMMEDIATE|DELETE|INSERT|SELECT|UPDATE|WITH)\b[^;]*;?")
_LOCKS_OR_CALLS = re.compile(r"(?i)\bFOR\s|\b(?!(avg|cast|coalesce|count|exists|lower|max|min|sum)\()\w+\(")
"""Matches a query with which PostgreSQL may do more than read."""
_MAY_LOCK_SESSION = re.compile(r"(?i)advisory_lock|^(CALL|DO)\b|^SELECT (\* FROM )?(?!count|max|min|sum)[\w.]+ ?\(")

Access = Enum("Access", "NONE READ UNCOMMITTED VISIBLE")
"""A step's effect on other calls. An uncommitted one takes locks, and a visible one changes data or releases locks."""


class _Moment(NamedTuple):
    """A fault, the call that it hits, and how many operations that call has made."""

    fault: str
    call: Hashable
    position: int


_NO_EFFECT = _Moment("", None, 0)


class Repeats:
    """The runs that one workload has had. A run with two faults must be added after the one with only its first."""

    def __init__(self) -> None:
        self._trials: dict[Plan, Trial] = {}
        self._covered: set[_Moment] = set()
        self._moment_of = cache(self._find_moment)

    def add(self, trial: Trial) -> None:
        plan = trial.run.plan
        if _is_transparent(trial):
            self._trials[plan] = trial
        if plan.points and len(trial.run.injected) == len(plan.points) and (moment := self._moment_of(plan)):
            self._covered.add(moment)
            if moment.fault != "kill" and plan in self._trials:
                self._covered.update(
                    moment._replace(position=position) for position in _equivalent_to(moment.position, trial)
                )

    def has(self, plan: Plan) -> bool:
        """Whether the run of a plan would be equivalent to one that was added."""
        moment = self._moment_of(plan)
        # The search derives further delays from a run with a late start.
        return moment == _NO_EFFECT or (plan.points[-1].kind != START and moment in self._covered)

    def _find_moment(self, plan: Plan) -> _Moment | None:
        """Return the moment of a plan's last fault, or None if more than that decides the outcome."""
        point, base = plan.points[-1], self._trials.get(plan._replace(points=plan.points[:-1]))
        calls = base.executions if base else []
        steps = {(step.kind, step.number): step for call in calls for step in call.steps}
        if (step := steps.get((point.kind, point.number))) is None or (call := step.execution) is None:
            return None
        made = [effect for effect in call.effects if effect.index < step.index + (point.phase == "after")]
        end_ns = (call.ended_ns or 0) + point.duration_ms * MILLISECONDS
        is_alone = all(
            other is call or other.began_ns > end_ns or (other.ended_ns or inf) < step.at_ns for other in calls
        )
        is_finished = bool(made) and all(_access_of(effect) is Access.NONE for effect in call.effects[len(made) :])
        if point.fault == "delay" and (is_alone or is_finished):
            return _NO_EFFECT
        others = _overlapping(call, calls)
        # The calls that have ended before this one began are part of its name, because none can overtake it.
        name = tuple(
            (earlier.message, earlier.payload) for earlier in calls[: calls.index(call) + 1] if earlier not in others
        )
        if point.fault == "kill" and not others:  # a crash undoes what is not visible yet
            return _Moment(point.fault, name, sum(_access_of(effect) is Access.VISIBLE for effect in made))
        started = [effect for other in others for effect in other.effects if effect.index < step.index]
        if point.fault in ("delay", "pause") and all(starmap(_may_come_first, product(made, started))):
            return _Moment(point.fault, name, len(made))
        return None


def _equivalent_to(position: int, trial: Trial) -> range:
    """Return the positions at which holding a call gives the same order as in a run that held it at `position`."""
    held = trial.run.injected[-1]
    call = held.step.execution
    assert call is not None, "only a call's steps have a moment"
    others = (step for other in _overlapping(call, trial.executions) for step in other.effects)
    overtaking = [step for step in others if step.is_done and step.done_ns <= held.until_ns]

    def count_passable(steps: list[Step], *barriers: Access) -> int:
        passable = (
            _access_of(step) not in barriers and all(_commute(step, other) for other in overtaking) for step in steps
        )
        return sum(takewhile(bool, passable))

    # A call that waits for a lock must still wait, so no lock may be released later on, or not be taken yet earlier.
    earlier = count_passable(call.effects[:position][::-1], Access.VISIBLE, Access.UNCOMMITTED)
    later = count_passable(call.effects[position:], Access.VISIBLE)
    return range(position - earlier, position + later + 1)


def _is_transparent(trial: Trial) -> bool:
    """Whether each call makes one operation at a time, and affects the others only through what its steps show.

    They do not show a process's memory, nor the release of a lock when a file is closed.
    """
    shares_memory = any(a.instance == b.instance for a in trial.executions for b in _overlapping(a, trial.executions))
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
    own = [other for other in (step.execution.steps if step.execution else ()) if other.kind == step.kind]
    stays_open = next((other.is_in_transaction for other in own if other.index > step.index), False)
    earlier = (_access_of(other) for other in own if other.index < step.index)
    if step.kind == "postgres" and text.upper().removesuffix(";") in ("COMMIT", "ROLLBACK"):
        return Access.NONE if all(access in (Access.NONE, Access.READ) for access in earlier) else Access.VISIBLE
    if text == asyncpg.POOL_RESET:
        others = (sql for other in own for sql, _ in other.statements if sql != asyncpg.POOL_RESET)
        return Access.VISIBLE if any(map(_MAY_LOCK_SESSION.search, others)) else Access.NONE
    if stays_open and _BOOKKEEPING.fullmatch(text):
        return Access.NONE
    # SQLite's rollback is not a step, so the last statement of a transaction stands for its end.
    if not _BLOCKS_NO_READER.fullmatch(text) or (step.is_in_transaction and not stays_open):
        return Access.VISIBLE
    if not step.writes and not (step.kind == "postgres" and _LOCKS_OR_CALLS.search(text)):
        return Access.READ
    # The transaction of the next step may be that of another connection.
    is_inside = (
        step.is_in_transaction or text.upper().startswith("BEGIN") or all(access is Access.READ for access in earlier)
    )
    return Access.UNCOMMITTED if stays_open and is_inside else Access.VISIBLE


def _overlapping(call: Execution, calls: list[Execution]) -> list[Execution]:
    others = (other for other in calls if other is not call)
    return [
        other for other in others if other.began_ns < (call.ended_ns or inf) and call.began_ns < (other.ended_ns or inf)
    ]
