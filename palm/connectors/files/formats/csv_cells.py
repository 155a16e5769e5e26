"""Converts the text of CSV cells to the types of their columns.

Numbers and dates are accepted in the spellings that people and spreadsheets use. If a spelling has two meanings, the
other cells of the file decide, or the row fails with an error that names the option to set.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Callable, Collection, Iterable

import msgspec

from palm.connectors.files.formats.csv_numbers import keeps_digits
from palm.named_jobs.row_values import TIME_KINDS, AdviceError, json_value, typed_value
from palm.payloads.column_types import Field, kind_of
from palm.payloads.values import exact_time

OMITTED: Any = msgspec.UNSET
"""The value of an empty cell whose field has a default."""

NUMBER_KINDS = {"int64": int, "double": float, "decimal": Decimal}
AMBIGUOUS_NUMBER = re.compile(r"(?m)^ *[-+]?[1-9]\d{0,2}([.,])\d{3} *$")
"""Matches a cell such as 1.250, whose meaning depends on the file's decimal separator."""

_MISSING_WORDS = frozenset(["NA", "N/A", "#N/A", "NULL", "NaN"])
_GROUPING = " '\u2019\xa0\u202f"
_NUMBER = {
    mark: re.compile(
        rf"[-+]?(?=[{mark}]?\d)(\d*|[1-9]\d{{0,2}}([{other}{_GROUPING}])\d{{3}}(\2\d{{3}})*)([{mark}]\d*)?([eE][-+]?\d+)?"
    )
    for mark, other in (".,", ",.")
}
_DAY_AND_HOUR = r"(?:0[1-9]|1[0-2])(?:0[1-9]|[12]\d|3[01])(?:[01]\d|2[0-4])"
_COMPACT_DATE = rf"(?:(?:19|20)\d\d{_DAY_AND_HOUR}|[2-9]\d{_DAY_AND_HOUR}[0-5]\d) *$"
_NUMBER_EVIDENCE = {
    mark: rf"(?![1-9]\d{{0,2}}[{mark}]\d{{3}} *$)[\d{other}{_GROUPING}]*[{mark}]\d+ *$"
    rf"|\d{{1,3}}(?:[{other}]\d{{3}}){{2,}} *$"
    for mark, other in (".,", ",.")
} | {"any comma": r"\d+,\d+ *$"}
_DATE_EVIDENCE = {
    "day first": r"(?:1[3-9]|[23]\d)[-/.] ?\d\d?[-/.] ?\d{4}",
    "month first": r"\d\d?[-/.] ?(?:1[3-9]|[23]\d)[-/.] ?\d{4}",
    "compact date": _COMPACT_DATE,
    "Unix time": rf"(?!{_COMPACT_DATE})\d{{9,10}}(?:\.\d+)? *$",
}
"""Patterns for the cells that show how numbers and dates are spelled."""

_BOOLEANS = dict.fromkeys(["true", "t", "yes", "y", "on", "1"], True) | dict.fromkeys(
    ["false", "f", "no", "n", "off", "0"], False
)
_RFC_3339 = re.compile(r"\d{4}-\d\d-\d\d([T ]\d\d:\d\d:\d\d(\.\d+)?(Z|[-+]\d\d:\d\d)?)?")
_DATE_AND_TIME = re.compile(r"(.+?)(?:(?:T|,?\s+)(\d\d?:\d\d.*)|(?<=^\d{8})T?(\d{6}Z?))?")
_UNIX_TIME = re.compile(r"(\d{9,10}(?:\.\d{1,6})?)(?:(?<=\.\d{6})\d+)?|1\d{12}")
"""Matches a Unix time in seconds or milliseconds. The group holds the seconds, truncated to microseconds."""
_YEAR_FIRST = re.compile(r"(\d{4})([-/.])(\d\d?)\2(\d\d?)|((?:1[6-9]|2\d)\d\d)()(\d\d)(\d\d)")
_YEAR_LAST = re.compile(r"(\d\d?)([-/.]) ?(\d\d?)\2 ?(\d{4})")
_TIME = re.compile(
    r"(\d\d?)(:\d\d(?::\d\d(?:[.,]\d+)?)?)\s*(?:([AP])\.?M\.?)?\s*(Z|UTC|GMT|[-+][\d:]+)?", re.IGNORECASE
)
_MONTHS = (
    "january", "february", "march", "april", "may", "june", "july", "august", "september", "october", "november",
    "december",
)  # fmt: skip


class AmbiguousCell(ValueError):
    """A cell has two meanings, and nothing decides between them."""


