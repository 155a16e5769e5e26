"""The records that a file's reader returns from one call."""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from typing import Any, Callable, Iterator, Mapping, NamedTuple, Sequence

import msgspec

from palm.named_jobs.unreadable import Unreadable


class Block(NamedTuple):
    """Consecutive records of a file. `lines` has the line on which each begins, or None if the file is one record."""

    lines: Sequence[Any]
    records: Sequence[bytes | Unreadable]

    @classmethod
    def of(cls, records_by_line: Mapping[Any, bytes | Unreadable]) -> Block:
        return cls(list(records_by_line), list(records_by_line.values()))


@dataclass(slots=True)
class ColumnRows(Sequence[bytes]):
    """Rows that are held by column, and are encoded as JSON only when one is needed.

    Attributes:
        classes: The class of all values of each column, or None if that is not known.
        record_class: Takes the cells of a row, and returns an object that msgspec encodes as the row.
        chars: The length of the rows' text in their file.
        decoded: For some columns of text, by name, the dates or times that decoding their JSON would give.
    """

    names: list[str]
    columns: list[Sequence[Any]]
    classes: list[type | None]
    record_class: Callable[..., Any]
    chars: int
    decoded: dict[str, Sequence[Any]] = field(default_factory=dict)

    def __len__(self) -> int:
        return len(self.columns[0])

    def __iter__(self) -> Iterator[bytes]:
        return map(msgspec.json.Encoder().encode, map(self.record_class, *self.columns))

    def __getitem__(self, index: Any) -> Any:
        cells = [column[index] for column in self.columns]
        if isinstance(index, slice):
            return replace(self, columns=cells, decoded={name: values[index] for name, values in self.decoded.items()})
        return msgspec.json.encode(self.record_class(*cells))


def record_class_for(names: Sequence[str]) -> Callable[..., Any] | None:
    """Return a class that takes the cells of a row, and that msgspec encodes as an object with these different names.

    Returns None if a name needs escapes in JSON, which msgspec refuses.
    """
    if re.search(r'["\\\0-\x1f]', "".join(names)):
        return None
    renamed = {f"cell_{index}": name for index, name in enumerate(names)}
    return msgspec.defstruct("Record", list(renamed), rename=renamed, gc=False)
