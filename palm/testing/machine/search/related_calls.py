"""Chooses the calls that accompany a fault of the sweep: those that compete with its call, and those that read.

A race or a lost write shows only if they concern the same data. The model tells which calls affect each other. If it
cannot, as for a method that judges its result, the payload with the most equal arguments is chosen.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from palm.testing.machine.earlier_results import NoResult, pinned, resolve
from palm.testing.machine.history import Call, arguments_of
from palm.testing.machine.model import Model
from palm.testing.machine.snapshots import Snapshot

MAX_CANDIDATES = 8
"""How many of a function's most similar payloads are tried on the model."""


class RelatedCalls:
    """The payloads for the calls around the last of `calls`, the target. The `ids` arguments are ignored.

    Attributes:
        closing: The payload of each function's final call.
    """

    def __init__(
        self,
        calls: Sequence[Call],
        model: Model,
        payloads: Mapping[str, Sequence[Any]],
        ids: Mapping[str, Collection[str]],
        create_call: Callable[[str, Any], Call],
    ) -> None:
        self._calls, self._target = calls, calls[-1]
        self._model = model
        self._create_call = create_call
        self._ids = ids
        self._arguments = [self._arguments_of(call) for call in reversed(calls)]
        self._before = model.state_after(model.start, *calls[:-1])
        self._after = model.state_after(self._before, self._target)
        self._readers: list[Call] = []
        self.closing = {function: choices[0] for function, choices in payloads.items()}
        for function, choices in payloads.items():
            if candidates := self._candidates(function, choices, calls):
                reader = next(filter(self._sees_target, candidates), candidates[0])
                self._readers.append(reader)
                self.closing[function] = pinned(reader, calls)

    def rivals(self, function: str, payloads: Iterable[Any]) -> list[tuple[Any, bool]]:
        """Return the payloads to send during the target, each with whether it is likely to conflict with it."""
        earlier = self._calls[:-1]
        candidates = self._candidates(function, payloads, earlier)
        if not candidates:
            return []
        # The model shows no conflict between two payments of one order if both succeed, so the nearest always counts.
        chosen = dict.fromkeys([candidates[0], max(candidates, key=self._conflict)])
        is_same_function = function == self._target.function.name
        return [(pinned(call, earlier), is_same_function or any(self._conflict(call))) for call in chosen]

    def successors(self, function: str, payloads: Iterable[Any]) -> list[Any]:
        """Return a payload whose effect a late write of the target could undo, if there is one."""
        candidates = self._candidates(function, payloads, self._calls)
        if not candidates:
            return []
        best = max(candidates, key=lambda call: self._conflict(call)[::-1])
        may_write = self._model.state_after(self._after, best) != self._after or self._model.has_written(function)
        return [pinned(best, self._calls)] if may_write else []

    def followers(self, function: str, payloads: Iterable[Any]) -> list[Call]:
        """Return calls that could follow the target, the most similar first."""
        return self._candidates(function, payloads, self._calls)

    def _candidates(self, function: str, payloads: Iterable[Any], history: Sequence[Call]) -> list[Call]:
        distinct: dict[frozenset[object], Call] = {}
        for payload in payloads:
            call = self._create_call(function, payload)
            call.called_ns = self._target.called_ns
            with suppress(NoResult):
                resolve(call, history)
                distinct.setdefault(frozenset(self._arguments_of(call)), call)
        nearest = sorted(distinct.items(), key=lambda item: self._similarity(*item), reverse=True)
        return [call for _, call in nearest[:MAX_CANDIDATES]]

    def _similarity(self, own: frozenset[object], call: Call) -> list[int]:
        return [self._target in call.sources, *(len(own & arguments) for arguments in self._arguments)]

    def _sees_target(self, call: Call) -> bool:
        return self._model.predict(self._before, call) != self._model.predict(self._after, call)

    def _conflict(self, call: Call) -> tuple[bool, bool]:
        """Return whether the order of this call and the target matters, and whether the final calls see its effect."""
        model = self._model
        first = model.state_after(self._before, call)
        answers = self._final_answers(model.state_after(self._after, call))
        has_order = (
            self._sees_target(call)
            or model.predict(first, self._target) != model.predict(self._before, self._target)
            or answers != self._final_answers(model.state_after(first, self._target))
        )
        return has_order, answers != self._final_answers(self._after)

    def _final_answers(self, state: Snapshot) -> list[object]:
        return [self._model.predict(state, reader) for reader in self._readers]

    def _arguments_of(self, call: Call) -> set[object]:
        """A value also counts without its name, because one function's `source` is another's `account`."""
        ids = self._ids[call.function.name]
        named = {name: repr(value) for name, value in arguments_of(call.payload).items() if name not in ids}
        return {*named.items(), *named.values()}
