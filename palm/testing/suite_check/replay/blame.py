"""Finds the read and the write behind a wrong outcome, and the lines that are responsible for them.

A request races on many things at once, such as its session and a rate limiter, so a ranking of all its races often
names the wrong one. Here more is known: where the request was held, which statement failed, which tables differ, and
what each read returns if the request comes second.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable, Sequence
from itertools import dropwhile, permutations, takewhile

from palm.sim.timeline.model import Execution, Step
from palm.sim.timeline.races import Race, likeliest_race
from palm.sim.timeline.targets import targets_of
from palm.sim.user_code.origin import SourceLine
from palm.sim.user_code.sites import function_at
from palm.testing.suite_check.databases.rows import bare_name
from palm.testing.suite_check.replay.locks.table import ROW, Lock
from palm.testing.suite_check.replay.runs import Moments, ReplayRun
from palm.testing.suite_check.replay.statements import (
    data_reads,
    data_writes,
    has_failed,
    has_matched_nothing,
    is_insert,
    is_locked_out,
    sql_of,
    tables_of,
)

_FORWARDS_ARGUMENTS = re.compile(r"\*\w+, \*\*\w+")
_FOR_UPDATE = re.compile(r"(?i)\bFOR (NO KEY )?UPDATE\b")


def race_behind(run: ReplayRun, tables: Collection[str], serial_runs: Iterable[ReplayRun] = ()) -> Race | None:
    """Return the race that explains why a run of two overlapping requests has failed, or why `tables` differ."""
    is_stale, locks = _compare_reads(run, serial_runs), row_locks(run)
    differing = set(map(bare_name, tables))
    # A request may recover from several failed writes before one ends it.
    recovered = [step for call in run.origins for step in list(filter(has_failed, data_writes(call)))[:-1]]

    def rank(race: Race) -> tuple[bool, ...]:
        is_locked = any(lock.keys and lock.covers(race.read) and lock.covers(race.write) for lock in locks)
        has_found_rows = run.results.get(race.read) != []
        main_table = targets_of(race.read)[0].name
        # An ORM skips the write of a stale value that equals the other's. Only the other's write then shows the table.
        explains_outcome = has_failed(race.write) or bool(differing & (tables_of(race.write) | tables_of(race.rival)))
        return (
            is_stale.get(race.read) is True,
            is_stale.get(race.read) is not False,
            not is_locked,
            explains_outcome,
            is_on_one_table(race),
            main_table in tables_of(race.rival),  # and not one that the read only joins
            has_found_rows != is_insert(race.rival),  # a row that was found has probably been changed
            not has_matched_nothing(race.rival),
        )

    if races := _locked_out_races(run) or candidate_races(run, tables, recovered):
        return max(races, key=rank)
    # The stale value may come from Redis or a file.
    return likeliest_race(run.timeline.executions) or max(_mirrored_races(run), key=rank, default=None)


def candidate_races(run: ReplayRun, tables: Collection[str], ignored_writes: Collection[Step] = ()) -> list[Race]:
    """Pair the likeliest write with each earlier read of a table that the other request wrote, the latest read first.

    Keys are not compared, because a driver may send one UUID as text and then as bytes.
    """
    assert run.fault_step is not None, "the first request was held"
    held, other = run.timeline.executions
    differing = set(map(bare_name, tables))
    later_writes = [step for step in data_writes(held) if step.index >= run.fault_step.index]
    # The other request fails if it has waited for a row that the held one had inserted before.
    suspects = [
        *((held, write, other) for write in later_writes if has_failed(write)),
        *((other, write, held) for write in data_writes(other) if has_failed(write)),
        *((held, write, other) for write in later_writes if not differing.isdisjoint(tables_of(write))),
        *((held, write, other) for write in later_writes),
    ]
    for call, write, rival in suspects:
        # What the held request read after its wait was not stale.
        before = run.fault_step if call is held else write
        if write not in ignored_writes and (races := _races_of(call, write, rival, before)):
            return races
    return []


def is_on_one_table(race: Race) -> bool:
    return not tables_of(race.rival).isdisjoint(tables_of(race.write))


def row_locks(run: ReplayRun) -> list[Lock]:
    """Return the row locks that SQLite has ignored, or that PostgreSQL has granted."""
    locks = [lock for lock in run.locks if lock.reason == ROW]
    for call in run.timeline.executions:
        for read in data_reads(call):
            if _FOR_UPDATE.search(sql_of(read)):
                later = [step for step in call.effects if step.statements and step.index >= read.index]
                last = next((step for step in later if not step.is_uncommitted), later[-1])
                keys = frozenset(() if has_matched_nothing(read) else tables_of(read))
                locks.append(Lock("FOR UPDATE", ROW, keys, call, read, released_index=last.index + 1))
    return locks


def parting_lines(race: Race) -> tuple[SourceLine | None, SourceLine | None]:
    """Return the lines at which the stacks of the read and the write part.

    The innermost lines may be in a repository's `load` and `save`, which all races of an application have in common.
    """
    reads, writes = race.read.lines, race.write.lines
    if reads == writes and len(reads) > 1 and race.read.site and race.read.stack == race.write.stack:
        return reads[-2], reads[-2]  # one line has called one helper twice
    depth = len(os.path.commonprefix([reads, writes]))
    read = _first_own_line(reads[depth:]) or race.read.cited_line
    write = _first_own_line(writes[depth:]) or race.write.cited_line
    if depth and read and write and function_name(read) != function_name(write):
        caller = reads[depth - 1]
        if all(line == caller or _calls(caller, line) for line in (read, write)):  # as in `save(load() + 1)`
            return caller, caller
    return read, write


def function_name(line: SourceLine) -> str:
    return f"{os.path.splitext(os.path.basename(line.file))[0]}.{function_at(line)}"


def _first_own_line(lines: Sequence[SourceLine]) -> SourceLine | None:
    """Skip the lines in which a decorator or an overriding method only passes the call on."""
    return next(dropwhile(lambda line: _FORWARDS_ARGUMENTS.search(line.text), lines), lines[0] if lines else None)


def _calls(caller: SourceLine, line: SourceLine) -> bool:
    return f"{function_at(line).rpartition('.')[2]}(" in caller.text


def _locked_out_races(run: ReplayRun) -> list[Race]:
    """Pair a write that SQLite has refused with the reads of its transaction, because any of them is enough."""
    for call, other in permutations(run.timeline.executions, 2):
        write = next(filter(is_locked_out, data_writes(call)), None)
        if write is None or call not in run.origins:
            continue
        earlier = (step for step in reversed(call.effects) if step.statements and step.index < write.index)
        reads = [step for step in takewhile(lambda step: step.is_in_transaction, earlier) if tables_of(step)]
        races = [Race(call, read, write, other, rival) for read in reads for rival in data_writes(other)]
        return [race for race in races if tables_of(race.read) & tables_of(race.rival)] or races
    return []


def _mirrored_races(run: ReplayRun) -> list[Race]:
    """If the second of two equal requests wrote nothing, it has still passed the checks that the first one made."""
    held, other = run.timeline.executions
    if run.fault_step is None or data_writes(other) or len(set(run.requests)) != 1:
        return []
    races = (race for write in data_writes(held) for race in _races_of(held, write, held, run.fault_step))
    return [race._replace(other=other) for race in races if race.rival is race.write]


def _races_of(call: Execution, write: Step, other: Execution, before: Step) -> list[Race]:
    reads = [(read, tables_of(read)) for read in reversed(data_reads(call)) if read.index < before.index]
    rivals = [(rival, tables_of(rival)) for rival in data_writes(other)]
    return [
        Race(call, read, write, other, rival) for read, seen in reads for rival, written in rivals if seen & written
    ]


def _compare_reads(run: ReplayRun, serial_runs: Iterable[ReplayRun]) -> dict[Step, bool]:
    """Tell for each read whether it returns other rows if its request comes second. It may not happen then at all."""
    differs = {}
    for serial in serial_runs:
        moments = Moments()
        expected = {moments.of(step): serial.results.get(step) for step in serial.statements(1)}
        for turn, request in enumerate(run.requests):
            moments = Moments()
            for step in run.statements(turn) if request is serial.requests[1] else ():
                if (rows := expected.get(moments.of(step))) is not None and step in run.results:
                    differs[step] = rows != run.results[step]
    return differs
