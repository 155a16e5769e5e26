"""Finds the paths that calls have taken through a server's functions, and the fewest calls that lead to each."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from palm.sim.timeline.model import STORE_NOT_READY, Step
from palm.sim.timeline.targets import is_transaction_control
from palm.sim.user_code.origin import SourceLine
from palm.testing.machine.history import Call, describe
from palm.testing.machine.model import Model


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


def fewest_calls(calls: list[Call], model: Model) -> list[Call]:
    """Leave out each earlier call that makes no difference to the last one in the model. The server may disagree."""
    wanted = _effect_of_last(calls, model)
    for call in reversed(calls[:-1]):
        others = [other for other in calls if other is not call]
        is_source = any(call in other.sources for other in others)
        if not is_source and _effect_of_last(others, model) == wanted:
            calls = others
    return calls


def _effect_of_last(calls: Sequence[Call], model: Model) -> object:
    before = model.state_after(model.start, *calls[:-1])
    return model.predict(before, calls[-1]), model.state_after(before, calls[-1]) == before
