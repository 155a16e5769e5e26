"""Finds the function calls in a timeline that acted on data which another call had changed since they read it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache
from typing import NamedTuple

from palm.sim.timeline.model import STORE_NOT_READY, Execution, Step
from palm.sim.timeline.targets import targets_of
from palm.sim.user_code.origin import SourceLine
from palm.sim.user_code.user_files import is_user_file

MAX_COMPARED_EFFECTS = 100
"""How many effects of each function call are compared with those of the others, which takes quadratic time."""
_DELETIONS = ("DEL", "UNLINK", "store.delete")


class Race(NamedTuple):
    """The function call `call` did `read` and later `write`. In between, `other` changed what it had read."""

    call: Execution
    read: Step
    write: Step
    other: Execution
    rival: Step

    def lines_apart(self) -> tuple[SourceLine, SourceLine] | None:
        """If the read and the write have one source line, return the lines at which their stacks part."""
        pairs = zip(self.read.stack, self.write.stack, strict=False) if self.read.source == self.write.source else ()
        apart = next(((read, write) for read, write in pairs if read != write), None)
        if apart and self.call.request is not None and not all(is_user_file(line.file) for line in apart):
            return None  # a web framework's lines would not help
        return apart


def likeliest_race(executions: Sequence[Execution]) -> Race | None:
    """Return the race that is most likely a bug, and among equals one of the first call in `executions`.

    A lost update, in which the late write hits the data of the other call's write, ranks first. Next comes a write to
    something else that the other call has written, as when a stale value is cached after its invalidation.
    """
    targets = cache(targets_of)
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
            visible_from = _committed_at(rival, effects[other])
            if read := next((step for step in reads if step.done_index < visible_from and overlap(step, rival)), None):
                late = (step for step in writes[call] if step.index > read.index and step.done_index > rival.done_index)
                yield from (Race(call, read, write, other, rival) for write in late)

    def rank(race: Race) -> tuple[bool, bool, bool, int]:
        conflicts = any(overlap(race.write, step) for step in writes[race.other])
        is_lost = overlap(race.write, race.rival) and not race.rival.description.startswith(_DELETIONS)
        return conflicts, is_lost, race.call is executions[0], race.read.index

    writers = [call for call in executions if writes[call]]
    races = (
        race
        for call in writers
        for other in writers
        if other is not call and _are_concurrent(effects[call], effects[other])
        for race in races_of(call, other)
    )
    return max(races, key=rank, default=None)


def _are_concurrent(steps: list[Step], others: list[Step]) -> bool:
    return steps[0].index < others[-1].done_index and others[0].index < steps[-1].done_index


def _committed_at(write: Step, steps: list[Step]) -> float:
    """Return the `done_index` from which other calls can see a write, which is one of the `steps` of its call."""
    for step in steps[steps.index(write) + 1 :] if write.statements else ():
        if step.kind == write.kind and step.description.upper().startswith(("BEGIN", "COMMIT")):
            return (step if step.description.upper().startswith("COMMIT") else write).done_index
    return write.done_index
