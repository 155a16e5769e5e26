"""Finds the read and the write behind a wrong outcome.

A request races on many things at once, such as its session and a rate limiter, so a ranking of all its races often
names the wrong one. Here more is known: where the request was held, which statement failed, and which tables differ.
"""

from __future__ import annotations

from collections.abc import Collection

from palm.sim.timeline.model import Execution, Step
from palm.sim.timeline.races import Race, likeliest_race
from palm.sim.timeline.targets import targets_of
from palm.sim.user_code.effects import SQL_KINDS
from palm.testing.suite_check.replay.runs import Run


def race_behind(run: Run, tables: Collection[str]) -> Race | None:
    """Return the race that explains why a run of two overlapping requests has failed, or why `tables` differ."""
    assert run.fault_step is not None, "the first request was held"
    held, other = run.timeline.executions
    differing = {table.lower().rpartition(".")[2].strip('"') for table in tables}
    later_writes = [step for step in _writes_of(held) if step.index >= run.fault_step.index]
    # The other request fails if it has waited for a row that the held one had inserted before.
    suspects = [
        *((held, write, other) for write in later_writes if has_failed(write)),
        *((other, write, held) for write in _writes_of(other) if has_failed(write)),
        *((held, write, other) for write in later_writes if not differing.isdisjoint(_tables_of(write))),
        *((held, write, other) for write in later_writes),
    ]
    for call, write, rival in suspects:
        # What the held request read after its wait was not stale.
        before = run.fault_step if call is held else write
        if (race := _with_stale_read(call, write, rival, before)) is not None:
            return race
    return likeliest_race(run.timeline.executions)  # the stale value may come from Redis or a file


def has_failed(step: Step) -> bool:
    return step.outcome.startswith(("raised", "error"))


def _with_stale_read(call: Execution, write: Step, other: Execution, before: Step) -> Race | None:
    """Pair a write with the last read of a table that `other` has written, and if possible of the write's own.

    Keys are not compared, because a driver may send one UUID as text and then as bytes.
    """
    reads = [step for step in call.effects if step.kind in SQL_KINDS and not step.writes and step.index < before.index]
    races = [
        Race(call, read, write, other, rival)
        for read in reversed(reads)
        for rival in _writes_of(other)
        if not _tables_of(read).isdisjoint(_tables_of(rival))
    ]
    return min(races, key=lambda race: _tables_of(race.rival).isdisjoint(_tables_of(write)), default=None)


def _writes_of(call: Execution) -> list[Step]:
    return [step for step in call.effects if step.kind in SQL_KINDS and step.writes and _tables_of(step)]


def _tables_of(step: Step) -> set[str]:
    return {target.name for target in targets_of(step)}
