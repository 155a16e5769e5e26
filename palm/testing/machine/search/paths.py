"""Finds the paths that calls have taken through a server's functions, and the fewest calls that lead to each."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

from palm.sim.timeline.model import STORE_NOT_READY, Step
from palm.sim.timeline.targets import is_transaction_control
from palm.sim.user_code.origin import SourceLine
from palm.testing.machine.earlier_results import pinned
from palm.testing.machine.history import Call, describe, key_of
from palm.testing.machine.model import Model
from palm.testing.machine.planned_calls import PlannedCall


class Site(NamedTuple):
    """The code that commits or sends. One helper may serve several callers, and one line may run several commands."""

    line: SourceLine | None
    stack: tuple[SourceLine, ...]
    kind: str
    command: str


class Path(NamedTuple):
    """A way through a function. A repeat or a refusal often writes on the same lines as a success does."""

    function: str
    sites: frozenset[Site]
    refusal: str
    changes_model: bool


class CallSequence(NamedTuple):
    """Calls of which the last took some path.

    Attributes:
        payloads: All the payloads of the random example that the calls come from.
        refused: The call, if any, that was refused because of the last one.
    """

    calls: list[Call]
    model: Model
    payloads: list[tuple[str, Any]]
    refused: tuple[Call, ...] = ()

    @property
    def planned(self) -> list[PlannedCall]:
        return [
            (0, call.function.name, pinned(call, self.calls[:index]), None) for index, call in enumerate(self.calls)
        ]

    @property
    def cost(self) -> tuple[bool, int]:
        """A sequence without redeliveries and errors is the likeliest to reach its path again."""
        return any(len(call.runs) != 1 or call.error for call in self.calls), len(self.calls)

    def is_better_than(self, other: CallSequence | None) -> bool:
        """Among equal sequences, the shortest payloads are the likeliest to share arguments with other calls."""
        if other is None:
            return True
        if self.cost != other.cost:
            return self.cost < other.cost
        own, others = (sum(len(key_of(call.payload)) for call in sequence.calls) for sequence in (self, other))
        return own < others

    def shortened(self) -> CallSequence:
        return self._replace(calls=_fewest_calls(self.calls, self.model, self.refused))


def site_of(step: Step) -> Site:
    return Site(step.source, step.stack, step.kind, step.description.partition(" ")[0])


def writes_of(call: Call) -> list[Step]:
    """Return the call's writes, including those inside a transaction, and the commits that made them last."""
    writes, has_uncommitted = [], False
    for step, phase in call.moments:
        if phase != "before" or not step.writes or step.outcome == STORE_NOT_READY:
            continue
        if step.kind in ("postgres", "sqlite") and is_transaction_control(step):
            is_commit = not is_transaction_control(step, excluding=("COMMIT", "RELEASE"))
            # `SELECT withdraw(...)` writes too, so the commit of a PostgreSQL transaction always counts.
            if not is_commit or not (has_uncommitted or step.kind == "postgres"):
                continue
        has_uncommitted |= step.is_uncommitted
        writes.append(step)
    return writes


def paths_in(history: Sequence[Call], model: Model) -> Iterator[tuple[Path, list[Call]]]:
    """Yield the path of each call, with the earlier calls that may have led to it, and then that call."""
    sources = {source for call in history for source in call.sources}
    state, earlier = model.start, list[Call]()
    for call in sorted(history, key=lambda call: (call.ended_ns, call.returned or 0)):
        after = model.state_after(state, call)
        sites = frozenset(map(site_of, writes_of(call)))
        refusal = "" if call.has_result else describe(call.error or call.answer)
        yield Path(call.function.name, sites, refusal, after != state), [*earlier, call]
        if sites or after != state or call in sources:
            earlier.append(call)
        state = after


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
