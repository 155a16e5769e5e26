"""Finds the paths that calls have taken through a server's functions, and the fewest calls that lead to each."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from itertools import accumulate, pairwise
from math import inf
from typing import Any, NamedTuple

from palm.search.planner import Aim, aim_of
from palm.sim.kernel import NANOSECONDS
from palm.sim.places import is_lasting_write, may_write
from palm.sim.timeline.model import AWAIT, RETURN, START, STORE_NOT_READY, Step
from palm.sim.timeline.targets import is_transaction_control
from palm.sim.user_code.effects import SQL_KINDS
from palm.testing.machine.clock import Clock, rounded
from palm.testing.machine.earlier_results import pinned
from palm.testing.machine.history import Call, describe, key_of
from palm.testing.machine.model import Model
from palm.testing.machine.planned_calls import PlannedCall

MAX_CALLS_BEFORE_A_RACE = 25
"""Finding the cause of a refusal, or the fewest calls before a race, takes quadratic time."""


class Context(NamedTuple):
    """A lasting write, and the writes from the previous lasting one to the next. Only those depend on its fault."""

    write: Aim
    before: frozenset[Aim]
    after: frozenset[Aim]


class Path(NamedTuple):
    """A way through a function. A repeat or a refusal often writes on the same lines as a success does.

    Attributes:
        operations: All its operations, including the reads.
        needs_state: Whether the model would treat the call differently without the earlier calls.
    """

    function: str
    writes: frozenset[Context]
    operations: frozenset[Aim]
    refusal: str
    changes_model: bool
    needs_state: bool

    @property
    def outcome(self) -> Hashable:
        return self.function, self.refusal, self.changes_model

    @property
    def parts(self) -> set[Hashable]:
        """The sweep probes a path only for a part that it has not seen, since paths multiply with each branch."""
        parts: set[Hashable] = {(write, self.outcome) for write in self.writes}
        parts.update((operation, self.changes_model, self.needs_state) for operation in self.operations)
        return parts | {self.outcome} if self.changes_model else parts


class CallSequence(NamedTuple):
    """Calls to make one after another, of which the last gets the faults.

    Attributes:
        payloads: All the payloads of the random example that the calls come from.
        rivals: The call, if any, that races the last one.
        clock: The machine's clock. With one, the calls keep the long pauses between them.
    """

    calls: list[Call]
    model: Model
    payloads: list[tuple[str, Any]]
    rivals: tuple[Call, ...] = ()
    clock: Clock | None = None

    @property
    def planned(self) -> list[PlannedCall]:
        return [
            (0, call.function.name, pinned(call, self.calls[:index]), None) for index, call in enumerate(self.calls)
        ]

    @property
    def waits_s(self) -> dict[int, float]:
        """The waits before the calls, by their index. A path may need something to have expired."""
        if self.clock is None:
            return {}
        gaps_s = ((later.called_ns - call.ended_ns) / NANOSECONDS for call, later in pairwise(self.calls))
        shortest_s = self.clock.durations_s[0] / 2
        return {index: rounded(gap_s) for index, gap_s in enumerate(gaps_s, 1) if gap_s >= shortest_s}

    @property
    def key(self) -> str:
        """A text that is equal for sequences with the same steps."""
        return repr((self.planned, self.waits_s))

    @property
    def cost(self) -> tuple[bool, int]:
        """A sequence without redeliveries and errors is the likeliest to reach its path again."""
        made = (call for call in self.calls if call.called)  # and not only proposed by the model
        is_disturbed = any(len(call.runs) != 1 or call.error for call in made)
        return is_disturbed, len(self.calls) + len(self.waits_s)

    def is_better_than(self, other: CallSequence | None) -> bool:
        """Among equal sequences, the shortest payloads are the likeliest to share arguments with other calls."""
        if other is None:
            return True
        if self.cost != other.cost:
            return self.cost < other.cost
        own, others = (sum(len(key_of(call.payload)) for call in sequence.calls) for sequence in (self, other))
        return own < others

    def shortened(self) -> CallSequence:
        return self._replace(calls=_fewest_calls(self.calls, self.model, self.rivals))


def writes_of(call: Call) -> list[Step]:
    """Return the call's lasting writes, and the writes inside its transactions."""
    return [step for step in _operations_of(call) if is_write(step)]


