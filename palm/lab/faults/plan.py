"""Chooses the operations that get a delay or a refusal, and the writes after which a program is killed."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

from palm.lab.faults.kinds import FaultKind
from palm.lab.faults.step import Aim, Fault, faults_at
from palm.lab.kill_search import choose_writes, why_missed
from palm.lab.write_log import Location, Write, WriteLog
from palm.scenario.scenario import Scenario

DELAYED_MESSAGES = 3
"""How many messages are delayed at each place. A later message can repair the damage of the first one's delay."""
MAX_PROGRAM_KILLS = 20
"""How many of a program's first writes at one place get a kill. A named job makes all its commits at one place, and
what a restart finds differs after each, but a stream never stops making them.
"""


class Missed(NamedTuple):
    """A place at which no step can inject a kind of fault."""

    kind: FaultKind
    location: Location
    reason: str


def plan_faults(scenario: Scenario, log: WriteLog, kinds: Collection[FaultKind]) -> tuple[list[Fault], list[Missed]]:
    """Return the faults of these kinds, other than the kills of servers, and the places that get none."""
    # A program that raises is not restarted, so a refusal would fail every program that does not retry.
    refusable = [write for write in log.operations if write.is_request and not write.is_in_program]
    choices: dict[FaultKind, tuple[list[Write], Callable[[Sequence[Write]], Collection[Write]]]] = {
        FaultKind.KILL_PROGRAM: (log.program_writes, _choose_program_kills),
        FaultKind.DELAY: (log.operations, _choose_delays),
        FaultKind.REFUSE: (refusable, _choose_refusals),
    }
    faults, missed = [], []
    for kind, (writes, choose) in choices.items():
        if kind not in kinds:
            continue
        reachable = [write for write in writes if _is_reachable(write, kind, scenario)]
        chosen = choose(reachable)
        faults += faults_at([_aim_at(write, kind, log) for write in reachable if write in chosen], kind, scenario)
        planned = {write.location for write in chosen}
        reasons = {write.location: why_missed(write, kind) for write in writes if write.location not in planned}
        missed += [Missed(kind, location, reason) for location, reason in reasons.items()]
    return faults, missed


def _is_reachable(write: Write, kind: FaultKind, scenario: Scenario) -> bool:
    position, at_ns = (write.position, write.at_ns) if kind.is_kill else (write.start, write.began_ns)
    return bool(position) and at_ns <= scenario.clock.faults_until_ns


def _aim_at(write: Write, kind: FaultKind, log: WriteLog) -> Aim:
    if kind.is_kill:
        return Aim(write.location, log.nth(write), write.at_ns)
    return Aim(write.location, log.nth_begun(write, only_requests=kind is FaultKind.REFUSE), write.began_ns)


def _choose_program_kills(writes: Sequence[Write]) -> set[Write]:
    chosen = set(choose_writes(writes))
    for at_location in _by_location(writes):
        changes = [write for write in at_location if write.has_changes]
        chosen.update(changes[:MAX_PROGRAM_KILLS], changes[-1:])
    return chosen


def _choose_delays(writes: Sequence[Write]) -> set[Write]:
    chosen: set[Write] = set()
    for at_location in _by_location(writes):
        by_message: defaultdict[object, list[Write]] = defaultdict(list)
        for write in at_location:
            if write.subject is not None:
                by_message[write.subject].append(write)
            elif write.has_changes:  # in a program or a polling thread, each pass that finds work is like a message
                by_message[write].append(write)
        chosen.update(map(_most_telling, list(by_message.values())[:DELAYED_MESSAGES]))
        if not any(write.has_changes for write in chosen.intersection(at_location)):
            chosen.add(_most_telling(at_location))
    return chosen


def _choose_refusals(writes: Sequence[Write]) -> set[Write]:
    chosen = set()
    for at_location in _by_location(writes):
        # A refusal may end an instance that is starting, and the run then shows nothing.
        while_serving = [write for write in at_location if not write.is_in_start]
        chosen.add(_most_telling(while_serving or at_location))
    return chosen


def _most_telling(writes: Sequence[Write]) -> Write:
    """Return the first operation that changed or found something, or else the first."""
    return next((write for write in writes if write.has_changes), writes[0])


def _by_location(writes: Iterable[Write]) -> Iterable[list[Write]]:
    groups = defaultdict(list)
    for write in writes:
        groups[write.location].append(write)
    return groups.values()
