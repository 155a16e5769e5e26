"""Reads the rows of a CSV file as JSON objects.

The delimiter is detected automatically. If the first row does not look like a header, reading fails with an error.
"""

from __future__ import annotations

import csv
import io
import math
import re
from collections import Counter, deque
from itertools import islice
from typing import Any, Iterator, Mapping, Sequence

import msgspec

from palm.client.connectors.text import BLANK, TextFile
from palm.client.durable.connector import Unreadable
from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.errors import BadRequest, did_you_mean

_DELIMITERS = ",;\t|"
_SAMPLE_ROWS = 50
_EXCEL_DELIMITER_LINE = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)
_HEADER_ADVICE = "pass skip_lines= to skip a title above the header, or name the columns with columns="


class CsvRows:
    """Iterates over the rows after the header. A row that cannot be parsed becomes an `Unreadable`."""

    def __init__(
        self,
        text: TextFile,
        skip_lines: int,
        delimiter: str | None,
        columns: Sequence[str] | None,
        types: Mapping[str, Any],
        hinted_types: Mapping[str, Any],
    ) -> None:
        """Read the header row. Raises BadRequest if the header does not match the rows below it.

        `types` holds the column types that the user specified. They override `hinted_types`, the column types from the
        type hints of the function that receives the rows.
        """
        csv.field_size_limit(max(csv.field_size_limit(), MAX_PAYLOAD_BYTES))
        self._text = text
        self._row_lines: list[str] = []
        self._lines_to_reparse: deque[str] = deque()
        """Lines that must be parsed again, because an unclosed quote made the parser treat them as part of one
        field.
        """
        sample = io.StringIO(text.sample, newline="").readlines()[skip_lines:]
        if sample and (declared := _EXCEL_DELIMITER_LINE.fullmatch(sample[0])):
            delimiter, sample, skip_lines = delimiter or declared[1], sample[1:], skip_lines + 1
        deque(islice(text, skip_lines), maxlen=0)
        self._delimiter = delimiter or max(
            _DELIMITERS, key=lambda candidate: _delimiter_score(_sample_rows(sample, candidate))
        )
        rows = _sample_rows(sample, self._delimiter)
        self._is_padded = bool(rows and rows[0][1:]) and all(cell[:1] in " " for cell in rows[0][1:])
        self._columns = list(columns) if columns else self._read_header(rows[1:])
        for name in types if self._columns else ():
            if name not in self._columns:
                raise BadRequest(
                    f"types= names {name!r}, but there is no such column{did_you_mean(name, self._columns)}"
                )
        self._types = {name: hinted_types[name] for name in self._columns if name in hinted_types} | dict(types)

    def __iter__(self) -> Iterator[bytes | Unreadable]:
        columns, width, encode = self._columns, len(self._columns), msgspec.json.encode
        for row in self._rows():
            if isinstance(row, Unreadable):
                yield row
            elif len(row) < width or len(row) > width and "".join(row[width:]).strip():
                yield self._unreadable(f"expected {width} fields separated by {self._delimiter!r}, found {len(row)}")
            else:
                record: dict[str, Any] = dict(zip(columns, row, strict=False))
                try:
                    for name, column_type in self._types.items():
                        record[name] = _convert_cell(record[name], column_type, name)
                    yield encode(record)
                except ValueError as error:  # including UnicodeEncodeError, for bytes that could not be decoded
                    yield self._unreadable(str(error))

    def tell(self) -> Any:
        return None if self._lines_to_reparse else self._text.tell()

    def seek(self, offset: Any) -> None:
        self._text.seek(offset)

    def _read_header(self, rows: list[list[str]]) -> list[str]:
        header = next(self._rows(), [])
        if isinstance(header, Unreadable):
            raise BadRequest(f"its header cannot be read: {header.reason}")
        if problem := self._text.encoding_problem("".join(header)):
            raise BadRequest(f"in its header, {problem}")
        names = _without_trailing_blanks([name.strip() for name in header])
        header_location = f"line {self._text.line_number} ({self._delimiter.join(names)!r:.60})"
        if _is_title(names, rows):
            raise BadRequest(f"{header_location} does not name all the columns of the rows below it: {_HEADER_ADVICE}")
        if names and all(re.fullmatch(r"-?\d+[.,]\d+|-?\d{1,3}", name) for name in names):
            raise BadRequest(f"{header_location} has numbers instead of column names: {_HEADER_ADVICE}")
        names = [name or f"column_{number}" for number, name in enumerate(names, 1)]
        for name, count in Counter(names).items():
            if count > 1:
                raise BadRequest(
                    f"{header_location} has {count} columns called {name!r}: pass skip_lines=1 to skip the header, "
                    "and columns=[...] to give each column a unique name"
                )
        return names

    def _rows(self) -> Iterator[list[str] | Unreadable]:
        """Yield the rows that are not blank."""
        while True:
            self._row_lines.clear()
            try:
                for row in csv.reader(
                    self._lines(), delimiter=self._delimiter, skipinitialspace=self._is_padded, strict=True
                ):
                    if "".join(row).strip(BLANK):
                        yield row
                    self._row_lines.clear()
                return
            except csv.Error as error:
                self._lines_to_reparse.extendleft(reversed(self._row_lines[1:]))
                del self._row_lines[1:]
                yield self._unreadable(f"a quoted field is not closed properly ({error})")

    def _lines(self) -> Iterator[str]:
        while self._lines_to_reparse:
            self._row_lines.append(self._lines_to_reparse.popleft())
            yield self._row_lines[-1]
        for line in self._text:
            self._row_lines.append(line)
            if len(line) > MAX_PAYLOAD_BYTES:
                raise csv.Error("line too long")
            yield line

    def _unreadable(self, problem: str) -> Unreadable:
        number = self._text.line_number - len(self._lines_to_reparse) - len(self._row_lines) + 1
        return self._text.unreadable(number, "".join(self._row_lines), problem)


