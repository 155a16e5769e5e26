"""Runs a scenario as it is written, and turns the faults that `palm.search.planner` plans for that run into steps."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import count
from typing import NamedTuple

from palm.lab.faults.step import Fault, operation_of
from palm.scenario.actions.services import is_counted, is_dispatchers
from palm.scenario.run.simulation import Result, run
from palm.scenario.run.tracing import Tracing
from palm.scenario.scenario import Scenario
from palm.search.blind_spots import UNSEEN_WRITES, BlindSpot
from palm.search.planner import Planned, plan_faults
from palm.sim.kernel import NANOSECONDS
from palm.sim.timeline.model import Step

RECOVERY_S = 300
"""How long a step keeps the run going after its fault, if the clock allows. Locks and leases that were left behind must
have time to expire, but a scenario with a limit of a day must not run that long for each fault.
"""


class Usual(NamedTuple):
    """The facts about the run without faults that a run with one needs.

    Attributes:
        results: The results of each message, by its job and sequence number. A generator may have any number.
        longest_ns: The duration of the longest function.
        job_programs: The programs that run a named job, and so can start again from their first line.
        starts: How often each program has started.
    """

    results: dict[tuple[str, int], list[bytes]]
    longest_ns: int
    job_programs: frozenset[str]
    starts: dict[str, int]


@dataclass(frozen=True, slots=True)
class Plan:
    """The result of a scenario as it is written, and the faults to try.

    Attributes:
        blind_spots: The effects that can get no fault.
        spared: The programs that write and get no kill.
    """

    baseline: Result
    tracing: Tracing
    usual: Usual
    faults: list[Fault]
    blind_spots: list[BlindSpot]
    spared: list[str]


def plan_search(scenario: Scenario, seed: int, kinds: Collection[str] | None = None) -> Plan:
    """Plan the faults of these kinds. None stands for all kinds, but kills only the programs that run a named job."""
    baseline = run(scenario, seed, tracing=(tracing := Tracing(is_whole=True)))
    if changed_later := tracing.file_reads.missed_names:
        baseline = run(scenario, seed, tracing=(tracing := Tracing(is_whole=True, changing_files=changed_later)))
    programs = {program.id for program in scenario.programs}
    servers = scenario.world.servers
    steps = [
        step
        for step in tracing.timeline.steps
        if step.server in programs or (step.server in servers and not is_dispatchers(step))
    ]
    planned = plan_faults(steps, lambda step: step.server in programs)
    taken = {step.id for step in scenario.script}
    faults, spared = [], []
    for fault in planned:
        is_program_kill = fault.fault == "kill" and fault.step.server in programs
        kind = "kill-program" if is_program_kill else fault.fault
        is_wanted = kind in kinds if kinds else not is_program_kill or fault.step.server in tracing.job_programs
        if not is_wanted:
            spared += [fault.step.server] * is_program_kill
        elif operation_of(fault.step) and not (fault.fault == "kill" and fault.step in tracing.last_replicas):
            taken.add(id := next(id for number in count(1) if (id := f"{kind}-{number}") not in taken))
            faults.append(_as_step(fault, id, kind, steps, scenario))
    foreign = [name for name, server in servers.items() if server.run.command]
    text = "the server {} is not written in Python, so its own writes and requests got no faults"
    spots = [*baseline.blind_spots, *(BlindSpot(UNSEEN_WRITES, text.format(name)) for name in foreign)]
    return Plan(baseline, tracing, _usual(baseline, tracing), faults, spots, list(dict.fromkeys(spared)))


def _as_step(planned: Planned, id: str, kind: str, steps: Sequence[Step], scenario: Scenario) -> Fault:
    target, operation = planned.step, operation_of(planned.step)
    if planned.phase == "after":
        at_ns, earlier = target.done_ns, [step for step in steps if 0 < step.done_index <= target.done_index]
    else:
        at_ns, earlier = target.at_ns, [step for step in steps if step.index <= target.index]
    nth = sum(step.server == target.server and is_counted(step, operation, planned.fault) for step in earlier)
    at_s = at_ns // NANOSECONDS
    fits = (at_s + RECOVERY_S) * NANOSECONDS < scenario.clock.faults_until_ns
    return Fault(
        id=id,
        kind=kind,
        aim=planned.aim,
        server=target.server,
        operation=operation,
        nth=nth,
        at_s=at_s,
        for_s=at_s + RECOVERY_S if fits else None,
        resend=planned.fault != "kill",
    )


def _usual(baseline: Result, tracing: Tracing) -> Usual:
    results: dict[tuple[str, int], list[bytes]] = {}
    for job, items in baseline.history.received.items():
        for item in items:
            if item.result is not None:
                results.setdefault((job, item.sequence), []).append(item.result)
    starts = {name: end.starts for name, end in baseline.history.programs.items()}
    return Usual(results, tracing.timeline.longest_function_ns, frozenset(tracing.job_programs), starts)