class Spellings:
    """Counts the cells of a file that show how it spells numbers and dates.

    A file has one decimal separator. Each date column has its own order of day and month.
    """

    def __init__(self) -> None:
        self.of_numbers = Counter[str]()
        self.of_untyped = Counter[str]()
        """The number-like cells in columns without a type. They may be text, so they can only raise a doubt."""
        self.of_dates: dict[str, Counter[str]] = {}
        self.in_other_files: Callable[[], set[str]] | None = None
        """For a file with semicolons, returns the decimal separators of the job's other such files."""

    @property
    def separators(self) -> set[str]:
        """The decimal separators that the columns of numbers have shown."""
        return {mark for mark in ".," if self.of_numbers[mark]}

    def add(self, name: str, kind: str, cells: Iterable[str]) -> None:
        if kind in ("date32", "timestamp"):
            counts, patterns = self.of_dates.setdefault(name, Counter()), _DATE_EVIDENCE
        elif kind in ("", *NUMBER_KINDS):
            counts, patterns = self.of_numbers if kind else self.of_untyped, _NUMBER_EVIDENCE
        else:
            return
        text = "\n".join(cells)
        for evidence, pattern in patterns.items():
            counts[evidence] += len(re.findall(rf"(?m)^ *[-+\u2212]?(?:{pattern})", text))

    def decimal_separator(self, kind: str) -> str | None:
        """Return the separator for a cell such as 1.250 in a column of this kind, or None if it is unknown."""
        numbers, separators = self.of_numbers, self.separators
        if separators:
            return separators.pop() if len(separators) == 1 else None
        if self.in_other_files is not None:  # most files with semicolons have decimal commas, so nothing is assumed
            separators = self.in_other_files()
            is_doubtful = "." in separators and self.of_untyped[","]
            return min(separators) if len(separators) == 1 and not is_doubtful else None
        # Without a sign of another convention, 1.250 is what it is in Python. Python does not write 12.000 for an int.
        return None if kind == "int64" or numbers["any comma"] or self.of_untyped[","] else "."


def is_text_field(field: Field) -> bool:
    """Whether an empty cell can be a value of the field."""
    return field.type is None or kind_of(field.type) in ("string", "binary")


def missing_words_for(field: Field) -> frozenset[str]:
    """Return the texts that mean a missing value in a field, without the option `nulls`."""
    is_number_or_date = kind_of(field.type) in (*NUMBER_KINDS, "date32", "timestamp", "time64")
    return _MISSING_WORDS if field.is_nullable and is_number_or_date else frozenset()


