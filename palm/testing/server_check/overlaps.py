"""Explains an error in which no call wrote after a stale read, which is the only race that `explain` looks for."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise, permutations

from palm.sim.timeline.explain import cite, describe_call
from palm.sim.timeline.model import Execution
from palm.sim.timeline.races import MAX_COMPARED_EFFECTS
from palm.sim.timeline.targets import targets_of


def describe_overlaps(executions: Sequence[Execution]) -> Iterator[str]:
    """Yield sentences about the calls that ran at the same time, the most specific first."""
    pairs = list(permutations([execution for execution in executions if execution.steps], 2))
    for call, other in pairs:
        writes = [step for step in other.effects[:MAX_COMPARED_EFFECTS] if step.writes and targets_of(step)]
        for first, second in pairwise(writes):
            for step in call.effects[:MAX_COMPARED_EFFECTS]:
                is_between = first.done_index < step.done_index < second.done_index
                if is_between and any(
                    used.overlaps(written) for used in targets_of(step) for written in targets_of(first)
                ):
                    yield (
                        f"{describe_call(call)} did `{step.description}` at {cite(step)}, after {describe_call(other)} "
                        f"did `{first.description}` and before its `{second.description}`."
                    )
    for call, other in pairs:
        if call.instance == other.instance and call.steps[0].index < other.steps[0].index < call.steps[-1].index:
            yield f"`{other.payload}` started while {describe_call(call)} was running, and they share its memory."
