"""Reads the rows of a CSV file as JSON objects.

The delimiter is detected automatically. If the first row does not look like a header, reading fails with an error.
"""

from __future__ import annotations

import csv
import io
import re
from collections import Counter, deque
from contextlib import suppress
from decimal import Decimal
from functools import partial
from itertools import islice, repeat
from types import GenericAlias
from typing import Any, Callable, ContextManager, Iterable, Iterator, Mapping, Sequence

import msgspec

from palm.connectors.csv_cells import NUMBER_KINDS, OMITTED, THREE_DECIMALS, CellParser, find_evidence
from palm.connectors.csv_writer import CsvWriter, mark_nulls, without_formula_escape
from palm.connectors.read_options import ReadOptions
from palm.connectors.text import BLANK, TextFile
from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.errors import BadRequest, did_you_mean
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.column_types import ColumnType, Field, kind_of, type_of_hint

_DELIMITERS = ",;\t|"
_SAMPLE_ROWS = 50
_SURVEY_ROWS = 1024
_BLOCK_ROWS, _BLOCK_PARTS = 256, 16
"""The number of rows that are converted together, and of the parts into which a block with an unusual row is split."""
_MISREAD = {
    int: re.compile(r"e|E|\.(?:0*[1-9]|(?<=\d{16}\.))"),  # rounded to a float first
    float: re.compile(r"(?m)n|N|-0$"),  # NaN and infinity become null, and -0 loses its sign
    Decimal: re.compile(r"(?m)n|N|_|-0$"),  # Python's own spellings, such as sNaN and 1__0, are accepted
    bool: re.compile("-"),
}
"""For each type, finds the cells, one on each line, that msgspec could convert differently from `CellParser`."""
_EXCEL_DELIMITER_LINE = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)
_QUOTED_CELL = re.compile(rf'(?:^|(?<=[{_DELIMITERS}])) *"(?:[^"]|"")*"(?=[{_DELIMITERS}\r\n]|\Z)', re.MULTILINE)
_HEADER_ADVICE = "pass skip_lines= to skip a title above the header, or name the columns with columns="


