"""Finds the function calls in a timeline that acted on data which another call had changed since they read it.

A failed run may have hundreds of steps, of which three explain a race: a read, another call's write, and a write that
relied on the read. Many such races are harmless, so they are ranked for the report.
"""

from __future__ import annotations

import re
from collections.abc import Hashable, Iterator, Sequence
from functools import cache
from heapq import nlargest
from itertools import filterfalse
from typing import NamedTuple

from palm.sim.timeline.columns import assignments_of
from palm.sim.timeline.model import STORE_NOT_READY, Execution, Step
from palm.sim.timeline.targets import targets_of, with_values
from palm.sim.user_code.origin import SourceLine

MAX_COMPARED_EFFECTS = 100
"""How many effects of each function call are compared with those of the others, which takes quadratic time."""
MAX_RACES = 3
_DELETIONS = ("DEL", "UNLINK", "store.delete")
_MISS = re.compile(r"H?EXISTS .* -> 0|.* -> (nil|\{\}|\[\]|\[.*\bnil\b.*\])")
"""A read from Redis and its reply, if a key was absent."""
_ROW_LOCK = re.compile(r"\bFOR (?:UPDATE|NO KEY UPDATE|SHARE)\b", re.IGNORECASE)
_TRANSACTION_LOCK = re.compile(r"\bpg_advisory_xact_lock\s*\(", re.IGNORECASE)
_SESSION_LOCK = re.compile(r"\bpg_advisory_lock", re.IGNORECASE)


class Race(NamedTuple):
    """The function call `call` did `read` and later `write`. In between, `other` changed what it had read."""

    call: Execution
    read: Step
    write: Step
    other: Execution
    rival: Step

    def lines_apart(self) -> tuple[SourceLine, SourceLine] | None:
        """If the read and the write have one source line, return the lines at which their stacks part."""
        if self.read.cited_line != self.write.cited_line:
            return None
        pairs = zip(_stack_of(self.read), _stack_of(self.write), strict=False)
        return next(((read, write) for read, write in pairs if read != write), None)

    def lines(self) -> tuple[SourceLine | None, SourceLine | None, SourceLine | None]:
        """Return the lines to blame for the read, the write and the other call's write."""
        if (apart := self.lines_apart()) is None:
            return self.read.cited_line, self.write.cited_line, self.rival.cited_line
        return *apart, apart[1] if apart[1] in self.rival.stack else self.rival.cited_line

    def is_cache_fill(self) -> bool:
        """Whether the read found nothing in Redis, and both calls then stored the same value there."""
        if self.rival.stored is None or not _MISS.fullmatch(f"{self.read.description} -> {self.read.outcome}"):
            return False
        return any(step.stored == self.rival.stored for step in self.call.effects if step.index > self.read.index)


def likeliest_race(executions: Sequence[Execution]) -> Race | None:
    """Return the first of `plausible_races`, if there is one."""
    return next(iter(plausible_races(executions)), None)


