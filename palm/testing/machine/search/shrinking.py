"""Shrinks the steps of a failed example.

Hypothesis would shrink the random choices behind the steps, and needs hundreds of simulations to learn which of them
matter. Deleting calls and faults needs a few dozen.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import groupby, islice, takewhile
from typing import Any, NamedTuple

from palm.testing.machine.history import arguments_of, key_of
from palm.testing.machine.planned_calls import CLIENTS
from palm.testing.machine.search.samples import Samples
from palm.testing.machine.search.steps import WAIT, Failure, Replay, Step, payloads_in
from palm.testing.machine.step_faults import LAST_OPPORTUNITY, StepFault

MAX_RUNS = 400
"""Ends shrinking within a few minutes. Most failures need a tenth of this."""
SIMPLE_PAYLOADS = 2
"""How many of a function's simplest payloads are tried. A lost write shows only with two different values."""
MAX_CALLS_FOR_RACE = 4
MAX_SHORT_FAULT_S = 4
"""A longer fault often matters only because it causes a second run. A kill does that too, and is easier to follow."""


class _Call(NamedTuple):
    """A planned call. Neighbours with the same `group` start in one step."""

    group: int
    client: int
    function: str
    payload: Any
    fault: StepFault | None


@dataclass(frozen=True)
class _Example:
    """Steps in which each call is an item of its own."""

    seed: int
    closing: dict[str, Any]
    items: list[_Call | Step]

    @classmethod
    def of(cls, steps: list[Step]) -> _Example:
        items: list[_Call | Step] = []
        for group, (name, arguments) in enumerate(steps):
            if arguments.get("calls"):
                items += [_Call(group, *call) for call in arguments["calls"]]
            else:
                items.append(("make_calls", {"calls": []}) if name == "begin" else (name, arguments))
        return cls(steps[0][1]["seed"], steps[0][1]["closing"], items)

    def steps(self) -> list[Step]:
        steps: list[Any] = []
        for group, items in groupby(self.items, lambda item: item.group if isinstance(item, _Call) else None):
            if group is None:
                steps += items
            else:
                steps.append(("make_calls", {"calls": [call[1:] for call in items]}))
        first_calls = steps.pop(0)[1]["calls"] if steps and steps[0][0] == "make_calls" else []
        return [("begin", {"seed": self.seed, "calls": first_calls, "closing": self.closing}), *steps]

    @property
    def calls(self) -> dict[int, _Call]:
        return {index: item for index, item in enumerate(self.items) if isinstance(item, _Call)}

    def with_item(self, index: int, item: _Call | Step) -> _Example:
        return replace(self, items=[*self.items[:index], item, *self.items[index + 1 :]])

    def without(self, start: int, end: int) -> _Example:
        return replace(self, items=self.items[:start] + self.items[end:])

    def without_faults(self) -> _Example:
        items: list[_Call | Step] = []
        for item in self.items:
            if isinstance(item, _Call):
                items.append(item._replace(fault=None))
            elif item[0] == WAIT:
                items.append((WAIT, {"seconds": item[1]["seconds"]}))
        return replace(self, items=items)

    def with_payload(self, function: str, old: str, new: object) -> _Example:
        """Replace each payload of a function whose key is `old`."""
        example = self
        for index, call in self.calls.items():
            if call.function == function and key_of(call.payload) == old:
                example = example.with_item(index, call._replace(payload=new))
        if key_of(self.closing[function]) == old:
            example = replace(example, closing=self.closing | {function: new})
        return example


def shrink(failure: Failure, replay: Replay, samples: Mapping[str, Samples], fault_kinds: set[str]) -> Failure:
    """Return the smallest example found that fails with the same class of exception on the same line."""
    return _Shrinker(failure, replay, samples, fault_kinds).run()