def is_write(step: Step) -> bool:
    is_control = step.kind in SQL_KINDS and is_transaction_control(step, excluding=("COMMIT", "RELEASE"))
    return may_write(step) and not is_control and step.outcome != STORE_NOT_READY


def contexts_of(call: Call) -> dict[Step, Context]:
    """Return the context of each lasting write in the runs that were not cut short."""
    contexts, writes = {}, writes_of(call)
    for run in {step.execution for step in writes if step.execution and step.execution.outcome != "killed"}:
        steps = [step for step in writes if step.execution is run]
        aims = [aim_of("", step) for step in steps]
        ends = [0, *(index for index, step in enumerate(steps) if is_lasting_write(step)), len(steps)]
        for previous, index, following in zip(ends, ends[1:], ends[2:], strict=False):
            before, after = frozenset(aims[previous:index]), frozenset(aims[index + 1 : following + 1])
            contexts[steps[index]] = Context(aims[index], before, after)
    return contexts


def _operations_of(call: Call) -> list[Step]:
    steps = (step for step, phase in call.moments if phase == "before" and step.outcome != STORE_NOT_READY)
    return [step for step in steps if step.kind not in (START, AWAIT, RETURN)]


def paths_in(history: Sequence[Call], model: Model) -> Iterator[tuple[Path, list[Call]]]:
    """Yield the path of each call, with the earlier calls that may have led to it, and then that call."""
    sources = {source for call in history for source in call.sources}
    state, earlier = model.start, list[Call]()
    for call in sorted(history, key=lambda call: (call.ended_ns, call.returned or 0)):
        after, steps = model.state_after(state, call), _operations_of(call)
        writes, operations = frozenset(contexts_of(call).values()), frozenset(aim_of("", step) for step in steps)
        refusal = "" if call.has_result else describe(call.error or call.answer)
        needs_state = model.predict(state, call) != model.predict(model.start, call)
        yield Path(call.function.name, writes, operations, refusal, after != state, needs_state), [*earlier, call]
        if any(step.writes for step in steps) or after != state or call in sources:
            earlier.append(call)
        state = after


def path_of_last(sequence: CallSequence) -> Path:
    *_, (path, _) = paths_in(sequence.calls, sequence.model)
    return path


def needs_overlap(calls: list[Call], history: Sequence[Call], model: Model) -> bool:
    """Whether the last call may have seen the write of a call that ended later, or missed that of an earlier one."""
    *earlier, last = calls
    if not model.accepts(model.state_after(model.start, *earlier), last):
        return True
    overlapping = (call for call in history if call.called_ns < last.ended_ns <= call.ended_ns and call not in calls)
    return any(_first_write_ns(call) < last.ended_ns for call in overlapping)


def _first_write_ns(call: Call) -> float:
    return next((step.at_ns for step in writes_of(call) if is_lasting_write(step)), inf)


def cause_of_refusal(calls: list[Call], model: Model) -> list[Call]:
    """Return the calls up to the one because of which the last is refused, as when it has taken the last seat.

    The list is empty if there is none, or if the two calls could not overlap.
    """
    *earlier, refused = calls
    states = list(accumulate(earlier, model.state_after, initial=model.start))
    if not model.accepts(states[-1], refused):
        return []
    for index, call in reversed(list(enumerate(earlier))):
        if call in refused.sources:
            break
        if not model.accepts(states[index], refused):
            return earlier[: index + 1]
    return []


def _fewest_calls(calls: list[Call], model: Model, rivals: Sequence[Call]) -> list[Call]:
    """Leave out each earlier call that, in the model, makes no difference to the last one and its rivals."""
    wanted = _effect_of_last(calls, model, rivals)
    for call in reversed(calls[:-1]):
        others = [other for other in calls if other is not call]
        is_source = any(call in other.sources for other in (*others, *rivals))
        if not is_source and _effect_of_last(others, model, rivals) == wanted:
            calls = others
    return calls


def _effect_of_last(calls: Sequence[Call], model: Model, rivals: Sequence[Call]) -> object:
    before = model.state_after(model.start, *calls[:-1])
    after = model.state_after(before, calls[-1])
    on_rivals = [model.predict(state, rival) for rival in rivals for state in (before, after)]
    return model.predict(before, calls[-1]), after == before, on_rivals
