"""Delta debugging: reduces a set of items that causes a failure, until removing any single item makes the failure
disappear.

See Zeller and Hildebrandt, "Simplifying and isolating failure-inducing input" (2002). Each round splits the items into
chunks, and first tests each chunk alone. The round then tests each chunk's complement, which is all the items except
that chunk.
"""

from __future__ import annotations

from typing import Callable, Sequence, TypeVar

T = TypeVar("T")
FirstFailing = Callable[[Sequence[Sequence[T]]], int | None]
"""A function that tests several subsets of the items. The function returns the index of the first subset that still
causes the failure, or None if no subset does.
"""


def minimize(items: Sequence[T], first_failing: FirstFailing[T]) -> Sequence[T]:
    """Return a minimal subset of `items` that still causes the failure. Removing any single item from the subset makes
    the failure disappear.

    The full list `items` must cause the failure. The result keeps the order of `items`. The result is either the full
    list or a subset that the test function `first_failing` reported as failing. If the items are independent, the
    search takes about 2 log2(n) tests for each item that the failure needs.
    """
    if not items or first_failing([[]]) is not None:
        return []
    parts = 2
    while len(items) > 1:
        chunks = _split(items, parts)
        complements = [_without(chunks, number) for number in range(len(chunks))] if parts > 2 else []
        index = first_failing([*chunks, *complements])
        if index is None:
            if parts >= len(items):
                break
            parts = min(len(items), 2 * parts)
        elif index < len(chunks):
            items, parts = chunks[index], 2
        else:
            items, parts = complements[index - len(chunks)], max(parts - 1, 2)
    return items


def _split(items: Sequence[T], parts: int) -> list[Sequence[T]]:
    ends = [len(items) * number // parts for number in range(parts + 1)]
    return [items[start:end] for start, end in zip(ends, ends[1:], strict=False)]


def _without(chunks: Sequence[Sequence[T]], number: int) -> list[T]:
    return [item for index, chunk in enumerate(chunks) if index != number for item in chunk]
