"""Converts the cells of many CSV rows at once, column by column.

`CellParser` defines the value of a cell. The shortcuts here give the same values for the usual spellings without
running Python code for each cell, and leave any other column to it.
"""

from __future__ import annotations

import re
from collections import deque
from contextlib import suppress
from datetime import date, datetime, time
from decimal import Decimal, InvalidOperation
from enum import Enum
from itertools import chain, compress
from types import GenericAlias
from typing import Any, Callable, Collection, NamedTuple, Sequence, get_args

import msgspec

from palm.connectors.files.formats.csv_cells import (
    AMBIGUOUS_NUMBER,
    NUMBER_KINDS,
    CellParser,
    Spellings,
    is_text_field,
)
from palm.connectors.files.formats.csv_numbers import EXACT_LIMITS
from palm.connectors.files.formats.csv_writer import mark_nulls
from palm.connectors.files.read_options import ReadOptions
from palm.named_jobs.row_values import NANOSECONDS, TIME_KINDS, decode_exactly, encode_exactly
from palm.payloads.column_types import Field, kind_of, scalars_in

_MISREAD = {
    int: re.compile(r"e|E|\.(?:0*[1-9]|(?<=\d{16}\.))"),  # rounded to a float first
    float: re.compile(r"(?m)n|N|-0$"),  # NaN and infinity become null, and -0 loses its sign
    Decimal: re.compile(r"(?m)n|N|_|-0$"),  # Python's own spellings, such as sNaN and 1__0, are accepted
    bool: re.compile("-"),
}
"""For each type, finds the cells, one on each line, that msgspec could convert differently from `CellParser`."""
_HARMLESS = {int: b"0123456789\n-", float: b"0123456789\n.", Decimal: b"0123456789\n.", bool: b"01\ntruefals"}
"""For each type, characters in which `_MISREAD` cannot match. Checking for others is ten times as fast as searching."""
_NUMERALS = b"0123456789."
_THREE_DECIMALS = re.compile(r"\.\d{3}(?!\d)")

# A cell's shape has 0 for each digit. A column has few different shapes, so matching them takes no time.
_DIGITS_AS_ZEROS = bytes.maketrans(b"123456789", b"0" * 9)
_DATE_SHAPE = b"0000-00-00"
_TIME_SHAPE = re.compile(rb"00:00(:00(\.0+)?)?(Z|[-+]00(:?00)?)?")
_ISO_SHAPE = re.compile(_DATE_SHAPE + b"[T ]" + _TIME_SHAPE.pattern)
_RFC_3339_SHAPE = re.compile(_DATE_SHAPE + rb"[T ]00:00:00(\.0+)?(Z|[-+]00:00)?")


class Column(NamedTuple):
    """Values that msgspec encodes as their column's type.

    Attributes:
        cls: The class of all values, if that is known.
        decoded: The dates or times that JSON would give for values that are text, if checking them has produced these.
    """

    values: Sequence[Any]
    cls: type | None = None
    decoded: Sequence[Any] | None = None


