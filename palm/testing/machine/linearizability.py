"""Decides whether a history of calls is linearizable against a model, and finds the first answer that is not."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import NamedTuple

from palm.sim.order_search import find_order
from palm.testing.machine.clock import Instants
from palm.testing.machine.history import Call, describe
from palm.testing.machine.model import Model
from palm.testing.machine.snapshots import Snapshot

STEPS = 30_000
"""The limit of one search, which is a few seconds for a small model. Most histories need fewer than a hundred steps."""
HINT_STEPS = 2_000
"""The limit of a search that only adds a hint to a report. Shrinking makes hundreds of reports."""
TOLERANT_STEPS = 8_000
"""The limit of a search with a clock's tolerance. If it is reached, a shorter example soon shows the same failure."""
EXACT_STEPS = 2_000
"""The limit of a search at each instant that was seen. Almost only failures get there, and shrinking has hundreds."""
MAX_ALLOWED_ANSWERS = 5

Holds = Callable[[Sequence[Call], int], bool | None]
"""Decides whether the calls are linearizable, or returns None after the given number of steps."""


class Undecided(NamedTuple):
    """The verdict on a history that was neither explained nor refuted. The reason follows "histories that"."""

    reason: str


TOO_LARGE = Undecided("were too large to decide")
TOO_MANY_STEPS = Undecided("had too many operations to record, and so lacked some faults")
NEEDS_LOST_ANSWER = Undecided("the model could not decide without a lost answer")


class Violation(NamedTuple):
    """The first answer that no order of the calls explains.

    Attributes:
        allowed: The answers that some order would explain.
        objections: Why the model has rejected the answer, if it judges answers.
        repeated: The functions whose further runs would explain the whole history.
        lateness_ns: A larger tolerance of the clock that would explain it, or 0.
    """

    call: Call
    allowed: list[str]
    objections: list[str]
    repeated: list[str]
    lateness_ns: int = 0


def judge_history(
    model: Model, history: Sequence[Call], repeats: Collection[str], instants: Instants | None = None
) -> Violation | Undecided | None:
    """Return None if the history is linearizable. Each run of a function in `repeats` may take effect."""
    calls = _effective_calls(history, repeats)
    holds: Holds = partial(_search, model) if instants is None else partial(_search_with_clock, model, instants)
    is_linearizable = holds(calls, STEPS)
    model.check_determinism()
    if is_linearizable is None:
        return TOO_LARGE
    if is_linearizable:
        return None
    if _needs_lost_answer(model, calls):
        return NEEDS_LOST_ANSWER
    answered = sorted((call for call in calls if call.returned is not None), key=lambda call: call.returned or 0)
    culprit = next((call for call in answered if holds(_until(call, calls), STEPS) is False), answered[-1])
    objections = [transition.objection for (_, call, _), transition in model.transitions.items() if call is culprit]
    return Violation(
        culprit,
        _allowed_answers(model, holds, culprit, calls),
        list(dict.fromkeys(filter(None, objections))),
        _explaining_repeats(holds, history, repeats),
        0 if instants is None else _explaining_lateness(model, instants, calls),
    )


def _effective_calls(history: Sequence[Call], repeats: Collection[str]) -> list[Call]:
    calls = [call for call in history if call.may_have_run]
    return calls + [run for call in calls if call.function.name in repeats for run in call.further_runs()]


def _search(
    model: Model,
    calls: Sequence[Call],
    steps: int,
    instants_of: Callable[[Call], list[int]] = lambda call: [],
    renewals_of: Callable[[Snapshot, Call], list[Snapshot]] = lambda state, call: [],
) -> bool | None:
    def apply(state: Snapshot, call: Call) -> Snapshot | None:
        return model.apply(state, call).state

    def at_other_instants(state: Snapshot, call: Call) -> Iterator[Snapshot | None]:
        if call.function.name in model.timed:
            for now_ns in instants_of(call):
                if now_ns != call.called_ns:
                    yield model.apply(state, call, now_ns).state
            yield from renewals_of(state, call)

    return find_order(calls, model.start, apply, steps, defers_unanswered=True, alternatives=at_other_instants).holds


def _search_with_clock(model: Model, instants: Instants, calls: Sequence[Call], steps: int) -> bool | None:
    """The tolerance triples the states for each time that the model stores, and few histories need it."""
    if _search(model, calls, steps, cache(instants.likely)):
        return True

    @cache
    def renewals_of(state: Snapshot, call: Call) -> list[Snapshot]:
        return list(filter(None, (model.renew(state, call, *pair) for pair in instants.renewals(call))))

    holds = _search(model, calls, min(steps, TOLERANT_STEPS), cache(instants.tolerated), renewals_of)
    return holds or _search(model, calls, min(steps, EXACT_STEPS), cache(instants.exact)) or holds


def _needs_lost_answer(model: Model, calls: Sequence[Call]) -> bool:
    """Whether the search may have failed only because the model cannot work with a `LostAnswer`.

    A model that accepts one in some states can, and has its own reason to reject it in the others.
    """
    stuck, accepting = set[Call](), set[str]()
    for (state, call, _), transition in model.transitions.items():
        if transition.needs_lost_answer:
            if call.returned is not None or state.lost_answers:
                return True
            if transition.state is not None and call in calls:  # it was accepted, but might have had another effect
                return True
            stuck.add(call)
        elif call.returned is None and transition.state not in (None, state):
            accepting.add(call.function.name)
    return any(call in stuck and call.function.name not in accepting for call in calls)


def _until(last: Call, calls: Sequence[Call]) -> list[Call]:
    """Return the history as it was when `last` returned."""
    now = last.returned or 0
    return [call.without_answer if (call.returned or 0) > now else call for call in calls if call.called < now]


def _allowed_answers(model: Model, holds: Holds, culprit: Call, calls: Sequence[Call]) -> list[str]:
    others = [call for call in _until(culprit, calls) if call is not culprit]
    transitions = [transition for (_, call, _), transition in model.transitions.items() if call is culprit]
    predictions = {describe(answer): answer for transition in transitions for answer in transition.prediction}
    allowed: list[str] = []
    for text, answer in predictions.items():
        if len(allowed) < MAX_ALLOWED_ANSWERS and holds([*others, replace(culprit, answer=answer)], HINT_STEPS):
            allowed.append(text)
    return allowed


def _explaining_lateness(model: Model, instants: Instants, calls: Sequence[Call]) -> int:
    is_explained = _search(model, calls, HINT_STEPS, cache(instants.lenient))
    return instants.lenient_tolerance_ns if is_explained else 0


def _explaining_repeats(holds: Holds, history: Sequence[Call], repeats: Collection[str]) -> list[str]:
    """Return as few functions as possible that would make the history linearizable if they were in `repeats`."""

    def explains(names: set[str]) -> bool:
        return bool(names) and bool(holds(_effective_calls(history, {*repeats, *names}), HINT_STEPS))

    repeated = {call.function.name for call in history if len(call.runs) > 1}.difference(repeats)
    if not explains(repeated):
        return []
    for name in sorted(repeated):
        if explains(repeated - {name}):
            repeated.remove(name)
    return sorted(repeated)