def plausible_races(executions: Sequence[Execution], *, uses_locks: bool = False) -> list[Race]:
    """Return races in the order in which they are likely bugs, and among equals those of the first call first.

    A lost update, in which the late write hits the data of the other call's write, ranks first. Next comes a write to
    something else that the other call has written, as when a stale value is cached after its invalidation.

    A web request touches much besides its own data, such as sessions and cached settings, so the ranking can be wrong.
    For requests, the result therefore has up to `MAX_RACES` races on different reads. Otherwise it has at most one.

    With `uses_locks`, a read is not blamed if a database lock shows that it has seen the other write, and it ranks last
    while it holds its rows locked. This is optional because the ids of accepted findings depend on the result.
    """
    targets, assignments = cache(targets_of), cache(assignments_of)
    effects = {
        call: [step for step in call.effects[:MAX_COMPARED_EFFECTS] if step.is_done and step.outcome != STORE_NOT_READY]
        for call in executions
    }
    # BEGIN, COMMIT and an aborted transaction of Redis count as writes, but have no data of their own.
    writes = {
        call: [
            step for step in steps if step.writes and (targets(step) or not (step.statements or step.kind == "redis"))
        ]
        for call, steps in effects.items()
    }

    def overlap(step: Step, other: Step) -> bool:
        return any(mine.overlaps(theirs) for mine in targets(step) for theirs in targets(other))

    def races_of(call: Execution, other: Execution) -> Iterator[Race]:
        reads = [step for step in reversed(effects[call]) if not step.writes]
        for rival in writes[other]:
            visible_from = _commit_of(rival, effects[other]).done_index
            for read in (step for step in reads if step.done_index < visible_from and overlap(step, rival)):
                if uses_locks and _follows_commit(read, effects[call], rival, effects[other]):
                    continue
                late = (step for step in writes[call] if step.index > read.index and step.done_index > rival.done_index)
                yield from (Race(call, read, write, other, rival) for write in late)
                if not keeps_lock(read, rival):  # otherwise an earlier read may rank higher
                    break

    def keeps_lock(read: Step, rival: Step) -> bool:
        return uses_locks and read.is_uncommitted and _locks_rows_of(read, rival)

    def is_unlocked(race: Race) -> bool:
        if not keeps_lock(race.read, race.rival):
            return True
        return race.read.index < _commit_of(race.read, effects[race.call]).index < race.write.index

    def rank(race: Race) -> tuple[bool, bool, bool, int]:
        conflicts = any(overlap(race.write, step) for step in writes[race.other])
        is_lost = overlap(race.write, race.rival) and not race.rival.description.startswith(_DELETIONS)
        return conflicts, is_lost, race.call is executions[0], race.read.index

    def rank_in_request(race: Race) -> tuple[int, ...]:
        conflicts, is_lost, *tie_breakers = rank(race)
        mine, theirs = assignments(race.write), assignments(race.rival)
        if mine and theirs and mine.keys().isdisjoint(theirs):
            is_lost = False  # each UPDATE keeps the columns of the other
        # In write skew, each request changes another row of the table that both have checked.
        is_one_table = not names(race.write).isdisjoint(names(race.read))
        is_suspect = is_unlocked(race) and not race.is_cache_fill()
        return is_suspect, conflicts, is_lost, is_one_table, bool(race.read.statements), *tie_breakers

    def names(step: Step) -> frozenset[str]:
        return frozenset(target.name for target in targets(step))

    def subject(race: Race) -> Hashable:
        """Return a key that is equal if one read races again, with other requests or on other rows or keys."""
        return _stack_of(race.read), names(race.read) if race.read.statements else race.read.kind

    writers = [call for call in executions if writes[call]]
    races = (
        race
        for call in writers
        for other in writers
        if other is not call and _are_concurrent(effects[call], effects[other])
        for race in races_of(call, other)
    )
    if all(call.request is None for call in executions):
        return nlargest(1, races, key=lambda race: (is_unlocked(race), rank(race)))
    best: dict[Hashable, Race] = {}
    for race in sorted(filterfalse(_has_waited_for_rival, races), key=rank_in_request, reverse=True):
        best.setdefault(subject(race), race)
    return list(best.values())[:MAX_RACES]


def _stack_of(step: Step) -> tuple[SourceLine, ...]:
    if step.site is not None:
        return step.site.lines  # the lines of a web framework or a middleware would not help
    return step.stack if step.execution is None or step.execution.request is None else ()


def _has_waited_for_rival(race: Race) -> bool:
    """Whether a locking read has seen the other write, although its reply may have overtaken that of the COMMIT."""
    return bool(race.read.waited_for) and race.rival.index < race.read.done_index


def _follows_commit(read: Step, steps: list[Step], rival: Step, rival_steps: list[Step]) -> bool:
    """Whether a lock shows that a read came after the commit of `rival`, although its reply overtook the COMMIT's.

    The timeline has only the clients' view. Any lock will not do as evidence, because a fault may delay the COMMIT.
    """
    commit = _commit_of(rival, rival_steps)
    if read.kind != "postgres" or read.done_index < commit.index:
        return False
    if rival.done_index < read.done_index and _locks_rows_of(read, rival):
        return True
    held = {
        lock for step in rival_steps for lock in _transaction_locks(step) if _commit_of(step, rival_steps) is commit
    }
    return any(
        # A session's lock can be released before the commit.
        (step.waited_for and not _SESSION_LOCK.search(step.description)) or held & _transaction_locks(step)
        for step in steps
        if commit.index < step.done_index <= read.done_index
    )


def _locks_rows_of(read: Step, write: Step) -> bool:
    """Whether a read locks its rows against a write to them. No row lock prevents an INSERT."""
    is_locking = any(_ROW_LOCK.search(sql) for sql, _ in read.statements)
    return is_locking and not any(sql.upper().startswith("INSERT") for sql, _ in write.statements)


def _transaction_locks(step: Step) -> set[str]:
    """Return the statements of a step that take an advisory lock until the commit, with their parameters."""
    return {with_values(sql, values) for sql, values in step.statements if _TRANSACTION_LOCK.search(sql)}


def _are_concurrent(steps: list[Step], others: list[Step]) -> bool:
    return steps[0].index < others[-1].done_index and others[0].index < steps[-1].done_index


def _commit_of(write: Step, steps: list[Step]) -> Step:
    """Return the COMMIT of a step's transaction among the `steps` of its call, or else the step itself."""
    for step in steps[steps.index(write) + 1 :] if write.statements else ():
        if step.kind == write.kind and step.description.upper().startswith(("BEGIN", "COMMIT")):
            return step if step.description.upper().startswith("COMMIT") else write
    return write