class ColumnConverter:
    """Converts the blocks of one file. The types of the `inferred` columns come from a sample.

    Attributes:
        parsers: The parser of each column.
    """

    def __init__(
        self,
        fields: dict[str, Field],
        options: ReadOptions,
        delimiter: str,
        spellings: Callable[[], Spellings],
        inferred: Collection[str],
        missing_words: Callable[[Field], frozenset[str]],
    ) -> None:
        self.parsers = []
        for name, field in fields.items():
            words = missing_words(field)
            self.parsers.append(ColumnParser(name, field, options, spellings, words, is_inferred=name in inferred))
        self._delimiter = delimiter
        self._nulls = ("", *options.nulls)
        self._stripped_nulls = set(map(str.strip, options.nulls))
        self._checked_texts = [index for index, parser in enumerate(self.parsers) if parser.is_checked_text]
        self._enums = [index for index in self._checked_texts if self.parsers[index].is_enum]
        inside = rf"[^{re.escape(delimiter)} \r\n]"
        self._quoted_null = re.compile(rf'"(?<!{inside}")(?:{"|".join(map(re.escape, self._nulls))})"(?!{inside})')

    def convert(self, cells: list[Any], quoted_rows: Callable[[], list[str]]) -> list[Column]:
        """Convert the cells of each column. Raises ValueError if a row must be converted alone, as when it is invalid.

        `quoted_rows` returns each row as it is in the file, or nothing if quote marks do not enclose cells.
        """
        columns = []
        marked = None
        for index, (parser, column) in enumerate(zip(self.parsers, cells, strict=True)):
            is_filled = parser.find_filled(column)
            if is_filled is None:
                columns.append(parser.parse_filled(column))
                continue
            if parser.depends_on_quotes:
                if marked is None:
                    marked = self._mark_nulls(cells, quoted_rows())
                if marked:
                    is_filled = [flag or row[index] is not None for flag, row in zip(is_filled, marked, strict=True)]
            columns.append(parser.parse_with_gaps(column, is_filled))
        if self._checked_texts:
            self._check_texts(cells, columns)
        return columns

    def find_nonmembers(self, columns: list[Column]) -> set[int]:
        """Return the indexes of the rows in which `convert` has left a text that is not a value of its enum."""
        indexes: set[int] = set()
        for index in self._enums:
            texts = columns[index].values
            if others := {text for text in set(texts) if not self.parsers[index].is_own_value(text)}:
                indexes.update(row for row, text in enumerate(texts) if text in others)
        return indexes

    def with_members(self, values: list[Any]) -> list[Any]:
        """Convert the texts of a converted row to members of their enums. Raises ValueError if one has none."""
        return [self.parsers[at].parse_cell(value) if at in self._enums else value for at, value in enumerate(values)]

    def find_words(self, cells: list[Any]) -> set[int]:
        """Return the indexes of the rows that have a word, such as "n/a", in a column of numbers."""
        indexes: set[int] = set()
        for parser, column in zip(self.parsers, cells, strict=True):
            if parser.number_class in (None, bool) or not "".join(column).encode("ascii", "replace").strip(_NUMERALS):
                continue
            words = {cell for cell in column if not cell[-1:].isdigit()} - parser.nulls - parser.missing_words
            indexes.update(index for index, cell in enumerate(column) if cell in words)
        return indexes

    def _mark_nulls(self, cells: list[Any], texts: list[str]) -> list[list[str | None]]:
        """Return the rows with None for each null that has no quotes, or nothing if no null has any."""
        if not self._quoted_null.search("".join(texts)):
            return []
        rows = zip(texts, *cells, strict=True)
        return [mark_nulls(row, text, self._delimiter, self._nulls) for text, *row in rows]

    def _check_texts(self, cells: list[Any], columns: list[Column]) -> None:
        """Raise ValueError if a text does not fit its class in `types=`, such as an enum.

        Only rows with a missing value or an unusual number are checked here, because the checksums in journals depend
        on that. `find_nonmembers` covers the enums in the other rows.
        """
        has_nulls = not self._stripped_nulls.isdisjoint(map(str.strip, chain.from_iterable(cells)))
        numbers = [column for column, parser in zip(columns, self.parsers, strict=True) if parser.number_class]
        if all(map(all, cells)) and not has_nulls and all(column.cls for column in numbers):
            return
        for index in self._checked_texts:
            if not all(map(self.parsers[index].is_own_value, dict.fromkeys(columns[index].values))):
                raise ValueError("the class rejects or changes a text")