class CellParser:
    """Converts the cells of one column to values that msgspec encodes as the column's type.

    Args:
        name: The column's name, for error messages.
        field: The column's type.
        cls: The class that `types=` has for the column, if any.
        decimal: The decimal separator, if the user has named it.
        date_format: The `strptime` format of dates, if the user has named it.
        nulls: The texts that mean a missing value.
        spellings: Returns the spellings of the whole file. It is called only for an ambiguous cell.
        is_inferred: Whether the column's type comes from a sample.
    """

    def __init__(
        self,
        name: str,
        field: Field,
        cls: type | None = None,
        decimal: str | None = None,
        date_format: str | None = None,
        nulls: Collection[str] = (),
        spellings: Callable[[], Spellings] = Spellings,
        is_inferred: bool = False,
    ) -> None:
        self._is_inferred = is_inferred
        self._name = name
        self._field = field
        self._kind = kind_of(field.type)
        self._is_text = is_text_field(field)
        self._stays_text = field.type in (None, "string") and cls in (None, str)
        self._cls = cls
        self._decimal = decimal
        self._date_format = date_format
        self._nulls = {"", *nulls}
        self._spellings = spellings

    def parse(self, cell: str | None) -> Any:
        """Return a cell's value. `cell` is None if the cell is missing.

        Raises ValueError with a message that names the column.
        """
        if cell is not None and self._stays_text:
            return cell
        field, kind, is_text = self._field, self._kind, self._is_text
        if cell is None or not is_text and cell.strip() in self._nulls:
            return OMITTED if field.has_default and not field.is_nullable else None
        try:
            value = self._convert(cell if is_text else cell.strip())
            return value if self._cls is None or kind == "binary" else msgspec.convert(value, self._cls)
        except AdviceError as error:
            cls = AmbiguousCell if str(error).startswith("is ambiguous") else ValueError
            raise cls(f"{cell!r:.60} in column {self._name!r} {error}") from None
        except (ValueError, ArithmeticError, KeyError):
            if self._is_inferred:
                raise ValueError(
                    f"{cell!r:.60} in column {self._name!r} does not fit the type {NUMBER_KINDS[kind].__name__}, which "
                    f"the job's first rows have: declare the column, as in types={{{self._name!r}: str}}"
                    f"{' or float' * (kind == 'int64')} (--types in palm job), in a new job"
                ) from None
            name = getattr(self._cls or NUMBER_KINDS.get(kind), "__name__", kind.removesuffix("32").removesuffix("64"))
            advice = ": name its format, as in date_format='%d/%m/%y'" if kind in ("date32", "timestamp") else ""
            raise ValueError(f"{cell!r:.60} in column {self._name!r} is not a valid {name}{advice}") from None

    def _convert(self, text: str) -> Any:
        kind, column_type = self._kind, self._field.type
        if kind in NUMBER_KINDS:
            return self._number(text)
        if kind in TIME_KINDS:
            json_value(text, kind)  # refuses nanoseconds
        if kind == "bool":
            return _BOOLEANS[text.lower()]
        if kind in ("date32", "timestamp"):
            return self._moment(text)
        if kind == "time64":
            return _parse_time(text)
        if kind in ("binary", "duration"):
            return json_value(typed_value(text, kind), column_type)
        return (
            json_value(typed_value(text, "json[text]"), column_type) if column_type and kind in ("", "json") else text
        )

    def _number(self, text: str) -> int | float | Decimal:
        text = text.replace("\u2212", "-")
        if self._is_inferred and not keeps_digits(text, self._kind):
            raise ValueError
        if self._is_inferred and self._kind == "int64" and "," in text:  # the sample had none, so 100,200 may be a list
            raise ValueError
        if self._kind == "decimal" and text.lstrip("-") in ("NaN", "Infinity"):
            return Decimal(text)
        mark = self._decimal or self._decimal_separator(text)
        if (match := _NUMBER[mark].fullmatch(text)) is None:
            raise ValueError
        number = Decimal((text.replace(match[2], "") if match[2] else text).replace(mark, "."))
        if self._kind == "decimal":
            return number
        if not math.isfinite(number) or self._kind == "int64" and number != int(number):
            raise ValueError
        if self._is_inferred and self._kind == "int64" and not keeps_digits(str(int(number)), self._kind):
            raise ValueError
        return int(number) if self._kind == "int64" else float(number)

    def _decimal_separator(self, text: str) -> str:
        if not AMBIGUOUS_NUMBER.match(text):
            return "." if _NUMBER["."].fullmatch(text) else ","
        if mark := self._spellings().decimal_separator(self._kind):
            return mark
        raise AdviceError("is ambiguous: name the decimal separator with decimal=',' or decimal='.'")

    def _moment(self, text: str) -> date | str:
        match = _RFC_3339.fullmatch(text)
        if match and bool(match[1]) == (self._kind == "timestamp") and self._date_format is None:
            datetime.fromisoformat(text)  # checks the ranges
            return text
        moment = None
        if self._date_format not in (None, "%s"):
            with suppress(ValueError):  # other columns of the file may be in ISO format
                moment = datetime.strptime(text, self._date_format or "")
            if moment is None and not match:
                raise AdviceError(f"does not match date_format={self._date_format!r}")
        moment = moment or self._parse_moment(text)
        if self._kind == "date32" and moment.time() != time():
            raise AdviceError("has a time of day, which a date would lose: declare the column as datetime")
        if self._kind == "date32":
            return moment.date()
        return exact_time(moment) or moment

    def _parse_moment(self, text: str) -> datetime:
        if unix_time := _UNIX_TIME.fullmatch(text):
            if self._date_format is None and len(text) == 10 and text >= "19":  # 2030 or later, or a compact date
                self._check_unix_time()
            return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=float(unix_time[1] or int(text) / 1000))
        parts = _DATE_AND_TIME.fullmatch(text)
        if parts is None:
            raise ValueError
        clock = _parse_time(parts[2]) if parts[2] else time.fromisoformat(parts[3] or "00")
        return datetime.combine(self._parse_date(parts[1]), clock)

    def _check_unix_time(self) -> None:
        counts = self._spellings().of_dates.get(self._name, Counter(["compact date"]))
        if counts["compact date"] > counts["Unix time"]:  # so that one mistyped date does not decide
            raise AdviceError("is ambiguous: name its format with date_format='%Y%m%d%H', or '%s' for Unix time")

    def _parse_date(self, text: str) -> date:
        if match := _YEAR_FIRST.fullmatch(text):
            year, _, month, day = (group for group in match.groups() if group is not None)
            return date(int(year), int(month), int(day))
        if match := _YEAR_LAST.fullmatch(text):
            first, second = int(match[1]), int(match[3])
            is_day_first = first > 12 or second <= 12 and (first == second or self._is_day_first(match[2]))
            return date(int(match[4]), *((second, first) if is_day_first else (first, second)))
        words = re.findall(r"[^\W\d]+|\d+", re.sub(r"(?<=\d)(st|nd|rd|th)\b|^\w{3,6}day,?", "", text.lower()))
        day, year, name = sorted(words, key=lambda word: (word.isalpha(), len(word)))
        [number] = [number for number, full in enumerate(_MONTHS, 1) if len(name) > 2 and full.startswith(name)]
        if len(year) != 4:
            raise ValueError
        return date(int(year), number, int(day))

    def _is_day_first(self, separator: str) -> bool:
        orders = {"day first", "month first"} & set(+self._spellings().of_dates.get(self._name, Counter()))
        if len(orders) == 1 or not orders and separator == ".":  # the countries that write dots put the day first
            return "month first" not in orders
        raise AdviceError("is ambiguous: name its format with date_format='%d/%m/%Y' or date_format='%m/%d/%Y'")


def _parse_time(text: str) -> time:
    if (match := _TIME.fullmatch(text)) is None or match[3] and int(match[1]) > 12:
        raise ValueError
    hour = int(match[1]) % 12 + 12 * (match[3].upper() == "P") if match[3] else int(match[1])
    zone = match[4] or ""
    return time.fromisoformat(f"{hour:02}{match[2]}{'Z' if zone.isalpha() else zone}")