class CsvRows:
    """Reads the rows after the header. A row that cannot be parsed becomes an `Unreadable`.

    Attributes:
        types: The types to which columns are converted.
    """

    def __init__(
        self,
        text: TextFile,
        options: ReadOptions,
        fields: Mapping[str, Field],
        *,
        is_tsv: bool,
        reopen: Callable[[], ContextManager[io.TextIOWrapper]],
    ) -> None:
        """Read the header row. Raises BadRequest if the header does not match the rows below it.

        `fields` come from the type hints of the function that receives the rows, and `options.types` overrides them.
        `reopen` opens the file a second time, to look at a whole column.
        """
        csv.field_size_limit(max(csv.field_size_limit(), MAX_PAYLOAD_BYTES))
        self._text = text
        self._options = options
        self._reopen = reopen
        self._row_lines: list[str] = []
        self._pending_lines: deque[str] = deque()
        """Lines that were read ahead, or that must be parsed again because a stray quote had joined them."""
        self._evidence: dict[int, set[str]] | None = None
        self._has_commas = False
        skip_lines, delimiter = options.skip_lines, options.delimiter
        sample = io.StringIO(text.sample, newline="").readlines()[skip_lines:]
        if sample and (declared := _EXCEL_DELIMITER_LINE.fullmatch(sample[0])):
            delimiter, sample, skip_lines = delimiter or declared[1], sample[1:], skip_lines + 1
        deque(islice(text, skip_lines), maxlen=0)
        self._delimiter = delimiter or ("\t" if is_tsv else _guess_delimiter(sample, has_header=not options.columns))
        self._is_tsv = self._delimiter == "\t" and (is_tsv or delimiter is not None)
        rows = _sample_rows(sample, self._delimiter)
        first_line = next((line for line in sample if line.strip(BLANK)), "")
        is_padded = bool(rows and rows[0][1:]) and all(cell[:1] in " " for cell in rows[0][1:])
        self._is_padded = is_padded and f'{self._delimiter}"' not in first_line
        self._width = 0
        self._columns = list(options.columns) if options.columns else self._read_header(rows[1:])
        self._width = len(self._columns)
        self._choose_parsers(fields)
        self._convert_plainly = self._plain_converter()

    def read(self, count: int, size_bytes: int) -> dict[int, bytes | Unreadable]:
        count = min(count, _BLOCK_ROWS)
        lines = [] if self._pending_lines else self._text.read_lines(count, size_bytes)
        if rows := self._split_whole_lines(lines):
            return self._convert(
                range(self._text.line_number - len(lines) + 1, self._text.line_number + 1), rows, lines
            )
        self._pending_lines += lines
        numbers, texts, width = [], [], self._width
        for row in self._rows():
            if isinstance(row, list) and (len(row) < width or "".join(row[width:]).strip()):
                row = self._unreadable(f"expected {width} fields separated by {self._delimiter!r}, found {len(row)}")
            numbers.append(self._line)
            rows.append(row[:width] if isinstance(row, list) else row)
            texts.append("".join(self._row_lines))
            if len(rows) == count or not self._pending_lines:
                break
        return self._convert(numbers, rows, texts) if rows else {}

    @property
    def _line(self) -> int:
        return self._text.line_number - len(self._pending_lines) - len(self._row_lines) + 1

    def tell(self) -> Any:
        return None if self._pending_lines else self._text.tell()

    def seek(self, offset: Any) -> None:
        self._text.seek(offset)

    # -- cells --------------------------------------------------------------------------------------------------------

    def _choose_parsers(self, hinted: Mapping[str, Field]) -> None:
        options = self._options
        self._columns = _match_names(self._columns, [*hinted, *options.types])
        for name in options.types if self._columns else ():
            if name not in self._columns and f"/{name}=" not in f"/{self._text.name}":  # or a partition column
                raise BadRequest(
                    f"types= names {name!r}, but there is no such column{did_you_mean(name, self._columns)}"
                )
        explicit = {name: Field(type_of_hint(cls), cls is not str) for name, cls in options.types.items()}
        fields = [explicit.get(name) or hinted.get(name) or Field(None) for name in self._columns]
        self.types: dict[str, ColumnType] = {name: one.type for name, one in zip(self._columns, fields, strict=True)}
        self._parsers = {
            index: CellParser(
                name, field, options.types.get(name), options.decimal, options.date_format, partial(self._survey, index)
            )
            for index, (name, field) in enumerate(zip(self._columns, fields, strict=True))
            if field.is_nullable or field.type not in (None, "string")
        }

    def _convert(self, numbers: Sequence[int], rows: list[Any], texts: list[str]) -> dict[int, bytes | Unreadable]:
        """Encode rows as JSON, given their line numbers, their cells or an `Unreadable`, and their text in the file."""
        with suppress(ValueError):
            if Unreadable not in map(type, rows) and (payloads := self._convert_plainly(rows, texts)):
                return dict(zip(numbers, payloads, strict=True))
        if len(rows) == 1:
            return {numbers[0]: self._convert_carefully(numbers[0], rows[0], texts[0])}
        records, step = dict[int, bytes | Unreadable](), max(1, len(rows) // _BLOCK_PARTS)
        for start in range(0, len(rows), step):
            part = slice(start, start + step)
            records |= self._convert(numbers[part], rows[part], texts[part])
        return records

    def _convert_carefully(self, number: int, row: list[str] | Unreadable, text: str) -> bytes | Unreadable:
        if isinstance(row, Unreadable):
            return row
        if self._options.spreadsheet:
            row = list(map(without_formula_escape, row))
        record: dict[str, Any] = dict(zip(self._columns, row, strict=True))
        cells = mark_nulls(row, text, self._delimiter) if self._parsers else []
        try:
            for index, parser in self._parsers.items():
                record[self._columns[index]] = parser.parse(cells[index])
            return msgspec.json.encode({name: value for name, value in record.items() if value is not OMITTED})
        except ValueError as error:  # including UnicodeEncodeError, for bytes that could not be decoded
            return self._text.unreadable(number, text, str(error))

    def _plain_converter(self) -> Callable[[list[list[str]], list[str]], list[bytes] | None]:
        """Return a function that encodes rows column by column. It returns None or raises ValueError if some row needs
        `_convert_carefully`.

        msgspec converts plain numbers and booleans much faster than `CellParser`, which gets the other columns, and all
        columns of a row that msgspec rejects or could misread.
        """
        columns, encode_lines = self._columns, msgspec.json.Encoder().encode_lines
        if self._options.spreadsheet or any(re.search(r'["\\\0-\x1f]', name) for name in columns):
            return lambda rows, texts: None
        classes: dict[str, type] = {"bool": bool, **(NUMBER_KINDS if self._options.decimal != "," else {})}
        plain = {
            index: (GenericAlias(list, classes[kind]), _MISREAD[classes[kind]])
            for index in self._parsers
            if (kind := kind_of(self.types[columns[index]])) in classes
            and self._options.types.get(columns[index]) in (None, classes[kind])
        }
        others = [(index, one.parse) for index, one in self._parsers.items() if index not in plain]
        others = [(index, parse) for index, parse in others if self.types[columns[index]] not in (None, "string")]
        has_nullable_text = len(plain) + len(others) < len(self._parsers)
        names = {f"cell_{index}": name for index, name in enumerate(columns)}
        record_class = msgspec.defstruct("Record", list(names), rename=names, gc=False)

        def convert(rows: list[list[str]], texts: list[str]) -> list[bytes] | None:
            if (has_nullable_text or others) and not all(map(all, rows)) or plain and self._may_be_ambiguous(texts):
                return None
            values: list[Any] = list(zip(*rows, strict=True))
            for index, (list_class, misread) in plain.items():
                if misread.search("\n".join(values[index])):
                    return None
                values[index] = msgspec.convert(values[index], list_class, strict=False)
            for index, parse in others:
                values[index] = map(parse, values[index])
            return encode_lines(map(record_class, *values)).splitlines()

        return convert

    def _may_be_ambiguous(self, texts: list[str]) -> bool:
        if self._options.decimal or self._evidence is not None and not self._has_commas:
            return False
        return THREE_DECIMALS.search("".join(texts)) is not None

    def _survey(self, index: int) -> set[str]:
        """Return what the cells of a column prove about its spelling. The first call reads the whole file."""
        if self._evidence is None:
            kinds = (*NUMBER_KINDS, "date32", "timestamp")
            found = {i: set[str]() for i in self._parsers if kind_of(self.types[self._columns[i]]) in kinds}
            with self._reopen() as file:
                quoting: Any = csv.QUOTE_NONE if self._is_tsv else csv.QUOTE_MINIMAL
                reader = csv.reader(file, delimiter=self._delimiter, skipinitialspace=self._is_padded, quoting=quoting)
                while rows := _read_leniently(reader):
                    for column, evidence in found.items():
                        evidence |= find_evidence([row[column].strip('"') for row in rows if len(row) >= self._width])
            self._evidence, self._has_commas = found, any({",", "any comma"} & one for one in found.values())
        return self._evidence[index]

    # -- rows ---------------------------------------------------------------------------------------------------------

    def _read_header(self, rows: list[list[str]]) -> list[str]:
        header = next(self._rows(), [])
        if isinstance(header, Unreadable):
            raise BadRequest(f"its header cannot be read: {header.reason}")
        if problem := self._text.encoding_problem("".join(header)):
            raise BadRequest(f"in its header, {problem}")
        is_exact = "".join(self._row_lines) == CsvWriter(self._delimiter).format_header(header)  # as PALM writes it
        names = header if is_exact else _without_trailing_blanks([name.strip() for name in header])
        names = list(map(without_formula_escape, names)) if self._options.spreadsheet else names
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

    def _split_whole_lines(self, lines: list[str]) -> list[Any]:
        """Return the cells of each line, or nothing unless every line is a complete row with text."""
        text = "".join(lines)
        with suppress(csv.Error):
            if "\ufeff" not in text and len(text) <= MAX_PAYLOAD_BYTES:
                rows = list(self._parse(lines))
                has_text = all(map(str.strip, map("".join, rows), repeat(BLANK)))
                if has_text and list(map(len, rows)) == [self._width] * len(lines):
                    return rows
        return []

    def _parse(self, lines: Iterable[str]) -> Iterator[list[str]]:
        return csv.reader(lines, delimiter=self._delimiter, skipinitialspace=self._is_padded, strict=True)

    def _rows(self) -> Iterator[list[str] | Unreadable]:
        """Yield the rows that are not blank."""
        lines = self._row_lines
        while True:
            lines.clear()
            problem = "a quote mark joins it with the next lines, which look like rows of their own"
            try:
                for row in self._parse(self._lines()):
                    if len(lines) > 1 and self._has_stray_quotes(row) or self._is_tsv and self._hides_tabs(row):
                        break
                    if row and row[0].strip(BLANK) or "".join(row).strip(BLANK) or self._is_quoted_blank(row):
                        yield row
                    lines.clear()
                else:
                    return
            except csv.Error as error:
                problem = str(error)
            self._pending_lines.extendleft(reversed(lines[1:]))
            del lines[1:]
            # Databases export tab-separated files without quoting, so a quote mark is then part of the text.
            row = lines[0].rstrip("\r\n").split("\t")
            if self._delimiter == "\t" and self._width in (0, len(row)) and len(lines[0]) <= MAX_PAYLOAD_BYTES:
                yield row
            else:
                yield self._unreadable(f"a quoted field is not closed properly ({problem})")

    def _has_stray_quotes(self, row: list[str]) -> bool:
        """Whether a row of several lines is more likely several rows, two of which have a quote mark in their text."""
        lines, delimiter = self._row_lines, self._delimiter
        is_row = [line.count(delimiter) == self._width - 1 for line in lines if line.strip(BLANK)]
        if len(row) != self._width:
            return sum(is_row) > 1
        if not (is_row[0] and is_row[-1] and 2 * sum(is_row) > len(is_row)):
            return False
        is_crlf = [line.endswith("\r\n") for line in lines if line.endswith(("\r", "\n"))]
        if len(set(is_crlf)) > 1 or self._width > 1 and lines[0][0] == lines[-1].rstrip("\r\n")[-1] == '"':
            return False  # a program that quotes properly has written the line breaks, or the other cells
        if self._width == 1:
            return self._is_tsv and not is_crlf[0]
        is_prose = not self._is_padded and any(f"{delimiter} " in line for line in lines)
        return self._is_tsv or len(lines) * self._width > 4 and not (is_prose and len(lines) < 5)

    def _hides_tabs(self, row: list[str]) -> bool:
        return len(row) < self._width == self._row_lines[0].count("\t") + 1 and bool(self._row_lines[0].strip(BLANK))

    def _is_quoted_blank(self, row: list[str]) -> bool:
        """Whether a row without text is a record, as opposed to an empty row of a spreadsheet."""
        return len(row) == self._width and '"' in self._row_lines[0]

    def _lines(self) -> Iterator[str]:
        lines = self._row_lines
        while line := self._pending_lines.popleft() if self._pending_lines else next(iter(self._text), ""):
            lines.append(line := line if lines else line.lstrip("\ufeff"))
            if len(line) > MAX_PAYLOAD_BYTES:
                raise csv.Error("line too long")
            yield line

    def _unreadable(self, problem: str) -> Unreadable:
        return self._text.unreadable(self._line, "".join(self._row_lines), problem)


def _match_names(columns: list[str], fields: list[str]) -> list[str]:
    """Rename each column to the field whose name differs only in case and spaces, as `order_id` from `Order ID`."""

    def simplified(name: str) -> str:
        return re.sub(r"[\s_-]+", "_", name.strip().casefold())

    missing = {simplified(field): field for field in fields if field not in columns}
    names = [name if name in fields else missing.get(simplified(name), name) for name in columns]
    for name, count in Counter(names).items():
        if count > 1:
            raise BadRequest(f"{count} columns match the field {name!r}: name them with skip_lines=1 and columns=[...]")
    return names


def _read_leniently(reader: Iterator[list[str]]) -> list[list[str]]:
    """Read the next rows. A row that cannot be parsed is empty."""
    rows: list[list[str]] = []
    try:
        rows.extend(islice(reader, _SURVEY_ROWS))
    except csv.Error:
        rows.append([])
    return rows


def _guess_delimiter(lines: list[str], *, has_header: bool) -> str:
    """Return the delimiter that splits the sample `lines` best. Delimiters inside quoted cells do not count."""
    lines = io.StringIO(_QUOTED_CELL.sub("x", "".join(lines)), newline="").readlines()
    samples = {candidate: _sample_rows(lines, candidate) for candidate in _DELIMITERS}
    best = max(samples, key=lambda candidate: _delimiter_score(samples[candidate]))
    first, *rows = samples[best] or [[]]
    # If the first row is not split, it is either a title, which `_read_header` reports, or the only column's name.
    return best if len(first) > 1 or has_header and _is_title(first, rows) else ","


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