class ColumnParser:
    """Converts the cells of one column.

    Attributes:
        parse_cell: The column's `CellParser.parse`.
        nulls: The cells that are missing values if they have no quotes.
        depends_on_quotes: Whether one of those is a value if it has quotes.
        missing_words: Further texts for a missing value, which are looked for only among cells that are not plain.
        number_class: The class to which msgspec converts a column of numbers or booleans, if it can.
        is_checked_text: Whether the cells stay text, for which `types=` has a class other than `str`.
        is_enum: Whether that class is an enum, or a union with one.
    """

    def __init__(
        self,
        name: str,
        field: Field,
        options: ReadOptions,
        spellings: Callable[[], Spellings],
        missing_words: frozenset[str] = frozenset(),
        *,
        is_inferred: bool = False,
    ) -> None:
        self.missing_words = missing_words
        self._is_inferred = is_inferred
        self._options = options
        self._spellings = spellings
        self._kind = kind_of(field.type)
        self._cls = cls = options.types.get(name)
        self._stays_text = field.type in (None, "string")
        nulls = {*options.nulls, *missing_words}
        parser = CellParser(name, field, cls, options.decimal, options.date_format, nulls, spellings, is_inferred)
        self.parse_cell = parser.parse
        self.is_checked_text = self._stays_text and cls not in (None, str)
        self.is_enum = any(isinstance(part, type) and issubclass(part, Enum) for part in (cls, *get_args(cls)))
        self.nulls = set(options.nulls)
        if field.is_nullable or not is_text_field(field):
            self.nulls.add("")
        self.depends_on_quotes = is_text_field(field) or any(null != null.strip() for null in self.nulls)
        classes: dict[str, type] = {"bool": bool, **(NUMBER_KINDS if options.decimal != "," else {})}
        number_class = classes.get(self._kind)
        self.number_class = number_class if cls in (None, number_class) else None
        self._shortcut = self._choose_shortcut(field)

    def is_own_value(self, text: str | None) -> bool:
        """Whether the column's class accepts a text, and leaves it unchanged."""
        try:
            return bool(msgspec.to_builtins(self.parse_cell(text)) == text)
        except ValueError:
            return False

    def find_filled(self, cells: Sequence[str]) -> Sequence[object] | None:
        """Return a value for each cell that is false if it is one of `nulls`, or None if no cell is."""
        nulls = self.nulls
        if self._options.nulls:
            return None if nulls.isdisjoint(cells) else [cell not in nulls for cell in cells]
        return cells if nulls and not all(cells) else None

    def parse_with_gaps(self, cells: Sequence[str], is_filled: Sequence[object]) -> Column:
        missing = self.parse_cell(None)
        if self._stays_text and is_filled is cells:
            return Column([cell or missing for cell in cells])
        next_value = iter(self.parse_filled(list(compress(cells, is_filled))).values).__next__
        return Column([next_value() if flag else missing for flag in is_filled])

    def parse_filled(self, cells: Sequence[str]) -> Column:
        if self._stays_text or not cells:
            return Column(cells, str)
        has_padded_nulls = self._options.nulls and not self.nulls.isdisjoint(map(str.strip, cells))
        if self._shortcut and not has_padded_nulls:
            with suppress(ValueError, InvalidOperation):
                if column := self._shortcut(cells):
                    return self._with_class(column)
        if not self.missing_words.isdisjoint(cells):
            return self.parse_with_gaps(cells, [cell not in self.missing_words for cell in cells])
        if self._kind in ("", "json"):  # rows must not share a list or dict
            return Column(list(map(self.parse_cell, cells)))
        # One invalid cell wastes the others' work. Among numbers or dates it is usually a word, so words go first.
        different = sorted(dict.fromkeys(cells), key=lambda cell: cell[-1:].isdigit())
        values = {cell: self.parse_cell(cell) for cell in different}
        return Column(list(map(values.__getitem__, cells)))

    def _with_class(self, column: Column) -> Column:
        if self._cls in (None, column.cls):
            return column
        return Column(_convert_all(column.values, self._cls, strict=True))

    def _choose_shortcut(self, field: Field) -> Callable[[Sequence[str]], Column | None] | None:
        """Return a function for the usual spellings. For any others, it returns None or raises."""
        if self.number_class:
            return self._parse_numbers
        if self._kind in ("", "json"):
            has_converted_items = {"bool", *TIME_KINDS} & set(map(kind_of, scalars_in(field.type)))
            return None if has_converted_items else _parse_json
        shortcuts = {"time64": _parse_times, "uuid": _strip_texts}
        if self._options.date_format is None:
            shortcuts |= {"date32": _check_dates, "timestamp": _parse_timestamps}
        return shortcuts.get(self._kind)

    def _parse_numbers(self, cells: Sequence[str]) -> Column | None:
        cls, text = self.number_class, "\n".join(cells)
        assert cls is not None, "the column has numbers"
        encoded = text.encode()
        is_harmless = not encoded.translate(None, _HARMLESS[cls])
        if not is_harmless and _MISREAD[cls].search(text):
            return None
        may_have_three_decimals = "." in text and (not is_harmless or b".000" in encoded.translate(_DIGITS_AS_ZEROS))
        if may_have_three_decimals and _THREE_DECIMALS.search(text) and self._has_thousands_dot(text):
            return None
        # msgspec rejects leading zeros. For decimals, it only calls their class, but takes almost twice as long.
        numbers = list(map(Decimal, cells)) if cls is Decimal else _convert_all(cells, cls, strict=False)
        if self._is_inferred and max(max(numbers), -min(numbers)) >= EXACT_LIMITS[self._kind]:
            return None
        return Column(numbers, cls)

    def _has_thousands_dot(self, text: str) -> bool:
        """Whether the cells, one on each line, have a dot that may not be a decimal point."""
        if self._options.decimal or not AMBIGUOUS_NUMBER.search(text):
            return False
        return self._spellings().decimal_separator(self._kind) != "."