def _convert_cell(cell: str, column_type: Any, name: str) -> Any:
    if column_type is str:
        return cell
    if not cell.strip():
        return None
    try:
        # Parse numbers with Python, because msgspec follows JSON and rejects "007", "+1" and ".5".
        number = re.fullmatch(r"[-+]?\d+" if column_type is int else r"[-+.\deE]+", cell.strip())
        value = (
            column_type(cell)
            if number and column_type in (int, float)
            else msgspec.convert(cell.strip(), column_type, strict=False)
        )
    except ValueError:
        value = None
    if value is None or isinstance(value, float) and not math.isfinite(value):
        raise ValueError(
            f"{cell!r:.60} in column {name!r} is not a valid {getattr(column_type, '__name__', column_type)}"
        )
    return value


def _sample_rows(lines: list[str], delimiter: str) -> list[list[str]]:
    rows = (row for row in csv.reader(lines, delimiter=delimiter) if "".join(row).strip(BLANK))
    return list(islice(rows, _SAMPLE_ROWS))


def _delimiter_score(rows: list[list[str]]) -> tuple[bool, int, int]:
    """Score how well a candidate delimiter has split the sample `rows`.

    The score has three criteria, in order of importance: whether the delimiter splits the header, how many rows have
    the same number of fields, and how many columns there are.
    """
    if rows and (width := len(rows[0])) > 1:
        return True, sum(len(row) == width for row in rows), width
    return False, sum(len(row) > 1 for row in rows), 0


def _is_title(names: list[str], rows: list[list[str]]) -> bool:
    """Return whether the first row looks like a title line instead of a header. The first row looks like a title if the
    following rows have data in columns for which the first row gives no name.
    """
    is_wider = [len(_without_trailing_blanks(row)) > len(names) for row in rows]
    table = is_wider[is_wider.index(True) :] if True in is_wider else []
    if table.count(True) > max(1, 0.7 * len(table), len(rows) / 3):
        return True
    # The first column may be unnamed, as the index is in files from pandas.
    unnamed = [index for index, name in enumerate(names) if index and not name]
    return any(all(index < len(row) and row[index].strip() for row in rows) for index in unnamed) and bool(rows)


def _without_trailing_blanks(row: list[str]) -> list[str]:
    end = len(row)
    while end and not row[end - 1].strip():
        end -= 1
    return row[:end]
