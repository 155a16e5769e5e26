"""A compact table of integers and repeated strings, with eight bytes per field. A recording has millions of rows."""

from __future__ import annotations

from array import array
from typing import Any, Callable, Generic, Iterable, Iterator, TypeVar

Row = TypeVar("Row", bound=tuple[Any, ...])


class Rows(Generic[Row]):
    """A compact list of named tuples of the type `kind`. The `words` argument lists the indices of the string
    fields.
    """

    __slots__ = ("_kind", "_numbers", "_places", "_width", "_words")

    def __init__(self, kind: type[Row], words: tuple[int, ...]) -> None:
        self._kind: Callable[..., Row] = kind
        self._width = len(kind.__annotations__)
        self._words = words
        self._numbers = array("q")
        self._places: dict[str, int] = {}

    def extend(self, rows: Iterable[Row]) -> None:
        places, words = self._places, self._words
        for row in rows:
            fields = list(row)
            for at in words:
                fields[at] = places.setdefault(fields[at], len(places))
            self._numbers.extend(fields)

    @property
    def bytes(self) -> int:
        return len(self._numbers) * self._numbers.itemsize

    def __len__(self) -> int:
        return len(self._numbers) // self._width

    def __iter__(self) -> Iterator[Row]:
        known, numbers, width = list(self._places), self._numbers, self._width
        for first in range(0, len(numbers), width):
            fields: list[Any] = numbers[first : first + width].tolist()
            for at in self._words:
                fields[at] = known[fields[at]]
            yield self._kind(*fields)