def _convert_all(values: Sequence[Any], cls: Any, *, strict: bool) -> list[Any]:
    converted: list[Any] = msgspec.convert(values, GenericAlias(list, cls), strict=strict)
    return converted


def _strip_texts(cells: Sequence[str]) -> Column | None:
    texts = list(map(str.strip, cells))
    return Column(texts, str) if all(texts) else None


def _parse_json(cells: Sequence[str]) -> Column | None:
    values = list(map(decode_exactly, cells))
    has_decimals = msgspec.json.encode(values) != encode_exactly(values)
    return None if has_decimals else Column(values)


def _check_dates(cells: Sequence[str]) -> Column | None:
    return _checked_moments(cells, date) if _shapes_of(cells) == {_DATE_SHAPE} else None


def _parse_timestamps(cells: Sequence[str]) -> Column | None:
    shapes = _shapes_of(cells)
    if all(map(_RFC_3339_SHAPE.fullmatch, shapes)):
        return _checked_moments(cells, datetime)
    if any(map(_RFC_3339_SHAPE.fullmatch, shapes)) or not all(map(_ISO_SHAPE.fullmatch, shapes)):
        return None
    if re.search("[T ]24", "".join(cells)):  # Python 3.14 takes this hour for the next day, and `CellParser` does not
        return None
    return Column(list(map(datetime.fromisoformat, cells)))


def _parse_times(cells: Sequence[str]) -> Column | None:
    if not all(map(_TIME_SHAPE.fullmatch, _shapes_of(cells))):
        return None
    return Column(list(map(time.fromisoformat, cells)))


def _checked_moments(cells: Sequence[str], cls: type[date]) -> Column:
    """Raise ValueError if a day or time does not exist. The cells stay text, so that a zone keeps its spelling."""
    with suppress(ValueError):  # Python accepts a few more, such as an offset with 60 minutes
        return Column(cells, str, _convert_all(cells, cls, strict=True))
    deque(map(datetime.fromisoformat, cells), maxlen=0)
    return Column(cells, str)


def _shapes_of(cells: Sequence[str]) -> set[bytes]:
    """Raises ValueError if a cell has several lines, or nanoseconds."""
    text = "\n".join(cells)
    masked = text.encode().translate(_DIGITS_AS_ZEROS)
    if "." in text and b".0000000" in masked and NANOSECONDS.search(text):
        raise ValueError
    first = masked.partition(b"\n")[0]
    if masked == (first + b"\n") * (len(cells) - 1) + first:
        return {first}
    shapes = masked.split(b"\n")
    if len(shapes) != len(cells):
        raise ValueError
    return set(shapes)
