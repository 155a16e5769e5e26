"""Searches for an order of overlapping operations in which each one gives its recorded result.

This is the search of Wing and Gong (1993) with the memoization of Lowe (2017). It knows nothing about the operations
except when they began and ended, so it serves both the store's checker and `ModelMachine`. It is limited by a number of
steps and not by time, which keeps its result deterministic.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from itertools import chain
from math import inf
from typing import Generic, NamedTuple, Protocol, TypeVar


class Timed(Protocol):
    """An operation. If `returned` is None, it may have taken effect at any time after `called`, or never."""

    @property
    def called(self) -> int: ...

    @property
    def returned(self) -> int | None: ...


AnyOperation = TypeVar("AnyOperation", bound=Timed)
State = TypeVar("State", bound=Hashable)


class SearchResult(NamedTuple, Generic[AnyOperation]):
    """`holds` is None if the search reached its limit. `last` ends the longest valid order that it found."""

    holds: bool | None
    last: AnyOperation | None = None


def find_order(
    operations: Sequence[AnyOperation],
    start: State,
    apply: Callable[[State, AnyOperation], State | None],
    steps: int,
    *,
    defers_unanswered: bool = False,
    alternatives: Callable[[State, AnyOperation], Iterable[State | None]] = lambda state, operation: (),
) -> SearchResult[AnyOperation]:
    """Decide whether the operations are linearizable, with about `steps` calls of `apply`.

    `apply` returns the state after an operation, or None if the operation cannot give its result in the given state.
    If an operation can have other effects, `alternatives` yields such a value for each, which also counts as a step.
    Operations whose times touch count as overlapping.

    Operations are tried in the order of their calls, which explains a long valid history soonest. If the search
    `defers_unanswered` ones until nothing else fits, it refutes a short history far sooner instead.
    """
    # A set of operations is a bit mask. In this order, the lowest missing bit is the next operation to return.
    numbered = sorted(enumerate(operations), key=lambda item: inf if item[1].returned is None else item[1].returned)
    ordered = [operation for _, operation in numbered]
    call_order = [(operation.called, number) for number, operation in numbered]
    called_before = _called_before_each_return(ordered)
    required = (1 << len(called_before)) - 1
    visited = set[tuple[int, State]]()
    first_visits = {(0, start): 0}

    def is_new(done: int, state: State) -> bool:
        if (done, state) in visited:
            return False
        visited.add((done, state))
        if not defers_unanswered:
            return True
        # Getting here with fewer operations of unknown outcome has left more choices, so that visit covers this one.
        first = first_visits.setdefault((done & required, state), done)
        return first == done or first & done != first

    def extend(done: int, state: State, candidates: int) -> Iterator[tuple[int, State, AnyOperation]]:
        nonlocal steps
        for index in sorted(_indexes_in(candidates), key=call_order.__getitem__):
            operation = ordered[index]
            for after in chain([apply(state, operation)], alternatives(state, operation)):
                steps -= 1
                if after is not None and is_new(done | 1 << index, after):
                    yield done | 1 << index, after, operation

    def successors(done: int, state: State) -> Iterator[tuple[int, State, AnyOperation]]:
        candidates = called_before[_lowest_index(~done)] & ~done
        deferred = candidates & ~required if defers_unanswered else 0
        yield from extend(done, state, candidates & ~deferred)
        yield from list(extend(done, state, deferred))  # visit each alone before any combination

    if not required:
        return SearchResult(True)
    path = [successors(0, start)]
    longest, last = 0, None
    while path:
        successor = next(path[-1], None)
        if steps < 0:
            return SearchResult(None, last)
        if successor is None:
            path.pop()
            continue
        done, state, operation = successor
        if done & required == required:
            return SearchResult(True)
        if len(path) > longest:
            longest, last = len(path), operation
        path.append(successors(done, state))
    return SearchResult(False, last)


def _called_before_each_return(ordered: Sequence[Timed]) -> list[int]:
    """For each operation that has returned, return the set of those that had been called by then."""
    waiting = sorted(range(len(ordered)), key=lambda index: ordered[index].called, reverse=True)
    called, masks = 0, []
    for operation in ordered:
        if operation.returned is None:
            break
        while waiting and ordered[waiting[-1]].called <= operation.returned:
            called |= 1 << waiting.pop()
        masks.append(called)
    return masks


def _indexes_in(mask: int) -> Iterator[int]:
    while mask:
        yield _lowest_index(mask)
        mask &= mask - 1


def _lowest_index(mask: int) -> int:
    return (mask & -mask).bit_length() - 1