class _Shrinker:
    def __init__(self, failure: Failure, replay: Replay, samples: Mapping[str, Samples], kinds: set[str]) -> None:
        self._failure = failure
        self._replay = replay
        self._samples = samples
        self._kinds = kinds
        self._best = _Example.of(failure.steps)
        self._tried = {repr(self._best.steps())}

    def run(self) -> Failure:
        self._try(self._best.without_faults())  # recovering from faults is most of a run's cost
        before = None
        while before is not self._best:
            before = self._best
            self._delete_items()
            # Each pass yields changes of the best example so far, which may improve between any two.
            for candidates in (self._fewer_faults(), self._races(), self._simpler_payloads(), self._simpler_timing()):
                for candidate in candidates:
                    self._try(candidate)
        return self._failure

    def _try(self, example: _Example) -> None:
        steps = example.steps()
        if repr(steps) in self._tried or len(self._tried) > MAX_RUNS:
            return
        self._tried.add(repr(steps))
        outcome = self._replay(steps)
        if isinstance(outcome, Failure) and outcome.origin == self._failure.origin:
            self._best, self._failure = example, outcome

    def _delete_items(self) -> None:
        """Delete ever shorter runs of items, from the end, because that leaves the timing of the others alone."""
        size = len(self._best.items)
        while size:
            size //= 2
            for end in range(len(self._best.items), 0, -max(size, 1)):
                self._try(self._best.without(max(0, end - max(size, 1)), end))

    def _fewer_faults(self) -> Iterator[_Example]:
        for index, call in self._best.calls.items():
            yield self._best.with_item(index, call._replace(fault=None))
            fault = self._best.calls[index].fault
            if fault is not None and fault[1] > MAX_SHORT_FAULT_S and "kill" in self._kinds:
                yield self._best.with_item(index, call._replace(fault=("kill", 0, fault[2])))
        # A rule's fault needs many calls to fill the time before it, and a fault inside a function needs none.
        start = self._best
        for index, item in enumerate(start.items):
            fault = _fault_inside_function(item)
            if fault is None or fault[0] not in self._kinds:
                continue
            rest = start.without(index, index + 1)
            for position, call in reversed(rest.calls.items()):
                if call.fault is None and self._best is start:
                    yield rest.with_item(position, call._replace(fault=fault))

    def _races(self) -> Iterator[_Example]:
        """Repeat a call on another client in place of all faults, since a failure without any is easier to follow."""
        start, plain = self._best, self._best.without_faults()
        has_faults = len(plain.items) < len(start.items) or any(call.fault for call in start.calls.values())
        if not has_faults or len(plain.items) > MAX_CALLS_FOR_RACE:
            return
        for index, call in plain.calls.items():
            if self._samples[call.function].is_free and self._best is start:
                twins = [call._replace(group=-1, client=client) for client in (0, 1)]
                yield replace(plain, items=[*plain.items[:index], *twins])

    def _simpler_payloads(self) -> Iterator[_Example]:
        calls = [call for call in reversed(payloads_in(self._best.steps())) if self._samples[call[0]].is_free]
        simplest = self._best  # a key that several calls share can change only in all of them at once
        for function, payload in calls:
            first, *_ = self._samples[function].payloads.values()
            simplest = simplest.with_payload(function, key_of(payload), first)
        yield simplest
        for function, payload in calls:
            for simpler in _simpler_than(payload, self._samples[function]):
                yield self._best.with_payload(function, key_of(payload), simpler)

    def _simpler_timing(self) -> Iterator[_Example]:
        yield replace(self._best, seed=0)
        in_turn = [item._replace(group=0, client=0) if isinstance(item, _Call) else item for item in self._best.items]
        yield replace(self._best, items=in_turn)
        for index in self._best.calls:
            for client in range(CLIENTS):
                if client < self._best.calls[index].client:
                    yield self._best.with_item(index, self._best.calls[index]._replace(client=client))
            if earlier := self._best.calls.get(index - 1):
                yield self._best.with_item(index, self._best.calls[index]._replace(group=earlier.group))


def _simpler_than(payload: object, samples: Samples) -> Iterator[object]:
    """Yield the simplest samples, and then for each argument the simplest sample that differs only in that."""
    simpler = [samples.payloads[text] for text in takewhile(key_of(payload).__ne__, samples.payloads)]
    yield from simpler[:SIMPLE_PAYLOADS]
    arguments = arguments_of(payload)
    for name, value in arguments.items():
        alike = (other for other in simpler if key_of(arguments_of(other) | {name: value}) == key_of(arguments))
        yield from islice(alike, 1)


def _fault_inside_function(item: _Call | Step) -> StepFault | None:
    if item[0] in ("crash", "restart"):
        return "kill", 0, LAST_OPPORTUNITY
    return ("pause", 8, 0) if item[0] == "freeze" else None
