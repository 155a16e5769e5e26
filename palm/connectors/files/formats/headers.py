"""The names of a file's columns, and how they match the fields of the function. These rules hold in every format."""

from __future__ import annotations

import re
from collections import Counter
from functools import lru_cache
from typing import Collection, Iterable, Sequence

import msgspec

from palm.errors import BadRequest

_BETWEEN_WORDS = re.compile(r"(?<=[^\W\d])_(?=.)|(?<=\d)_(?=\D)")
"""Matches the underscores that camel case omits. Those in `_id`, `type_` and `col_1_2` tell names apart."""


class FileHeader(msgspec.Struct, frozen=True):
    """The names of a file's columns, as it spells them. The workers of a direct job send it, and the journal stores it.

    Attributes:
        filled: The simplified names of the fields that its columns and folders fill.
    """

    file: str
    columns: tuple[str, ...]
    filled: tuple[str, ...]
    is_csv: bool = True

    def missing_from(self, other: FileHeader) -> list[str]:
        """Return the columns of this file that another lacks."""
        present, filled = set(other.columns), set(map(loose_name, other.filled))
        return [name for name in self.columns if name not in present and loose_name(name) not in filled]


def match_names(columns: Sequence[str], fields: Collection[str], *, splits_words: bool = True) -> list[str]:
    """Rename each column to the field that it fills. Raises BadRequest if several columns match a field equally well.

    An exact match comes first, then one that differs in case and spaces, such as `Unit Price` for `unit_price`, and
    then, with `splits_words`, one such as `UnitPrice`.
    """
    names = list(columns)
    for form in (simplified_name, loose_name) if splits_words else (simplified_name,):
        present = set(names)
        unfilled = {form(field): field for field in fields if field not in present}
        if unfilled:
            names = [name if name in fields else unfilled.get(form(name), name) for name in names]
    for field, count in Counter(names).items():
        if count > 1 and field in fields and field not in columns:
            rivals = " and ".join(repr(column) for column, name in zip(columns, names, strict=True) if name == field)
            raise BadRequest(
                f"{count} columns match the field {field!r} ({rivals:.200}): name the field exactly like one of them"
            )
    return names


@lru_cache(maxsize=4096)
def simplified_name(name: str) -> str:
    """Return a name without its case and spaces, such as `order_id` for `Order ID`."""
    return re.sub(r"[\s_-]+", "_", name.strip().casefold())


@lru_cache(maxsize=4096)  # a job meets the same names in each of its files
def loose_name(name: str) -> str:
    """Return the form that `Order ID`, `OrderId` and `order_id` share."""
    return _BETWEEN_WORDS.sub("", simplified_name(name))


def listed_columns(columns: Iterable[str], max_named: int = 10) -> str:
    """Return a phrase for a message, such as "the column 'id'"."""
    names = [f"{name!r:.80}" for name in columns]
    if len(names) == 1:
        return f"the column {names[0]}"
    more = f" and {len(names) - max_named} more" if len(names) > max_named else ""
    return f"the columns {', '.join(names[:max_named])}{more}"
