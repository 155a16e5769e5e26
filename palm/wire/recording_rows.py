"""A compact table of integers and repeated strings, with eight bytes per field. The table must be compact because a
recording of a run can have millions of rows.
"""

from __future__ import annotations

from array import array
from typing import Any, Callable, Generic, Iterable, Iterator, TypeVar, get_type_hints

Row = TypeVar("Row", bound=tuple[Any, ...])


class Rows(Generic[Row]):
    """A compact list of named tuples of the type `kind`, whose fields are integers and strings."""

    def __init__(self, kind: type[Row]) -> None:
        self._kind: Callable[..., Row] = kind
        self._width = len(kind.__annotations__)
        self._string_fields = [index for index, hint in enumerate(get_type_hints(kind).values()) if hint is str]
        self._numbers = array("q")
        self._string_ids: dict[str, int] = {}

    def extend(self, rows: Iterable[Row]) -> None:
        string_ids, string_fields = self._string_ids, self._string_fields
        for row in rows:
            fields = list(row)
            for index in string_fields:
                fields[index] = string_ids.setdefault(fields[index], len(string_ids))
            self._numbers.extend(fields)

    def __len__(self) -> int:
        return len(self._numbers) // self._width

    def __iter__(self) -> Iterator[Row]:
        strings, numbers, width = list(self._string_ids), self._numbers, self._width
        for first in range(0, len(numbers), width):
            fields: list[Any] = numbers[first : first + width].tolist()
            for index in self._string_fields:
                fields[index] = strings[fields[index]]
            yield self._kind(*fields)
