"""Lets the model propose races: two calls that each succeed in some state, and of which one changes the other's answer.

The sweep's other delays send a rival after the fewest calls that the delayed call needs. That cannot race two users who
want one name, because the second user does not exist there.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import combinations_with_replacement
from random import Random
from typing import Any, NamedTuple

from palm.errors import ApplicationError, BadRequest
from palm.testing.machine.definition import Definition
from palm.testing.machine.earlier_results import NoResult, resolve
from palm.testing.machine.history import Call, arguments_of, key_of
from palm.testing.machine.model import Model
from palm.testing.machine.search.fault_plans import FaultPlanner
from palm.testing.machine.search.paths import MAX_CALLS_BEFORE_A_RACE, CallSequence, Path
from palm.testing.machine.search.steps import Machine
from palm.testing.machine.snapshots import Snapshot

FIRST_MODEL_CALLS, MODEL_CALLS_PER_EXAMPLE = 2_000, 80
"""How often the model's methods may be called. That takes a few percent of the time of the examples."""
BYTES_PER_CALL = 2_000
"""Each call copies the model and its payload, so one with much data counts as several."""
PAYLOADS_PER_FUNCTION = 12
"""How many payloads are tried in one state. Up to half are the example's own, which are likelier to succeed there."""
PAIRS_PER_KIND = 4
"""How many pairs of calls are tried in one state, among those with the same functions and shared arguments."""


class Conflict(NamedTuple):
    """A kind of race. The sweep runs one pair of calls for each.

    Attributes:
        shared: The arguments of the delayed call whose values its rival has too.
        excludes: Whether one call leaves the other refused or without an effect.
        is_mutual: Whether each call changes the answer of the other.
        is_mirrored: Whether another kind has the same two calls of one function, and delays the other.
    """

    delayed: str
    rival: str
    shared: tuple[str, ...]
    has_same_payload: bool
    excludes: bool
    is_mutual: bool
    is_mirrored: bool

    @property
    def rank(self) -> tuple[object, ...]:
        """A lock is usually named after an argument, so the calls that share the fewest are the least protected."""
        protection = len(self.shared) + (not self.excludes) + (not self.is_mutual)
        return self.is_mirrored or self.has_same_payload, protection, not self.excludes


class _Move(NamedTuple):
    """A call that succeeds in some state, and the state after it."""

    call: Call
    after: Snapshot
    values: dict[str, str]


