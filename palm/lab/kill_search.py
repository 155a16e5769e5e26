"""Runs a scenario as it is written for `palm simulate --explore`, and plans the kills of its servers.

`palm.lab.faults` has their steps and runs, and the other kinds of fault.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from palm.lab.faults.kinds import FaultKind
from palm.lab.faults.runs import Outcome, try_fault
from palm.lab.faults.step import Aim, Fault, faults_at
from palm.lab.sweep import SweepTask
from palm.lab.write_log import Location, Write, WriteLog
from palm.scenario.checks.verdict import Verdict
from palm.scenario.run.simulation import Result, run
from palm.scenario.scenario import Scenario


class Plan(NamedTuple):
    baseline: Result
    """The result of the scenario as it is written."""
    kills: list[Fault]
    missed: list[tuple[Location, str]]
    """The writes that no step can select, with the reasons."""
    unreachable: list[str]
    """The kinds of write that the run had, and that `intercept` does not see."""
    log: WriteLog


def plan_kills(scenario: Scenario, seed: int) -> Plan:
    """Run a scenario as it is written, and return the kills to try. There are none if it breaks without them."""
    log = WriteLog([program.id for program in scenario.programs])
    plan = Plan(run(scenario, seed, watcher=log), [], [], [], log)
    if plan.baseline.verdict is Verdict.BROKEN:
        return plan
    plan.unreachable.extend(sorted(log.unreachable))
    if any(server.run.command for server in scenario.world.servers.values()):
        plan.unreachable.append("any writes of servers in other languages")
    reachable = [write for write in log.writes if write.position and write.at_ns <= scenario.clock.faults_until_ns]
    aims = [Aim(write.location, log.nth(write), write.at_ns) for write in choose_writes(reachable)]
    plan.kills.extend(faults_at(aims, FaultKind.KILL, scenario))
    planned = {kill.location for kill in plan.kills}
    unplanned = [write for write in log.writes if write.location not in planned]
    plan.missed.extend({write.location: why_missed(write, FaultKind.KILL) for write in unplanned}.items())
    return plan


def try_kill(task: SweepTask, kill: Fault) -> Outcome:
    return try_fault(task, kill)


def why_missed(write: Write, kind: FaultKind) -> str:
    if write.position if kind.is_kill else write.start:
        return "it ran only in the settle period, which has no faults"
    if kind.is_kill and not write.has_finished:
        return "it never finished"
    return "it ran only before the script began"


def choose_writes(writes: Sequence[Write]) -> list[Write]:
    """Return the writes after which to kill, in their order: one for each location, and at most as many more.

    A line's first write often says little, as in a loop that polls an empty queue. So the first one that changed
    something is preferred. The write just before that one is chosen too, unless the gap between these two locations
    already has a kill.
    """
    first: dict[Location, Write] = {}
    previous: dict[Write, Write] = {}
    latest: dict[object, Write] = {}
    for write in writes:
        if write.has_changes and not first.get(write.location, write).has_changes:
            del first[write.location]
        first.setdefault(write.location, write)
        if before := latest.get((write.message, write.thread)) or latest.get(write.message):
            previous[write] = before
        latest[write.message, write.thread] = latest[write.message] = write
    chosen = set(first.values())
    gaps = {(before.location, write.location) for write, before in previous.items() if before in chosen}
    for location, write in first.items():
        before = previous.get(write)
        if before is not None and before.location != location and (before.location, location) not in gaps:
            chosen.add(before)
    return [write for write in writes if write in chosen]
