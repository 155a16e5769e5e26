"""`Events`, a batch of a stream's events that is stored by column.

Most steps need only a few fields of each event. With a list for each field, such a step is one call of a built-in
function, and no Python code runs for each event. A subset of a batch is given as `Indexes`.
"""

from __future__ import annotations

import re
from itertools import compress
from operator import itemgetter
from typing import Iterable, Sequence, TypeVar

import msgspec
from msgspec.structs import astuple

from palm.errors import LateEvent, PalmError
from palm.payloads.declared import StringForm
from palm.wire.source_record import NO_RECORD, Record

Value = TypeVar("Value")

Indexes = Sequence[int]
"""Positions in a batch, in ascending order. A `range` is much faster than a list."""


POSTPONED = PalmError("the event is waiting for a later batch")
"""The "error" of an event that a stage has left for a later batch, because the current one was taking too long."""

LATER_WINDOWS = "_later_windows"
"""The attribute of a window's `LateEvent` that has the number of windows in which the event counts nevertheless."""

ALL_WINDOWS = 1_000_000
POSTPONED_COUNTED = LateEvent(f"the event is waiting (it counts only in {ALL_WINDOWS} later windows; none is left)")
"""Like `POSTPONED`, for an event that is already in its windows, and has yet to advance the watermark. It is stored as
a late event that misses no window, so that it is not counted again.
"""
vars(POSTPONED_COUNTED)[LATER_WINDOWS] = ALL_WINDOWS


class Numbered(msgspec.Struct, frozen=True):
    """Stands for the id that consists of `prefix` and the event's sequence number. Most such ids are never read."""

    prefix: str


class Events(msgspec.Struct):
    """Events that are passing through the route of a stream. All the lists have the same length.

    The columns from `keys` on are filled by the stage that is processing the events.
    """

    sequences: list[int | None] = []
    """The sequence number of the source message that produced the event, or None for the result of a window."""
    ids: list[str | Numbered] = []
    payloads: list[bytes] = []
    records: list[Record] = []
    """The record of the source message, with a line that is relative to its sequence number."""
    forms: list[str] = []
    """For an event from the source, how a string in its payload is encoded."""
    counted: list[int | None] = []
    """For a late event that is being replayed, the number of its windows in which it has already been counted."""
    ranks: list[int | None] = []
    """Set once the event has left the last stateful stage. See `palm.named_jobs.ranks`."""
    origins_us: list[int | None] = []
    """If the event comes from a window, that window's start. If it comes from a timed stage, the time of its step."""
    keys: list[bytes] = []
    times_us: list[int] = []
    errors: list[PalmError | None] = []

    def __len__(self) -> int:
        return len(self.payloads)

    @property
    def size_bytes(self) -> int:
        return sum(map(len, self.payloads))

    def add(
        self,
        sequences: Iterable[int | None],
        ids: Iterable[str | Numbered],
        payloads: Sequence[bytes],
        records: Sequence[Record] = (),
        forms: str = "",
        counted: int | None = None,
        ranks: Sequence[int | None] = (),
        origins_us: Sequence[int | None] = (),
    ) -> None:
        """Append events that no stage is processing yet."""
        count = len(payloads)
        self.sequences += sequences
        self.ids += ids
        self.payloads += payloads
        self.records += records or [NO_RECORD] * count
        self.forms += forms or [StringForm.OTHER] * count
        self.counted += [counted] * count
        self.ranks += ranks or [None] * count
        self.origins_us += origins_us or [None] * count
        self.keys += [b""] * count
        self.times_us += [0] * count
        self.errors += [None] * count

    def __add__(self, other: Events) -> Events:
        """Concatenate two batches. If one of them is empty, the result is the other, and not a copy."""
        if not (self and other):
            return self or other
        return Events(*(first + second for first, second in zip(astuple(self), astuple(other), strict=True)))

    def select(self, indexes: Indexes) -> Events:
        return Events(*(list(pick(column, indexes)) for column in astuple(self)))

    def pop_first(self, count: int) -> Events:
        first = Events(*(column[:count] for column in astuple(self)))
        for column in astuple(self):
            del column[:count]
        return first

    def postpone(self, indexes: Iterable[int]) -> None:
        """Leave these events for a later batch, unless they have failed."""
        for index in indexes:
            if self.errors[index] is None:
                self.errors[index] = POSTPONED_COUNTED if self.counted[index] == ALL_WINDOWS else POSTPONED

    def in_source_order(self) -> Events:
        """Return the events sorted by message, and the parts of a message by the numbers in their ids."""

        def position(index: int) -> tuple[int, list[int]]:
            return self.sequences[index] or 0, list(map(int, re.findall(r"#(\d+)", self.id_at(index))))

        return self.select(sorted(range(len(self)), key=position))

    def id_at(self, index: int) -> str:
        id = self.ids[index]
        return id if isinstance(id, str) else f"{id.prefix}{self.sequences[index]}"

    def ids_at(self, indexes: Indexes) -> list[str]:
        pairs = zip(pick(self.ids, indexes), pick(self.sequences, indexes), strict=True)
        return [id if isinstance(id, str) else f"{id.prefix}{sequence}" for id, sequence in pairs]

    def forms_at(self, indexes: Indexes) -> str:
        """Return the value of `Inputs.forms` for some of the events."""
        forms = "".join(pick(self.forms, indexes))
        return "" if forms == StringForm.OTHER * len(forms) else forms


def where(conditions: Sequence[object]) -> Indexes:
    """Return the indexes of the true values."""
    indexes = range(len(conditions))
    return indexes if all(conditions) else list(compress(indexes, conditions))


def is_uniform(column: list[Value]) -> bool:
    """Return whether all the values are equal. This is fastest if they are the same object."""
    return column[:1] * len(column) == column


def pick(column: Sequence[Value], indexes: Indexes) -> Sequence[Value]:
    if isinstance(indexes, range):
        return column[indexes.start : indexes.stop]
    return itemgetter(*indexes)(column) if len(indexes) > 1 else [column[index] for index in indexes]


def put(column: list[Value], indexes: Indexes, values: Sequence[Value]) -> None:
    """Store the values at the first `len(values)` indexes."""
    indexes = indexes[: len(values)]
    if isinstance(indexes, range):
        column[indexes.start : indexes.stop] = values[: len(indexes)]
    else:
        for index, value in zip(indexes, values, strict=False):
            column[index] = value
