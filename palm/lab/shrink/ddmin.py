"""Delta debugging: reduces a failing set of items until no single item can be removed.

See Zeller and Hildebrandt, "Simplifying and isolating failure-inducing input" (2002). Subsets are tried before
complements.
"""

from __future__ import annotations

from typing import Callable, Sequence, TypeVar

T = TypeVar("T")
First = Callable[[Sequence[Sequence[T]]], int | None]
"""A function that tests several subsets of the items, and returns the index of the first that still fails, or None."""


def fewest(items: Sequence[T], first: First[T]) -> Sequence[T]:
    """Return a failing selection of `items` from which no single item can be removed.

    `items` must fail. The result keeps their order, and is either `items` or a selection that `first` reported as
    failing. If the items are independent, this takes about 2 log2(n) steps per relevant item.
    """
    if not items or first([[]]) is not None:
        return []
    parts = 2
    while len(items) > 1:
        chunks = _split(items, parts)
        rests = [_without(chunks, number) for number in range(len(chunks))] if parts > 2 else []
        found = first([*chunks, *rests])
        if found is None:
            if parts >= len(items):
                break
            parts = min(len(items), 2 * parts)
        elif found < len(chunks):
            items, parts = chunks[found], 2
        else:
            items, parts = rests[found - len(chunks)], max(parts - 1, 2)
    return items


def _split(items: Sequence[T], parts: int) -> list[Sequence[T]]:
    ends = [len(items) * number // parts for number in range(parts + 1)]
    return [items[start:end] for start, end in zip(ends, ends[1:], strict=False)]


def _without(chunks: Sequence[Sequence[T]], number: int) -> list[T]:
    return [item for at, chunk in enumerate(chunks) if at != number for item in chunk]
