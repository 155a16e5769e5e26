"""Tree reduction for a reduce function that runs in another process.

Each round folds many groups of up to `FAN_IN` adjacent values concurrently, so thousands of messages need only a few
round trips. Because the function is associative, the result equals that of the sequential fold in
`palm.core.reduction.folding`.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar

from palm.core.reduction.folding import MAX_KEYS, MAX_SPAN, Folded

FAN_IN = 32
"""Maximum number of values that one call folds. A larger number would reduce parallelism."""

K = TypeVar("K", bound=Hashable)
Row = tuple[bytes, ...]
"""Two or more values that one call folds from left to right."""


class Lists(Generic[K]):
    """Folds each of several lists into a single value. A failure in one list does not affect the others."""

    def __init__(self, lists: Mapping[K, Sequence[bytes]]) -> None:
        self._lists: dict[K, Sequence[bytes]] = dict(lists)
        self.failed: dict[K, object] = {}
        """The failure of each list that could not be folded."""

    @property
    def values(self) -> dict[K, bytes]:
        return {key: values[0] for key, values in self._lists.items()}

    def rows(self) -> list[Row]:
        """Return the groups of values to fold in the next round, or an empty list when finished."""
        return [row for values in self._lists.values() for row in _rows(values) if len(row) > 1]

    def take(self, results: Sequence[object]) -> None:
        """Record the results for the last `rows()`. A result that is not bytes describes a failure."""
        left = iter(results)
        for key, values in list(self._lists.items()):
            folded = [next(left) if len(row) > 1 else row[0] for row in _rows(values)]
            good = [one for one in folded if isinstance(one, bytes)]
            if len(good) == len(folded):
                self._lists[key] = good
            else:
                self.failed[key] = next(one for one in folded if not isinstance(one, bytes))
                del self._lists[key]


def _rows(values: Sequence[bytes]) -> list[Row]:
    return [tuple(values[i : i + FAN_IN]) for i in range(0, len(values), FAN_IN)]


@dataclass(slots=True, eq=False)
class _Piece:
    """A node of the reduction tree."""

    run: Folded
    parts: Sequence[_Piece] = ()
    """The child nodes that were folded to make this one. Empty for a single message."""
    fan: int = FAN_IN
    """Maximum size of the group that this node starts. It is halved after each failure, to find the failing message."""
    follows: bool = False
    """Whether this tree node may not start a group, and may only be folded into the preceding node, which is known to
    be good.
    """


class FoldRuns:
    """Folds messages into as few partial results as possible, under the same limits as
    `palm.core.reduction.folding.Folding`.
    """

    def __init__(self, messages: Sequence[tuple[int, Mapping[bytes, bytes]]], *, every: int, limit_bytes: int) -> None:
        """Start a reduction. `messages` holds each message's sequence number and its values by key, in sequence
        order.
        """
        self._every = every
        self._limit_bytes = limit_bytes
        self._groups = [[_Piece(_run_of(sequence, dict(values)))] for sequence, values in messages]
        """The current tree nodes, grouped by which ones are folded together in this round."""

    @property
    def runs(self) -> list[Folded]:
        return [piece.run for group in self._groups for piece in group]

    def rows(self) -> list[Row]:
        """Return the groups of values to fold in the next round, or an empty list when finished."""
        while self._group():
            rows = [row for group in self._groups for row in _by_key(group).values() if len(row) > 1]
            if rows:
                return rows
            self.take([])  # the grouped pieces have no key in common
        return []

    def take(self, results: Sequence[object]) -> list[tuple[int, object]]:
        """Record the results for the last `rows()`. A result that is not bytes describes a failure.

        Returns the sequence number and the failure of each message that cannot be folded.
        """
        left = iter(results)
        failed: list[tuple[int, object]] = []
        pieces: list[_Piece] = []
        for group in self._groups:
            if len(group) == 1:
                pieces += group
                continue
            values: dict[bytes, bytes] = {}
            bad: list[object] = []
            for key, row in _by_key(group).items():
                result = next(left) if len(row) > 1 else row[0]
                if isinstance(result, bytes):
                    values[key] = result
                else:
                    bad.append(result)
            if not bad:
                pieces.append(_Piece(_joined(group, values), group, group[0].fan))
                continue
            first, *others = group
            if len(others) == 1 and not others[0].parts:
                failed.append((others[0].run.first, bad[0]))
                others = []
            elif len(others) == 1:
                others = list(others[0].parts)
            first.fan = max(2, (len(others) + 1) // 2)
            for piece in others:
                piece.follows = True
            pieces += [first, *others]
        self._groups = [[piece] for piece in pieces]
        return failed

    def _group(self) -> bool:
        """Form the groups for the next round. Return False if no further nodes can be combined."""
        groups: list[list[_Piece]] = []
        size = keys = 0
        for [piece] in self._groups:
            size, keys = size + piece.run.size_bytes, keys + len(piece.run.values)
            continues = (
                bool(groups) and size <= self._limit_bytes and keys <= MAX_KEYS and self._continues(groups[-1], piece)
            )
            if continues and not groups[-1][0].follows and len(groups[-1]) < groups[-1][0].fan:
                groups[-1].append(piece)
            else:
                piece.follows = piece.follows and continues
                groups.append([piece])
                size, keys = piece.run.size_bytes, len(piece.run.values)
        self._groups, before = groups, len(self._groups)
        return len(groups) < before

    def _continues(self, group: Sequence[_Piece], piece: _Piece) -> bool:
        last, run = group[-1].run, piece.run
        return (
            last.first + last.count == run.first
            and not (self._every and run.first % self._every == 0)
            and run.first + run.count - group[0].run.first <= MAX_SPAN
        )


def _by_key(group: Sequence[_Piece]) -> dict[bytes, Row]:
    rows: dict[bytes, list[bytes]] = {}
    for piece in group:
        for key, value in piece.run.values.items():
            rows.setdefault(key, []).append(value)
    return {key: tuple(row) for key, row in rows.items()}


def _run_of(sequence: int, values: dict[bytes, bytes]) -> Folded:
    return Folded(sequence, 1, values, dict.fromkeys(values, sequence), _size(values))


def _joined(group: Sequence[_Piece], values: dict[bytes, bytes]) -> Folded:
    firsts: dict[bytes, int] = {}
    for piece in reversed(group):
        firsts |= piece.run.firsts
    return Folded(group[0].run.first, sum(piece.run.count for piece in group), values, firsts, _size(values))


def _size(values: Mapping[bytes, bytes]) -> int:
    return sum(len(key) + len(value) + 16 for key, value in values.items())
