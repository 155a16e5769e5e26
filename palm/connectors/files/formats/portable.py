"""The options of a source and the conclusions about a CSV file, in forms that can be sent and stored.

They are part of a direct job's requests, and of the raw rows in journals.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import fields
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

from msgspec import Struct

from palm.connectors.files.formats.conventions import Survey
from palm.connectors.files.formats.csv_cells import Spellings
from palm.connectors.files.formats.csv_rows import FileDecisions
from palm.connectors.files.read_options import ReadOptions
from palm.errors import BadRequest

_CLASSES: tuple[Any, ...] = (bool, int, float, str, bytes, dict, list, Decimal, UUID, date, datetime, time, timedelta)
_COLUMN_TYPES = {cls.__name__: cls for cls in _CLASSES} | {f"{cls.__name__} | None": cls | None for cls in _CLASSES}
"""The values of `types=` that can be sent by name. Pickle would let a client run any code in a worker."""


class SpellingCounts(Struct, frozen=True):
    """The attributes of `Spellings`."""

    of_numbers: dict[str, int]
    of_untyped: dict[str, int]
    of_dates: dict[str, dict[str, int]]


class Conclusions(Struct, frozen=True):
    """The `FileDecisions` of a CSV file, for other workers."""

    quoting: bool | None = None
    spellings: SpellingCounts | None = None

    @classmethod
    def of(cls, decisions: FileDecisions) -> Conclusions:
        spellings = decisions.spellings
        if spellings is None:
            return cls(decisions.quoting)
        of_dates = {column: dict(counts) for column, counts in spellings.of_dates.items()}
        return cls(decisions.quoting, SpellingCounts(dict(spellings.of_numbers), dict(spellings.of_untyped), of_dates))

    def add_to(self, decisions: FileDecisions) -> None:
        if self.quoting is not None:
            decisions.quoting = self.quoting
        if self.spellings is not None:
            spellings = Spellings()
            spellings.of_numbers.update(self.spellings.of_numbers)
            spellings.of_untyped.update(self.spellings.of_untyped)
            spellings.of_dates = {column: Counter(counts) for column, counts in self.spellings.of_dates.items()}
            decisions.spellings = spellings

    def combined_with(self, other: Conclusions) -> Conclusions:
        quoting = other.quoting if self.quoting is None else self.quoting
        return Conclusions(quoting, self.spellings or other.spellings)

    def has(self, survey: Survey) -> bool:
        return (self.quoting if survey == "quoting" else self.spellings) is not None


def can_encode(options: ReadOptions) -> bool:
    return all(cls in _COLUMN_TYPES.values() for cls in options.types.values())


def encode_options(options: ReadOptions, direct_option: str = "direct=True") -> dict[str, Any]:
    """Raises BadRequest if a column has a type that a worker would not know."""
    names = {cls: name for name, cls in _COLUMN_TYPES.items()}
    for column, cls in options.types.items():
        if cls not in names:
            raise BadRequest(
                f"a direct job cannot send the type {cls!r} of the column {column!r} to its workers: declare it in the "
                f"function's type hint instead of types=, or omit {direct_option}"
            )
    values = {field.name: getattr(options, field.name) for field in fields(options)}
    if not options.select:  # a worker chooses how far to read ahead by whether this key exists
        del values["select"]
    return values | {"types": {column: names[cls] for column, cls in options.types.items()}}


def decode_options(values: dict[str, Any]) -> ReadOptions:
    types = {column: _COLUMN_TYPES[name] for column, name in values["types"].items()}
    arguments: dict[str, Any] = values | {"types": types}
    return ReadOptions(**arguments)