class ConflictFinder:
    """Searches the states that one machine's examples have reached. It uses only payloads that fit into any example."""

    def __init__(self, machine: Machine, planner: FaultPlanner) -> None:
        self._definition = Definition(machine)
        self._planner = planner
        self._random = Random(0)
        self._model_calls_left = FIRST_MODEL_CALLS
        self._seen_states = set[int]()
        self._writers = set[str]()
        self._found: dict[Conflict, CallSequence] = {}

    def learn(
        self, paths: Sequence[tuple[Path, list[Call]]], payloads: list[tuple[str, Any]], writers: Collection[str]
    ) -> None:
        """Search some states of an example. `writers` are the functions that have changed its model."""
        self._model_calls_left += MODEL_CALLS_PER_EXAMPLE
        self._writers.update(writers)
        states = list(self._new_states(paths))
        self._random.shuffle(states)
        for key, earlier in states:
            if self._model_calls_left <= 0:
                return
            self._seen_states.add(key)
            model = self._definition.new_model()  # the example's own would take these calls for part of its history
            self._search(CallSequence(earlier, model, payloads, clock=self._definition.clock))
            self._model_calls_left -= _cost_of(model)

    def races(self) -> list[CallSequence]:
        """Return one race of each kind, the most promising first."""
        kinds = sorted(self._found, key=lambda kind: (kind.rank, self._found[kind].cost))
        return [self._found[kind] for kind in kinds]

    def _new_states(self, paths: Sequence[tuple[Path, list[Call]]]) -> Iterator[tuple[int, list[Call]]]:
        """Yield a key for each state, and the calls that lead to it. A pickle would differ between processes."""
        changes, states = list[tuple[str, str]](), {hash(()): list[Call]()}
        for path, calls in paths:
            last = calls[-1]
            if self._planner.is_unrepeatable_final_call(last) or len(calls) > MAX_CALLS_BEFORE_A_RACE:
                break
            if path.changes_model:
                changes.append((path.function, key_of(last.generated)))
                states[hash(tuple(sorted(changes)))] = calls
        return ((key, calls) for key, calls in states.items() if key not in self._seen_states)

    def _search(self, earlier: CallSequence) -> None:
        model = earlier.model
        state = model.state_after(model.start, *earlier.calls)
        for first, second in self._pairs(list(self._moves(earlier, state))):
            changes_second = model.predict(first.after, second.call) != model.predict(state, second.call)
            changes_first = model.predict(second.after, first.call) != model.predict(state, first.call)
            if not (changes_first or changes_second):
                continue
            excludes = not (_succeeds(model, first.after, second.call) and _succeeds(model, second.after, first.call))
            has_same_payload = key_of(first.call.payload) == key_of(second.call.payload)
            for delayed, rival in ((first, second), (second, first)):
                functions = delayed.call.function.name, rival.call.function.name
                is_one_function = functions[0] == functions[1]
                kind = Conflict(
                    *functions,
                    shared=_shared_arguments(delayed, rival),
                    has_same_payload=is_one_function and has_same_payload,
                    excludes=excludes,
                    is_mutual=changes_first and changes_second,
                    is_mirrored=is_one_function and delayed is not first,
                )
                self._offer(kind, earlier._replace(calls=[*earlier.calls, delayed.call], rivals=(rival.call,)))

    def _offer(self, kind: Conflict, race: CallSequence) -> None:
        if race.is_better_than(self._found.get(kind)) and self._planner.can_follow(race):
            self._found[kind] = race

    def _moves(self, earlier: CallSequence, state: Snapshot) -> Iterator[_Move]:
        for function, known in self._planner.free_payloads.items():
            for payload in self._candidates(function, known, earlier) if function in self._writers else ():
                call = self._definition.unchecked_call(0, function, payload)
                call.called_ns = call.ended_ns = earlier.calls[-1].ended_ns if earlier.calls else 0
                with suppress(NoResult):
                    resolve(call, earlier.calls)
                    if _succeeds(earlier.model, state, call):
                        values = {str(name): repr(value) for name, value in arguments_of(call.payload).items()}
                        yield _Move(call, earlier.model.state_after(state, call), values)

    def _candidates(self, function: str, known: Mapping[str, Any], earlier: CallSequence) -> list[Any]:
        own = {key_of(payload): payload for name, payload in earlier.payloads if name == function}
        keys = self._some(list(own), PAYLOADS_PER_FUNCTION // 2)
        keys += self._some([key for key in known if key not in keys], PAYLOADS_PER_FUNCTION - len(keys))
        return [own[key] if key in own else known[key] for key in keys]

    def _pairs(self, moves: list[_Move]) -> Iterator[tuple[_Move, _Move]]:
        groups = defaultdict[object, list[tuple[_Move, _Move]]](list)
        for first, second in combinations_with_replacement(moves, 2):
            functions = first.call.function.name, second.call.function.name
            groups[functions, _shared_arguments(first, second)].append((first, second))
        for pairs in groups.values():
            yield from self._some(pairs, PAIRS_PER_KIND)

    def _some(self, items: list[Any], count: int) -> list[Any]:
        return self._random.sample(items, min(count, len(items)))


def _cost_of(model: Model) -> int:
    sizes = {call: len(key_of(call.payload)) for call in {call for _, call, _ in model.transitions}}
    return sum(1 + (len(state.data) + sizes[call]) // BYTES_PER_CALL for state, call, _ in model.transitions)


def _succeeds(model: Model, state: Snapshot, call: Call) -> bool:
    """Whether an unanswered call changes the state, and is not refused."""
    try:
        transition = model.apply(state, call)
    except BadRequest:  # no history has had this order
        return False
    return transition.state not in (None, state) and not isinstance(transition.lost_prediction, ApplicationError)


def _shared_arguments(move: _Move, other: _Move) -> tuple[str, ...]:
    """Between two functions a value counts under any name, because one's `source` is another's `account`."""
    if move.call.function.name == other.call.function.name:
        return tuple(sorted(name for name, value in move.values.items() if other.values.get(name) == value))
    return tuple(sorted(name for name, value in move.values.items() if value in other.values.values()))
