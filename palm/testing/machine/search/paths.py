"""Finds the paths that calls have taken through a server's functions, and the fewest calls that lead to each."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from itertools import accumulate, pairwise, takewhile
from math import inf
from typing import Any, NamedTuple

from palm.sim.kernel import NANOSECONDS
from palm.sim.places import Place, command_of, is_lasting_write, may_write, place_of
from palm.sim.timeline.model import STORE_NOT_READY, Step, Timeline
from palm.sim.timeline.targets import is_transaction_control
from palm.sim.user_code.effects import SQL_KINDS
from palm.testing.machine.clock import Clock, rounded
from palm.testing.machine.earlier_results import pinned
from palm.testing.machine.history import Call, describe, key_of
from palm.testing.machine.model import Model
from palm.testing.machine.planned_calls import PlannedCall

MAX_CALLS_BEFORE_A_RACE = 25
"""Finding the cause of a refusal, or the fewest calls before a race, takes quadratic time."""


class Path(NamedTuple):
    """A way through a function. A repeat or a refusal often writes on the same lines as a success does.

    Attributes:
        stacks: The `stack_of` each of its `evident_writes`.
        places: The places of all its writes.
    """

    function: str
    stacks: frozenset[Hashable]
    places: frozenset[Place]
    refusal: str
    changes_model: bool

    @property
    def outline(self) -> Path:
        """The path without its places. The sweep tries one path of each outline before any other."""
        return self._replace(places=frozenset())


class CallSequence(NamedTuple):
    """Calls to make one after another, of which the last gets the faults.

    Attributes:
        payloads: All the payloads of the random example that the calls come from.
        rivals: The call, if any, that races the last one.
        is_doubtful: Whether the last call may have taken its path only because another overlapped it.
        clock: The machine's clock. With one, the calls keep the long pauses between them.
    """

    calls: list[Call]
    model: Model
    payloads: list[tuple[str, Any]]
    rivals: tuple[Call, ...] = ()
    is_doubtful: bool = False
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
        """A sequence without overlaps, redeliveries and errors is the likeliest to reach its path again."""
        made = (call for call in self.calls if call.called)  # and not only proposed by the model
        is_disturbed = any(len(call.runs) != 1 or call.error for call in made)
        return self.is_doubtful or is_disturbed, len(self.calls) + len(self.waits_s)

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


def stack_of(step: Step) -> Hashable:
    """Return a key for the code in a step's own thread. It also tells apart a library's writes at one place."""
    return step.kind, command_of(step), step.source, step.stack


def writes_of(call: Call) -> list[Step]:
    """Return the call's lasting writes, and the writes inside its transactions."""
    steps = (step for step, phase in call.moments if phase == "before" and step.outcome != STORE_NOT_READY)
    return [step for step in steps if may_write(step) and not _is_control(step, excluding=("COMMIT", "RELEASE"))]


def writes_beside_calls(history: Sequence[Call], timeline: Timeline) -> list[Step]:
    """Return the lasting writes of the server's tasks and threads, between the first call and the first fault.

    After a fault, they would include those of `on_start`.
    """
    own = {step for call in history for step, _ in call.moments}
    if not own:
        return []
    first = min(own, key=lambda step: step.index)
    undisturbed = takewhile(lambda step: not step.is_fault, timeline.steps)
    others = (step for step in undisturbed if step.index > first.index and step.server == first.server)
    return [step for step in others if step not in own and step.source and is_lasting_write(step)]


def evident_writes(writes: Sequence[Step]) -> list[Step]:
    """Leave out the queries, and SQLite's commits of nothing. These seldom write, so their faults come last."""
    evident, has_uncommitted = [], False
    for step in writes:
        if step.writes and (has_uncommitted or step.kind != "sqlite" or not _is_control(step)):
            evident.append(step)
            has_uncommitted |= step.is_uncommitted
    return evident


def _is_control(step: Step, excluding: tuple[str, ...] = ()) -> bool:
    return step.kind in SQL_KINDS and is_transaction_control(step, excluding)


def paths_in(history: Sequence[Call], model: Model) -> Iterator[tuple[Path, list[Call]]]:
    """Yield the path of each call, with the earlier calls that may have led to it, and then that call."""
    sources = {source for call in history for source in call.sources}
    state, earlier = model.start, list[Call]()
    for call in sorted(history, key=lambda call: (call.ended_ns, call.returned or 0)):
        after, writes = model.state_after(state, call), writes_of(call)
        stacks, places = frozenset(map(stack_of, evident_writes(writes))), frozenset(map(place_of, writes))
        refusal = "" if call.has_result else describe(call.error or call.answer)
        yield Path(call.function.name, stacks, places, refusal, after != state), [*earlier, call]
        if stacks or after != state or call in sources:
            earlier.append(call)
        state = after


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
