"""Reads the rows of a CSV file as JSON objects.

The delimiter is detected automatically. If the first row does not look like a header, reading fails with an error.
"""

from __future__ import annotations

import copy
import csv
import io
import re
from collections import Counter, deque
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, compress, islice, repeat
from operator import contains
from typing import Any, Callable, Collection, ContextManager, Iterable, Iterator, Mapping, Sequence

import msgspec

from palm.connectors.files.formats.block import Block, ColumnRows, record_class_for
from palm.connectors.files.formats.conventions import Conventions, Survey, SurveyNeeded, leave_to_client
from palm.connectors.files.formats.csv_cells import NUMBER_KINDS, OMITTED, Spellings, missing_words_for
from palm.connectors.files.formats.csv_columns import Column, ColumnConverter
from palm.connectors.files.formats.csv_dialect import (
    DELIMITERS,
    detect_delimiter,
    detect_quoting,
    is_title,
    split_rows,
    without_trailing_blanks,
)
from palm.connectors.files.formats.csv_numbers import PANDAS_NULLS, SAMPLE_ROWS, infer_type
from palm.connectors.files.formats.csv_screening import (
    MAX_UNPARSED_CHARS,
    has_skipped_line,
    has_whole_lines,
    may_have_ambiguous_date,
    may_have_ambiguous_number,
    outline_of,
)
from palm.connectors.files.formats.csv_title import count_title_lines
from palm.connectors.files.formats.csv_writer import CsvWriter, mark_nulls
from palm.connectors.files.formats.formulas import may_have_escapes, unescaped
from palm.connectors.files.formats.headers import match_names
from palm.connectors.files.formats.text import BLANK, HAS_NULS, TextFile
from palm.connectors.files.read_options import ReadOptions
from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.errors import BadRequest, did_you_mean
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.column_types import ColumnType, Field, kind_of, type_of_hint

_SAMPLE_LINES = 50
_SURVEY_ROWS = 1024
_MAX_SAMPLE_CHARS = 32 << 20
_BLOCK_ROWS, _BLOCK_PARTS = 256, 16
"""The number of rows that are converted together, and of the parts into which a block with an unusual row is split."""
_CELL_CHARS = 64
"""More than the characters that a number or a date can gain when it is converted."""
_EXCEL_DELIMITER_LINE = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)
_OPENING_QUOTE = re.compile(r'(?<![^\t\r\n\ufeff]) *"')
_encode_lines = msgspec.json.Encoder().encode_lines
_HEADER_ADVICE = "pass skip_lines= to skip a title above the header, or name the columns with columns="
_HEADER_OR_VALUE = (
    "it may be a repeated header or a value of the only column: remove a header, or to keep a value, name the column "
    "with skip_lines=1 and columns=[...]"
)
_BACKSLASH_ADVICE = (
    "it has a backslash before a quote mark, as Spark writes CSV, but PALM expects doubled quote marks: write the file "
    """with .option("escape", '"'), or as Parquet"""
)


@dataclass(slots=True)
class FileDecisions:
    """The conclusions that take a pass through the whole file. Each is None until a row needs it.

    Attributes:
        quoting: Whether quote marks enclose cells. A tab-separated file needs it once a cell begins with one.
    """

    quoting: bool | None = None
    spellings: Spellings | None = None


class CsvRows:
    """Reads the rows after the header. A row that cannot be parsed becomes an `Unreadable`.

    Attributes:
        header: The names in the file's header. There are none if it is empty, or if the options name the columns.
        types: The types to which columns are converted.
        decisions: The conclusions so far, which other readers of the file may share.
        line_chars: The mean length of the file's first lines.
        may_survey: Whether `read` may make a pass through the file. Otherwise it raises SurveyNeeded.
        unchecked_rows: The rows of the last block that an enum has rejected or changed, in their earlier form, by line.
    """

    def __init__(
        self,
        text: TextFile,
        options: ReadOptions,
        fields: Mapping[str, Field],
        *,
        is_tsv: bool,
        reopen: Callable[[], ContextManager[Iterator[str]]],
        decisions: FileDecisions | None = None,
        conventions: Conventions | None = None,
        survey_files: Callable[[Survey], None] = leave_to_client,
        is_parsed_by_function: bool = False,
        infers_types: bool = False,
        folder_columns: Collection[str] = (),
    ) -> None:
        """Read the header row. Raises BadRequest if the header does not match the rows below it.

        `fields` come from the type hints of the function that receives the rows, and `options.types` overrides them.
        `reopen` opens the file a second time, to look at all of it. With `infers_types`, the other columns get the
        types of the `conventions`. With `is_parsed_by_function`, a column such as `userId` keeps its name in spite of a
        field `user_id`. See `OpenRequest` for the rest.
        """
        csv.field_size_limit(max(csv.field_size_limit(), MAX_PAYLOAD_BYTES))
        self.text = text
        self.seek = text.seek
        self._options = options
        self._reopen = reopen
        self._conventions = conventions
        self._survey_files = survey_files
        self._spellings: Spellings | None = None
        self._header_lines: set[int] = set()
        """The lines of the current block that repeat the header."""
        self._row_lines: list[str] = []
        self._pending_lines: deque[str] = deque()
        """Lines that were read ahead, or that must be parsed again because an unclosed quote had joined them."""
        self._has_skipped_row = False
        skip_lines, delimiter = options.skip_lines, options.delimiter
        sample = io.StringIO(text.sample, newline="").readlines()[skip_lines:]
        if sample and (declared := _EXCEL_DELIMITER_LINE.fullmatch(sample[0])):
            delimiter, sample, skip_lines = delimiter or declared[1], sample[1:], skip_lines + 1
        if conventions is not None and not options.columns:
            title_lines = count_title_lines(sample, delimiter or "\t" * is_tsv or DELIMITERS, [*fields, *options.types])
            sample, skip_lines = sample[title_lines:], skip_lines + title_lines
        last_skipped = deque(islice(text, skip_lines), maxlen=1)
        self._skip_lines = skip_lines
        self.line_chars = len(text.sample) // max(1, len(sample)) + 1
        self.delimiter = (
            delimiter
            or "\t" * is_tsv
            or detect_delimiter(
                text.name,
                "".join(sample),
                is_complete=text.is_sample_complete,
                columns=options.columns,
                fields=[*fields, *options.types],
            )
        )
        self._spreadsheet = options.spreadsheet if conventions is not None else bool(options.spreadsheet)
        self.may_survey = True
        self.unchecked_rows: dict[int, bytes] = {}
        self.decisions = decisions or FileDecisions()
        if options.quoting is not None or self.delimiter != "\t":
            self.decisions.quoting = options.quoting is not False
        rows = split_rows(sample[:_SAMPLE_LINES], self.delimiter, quoting=options.quoting is not False)
        first_line = next((line for line in sample if line.strip(BLANK)), "")
        is_padded = bool(rows and rows[0][1:]) and all(cell[:1] in " " for cell in rows[0][1:])
        self._is_padded = is_padded and f'{self.delimiter}"' not in first_line
        self._width = 0
        # With `columns`, the file's own header is the last line that is skipped, if there is one.
        self._header_cells = self._split_skipped("".join(last_skipped)) if options.columns else []
        self._columns = list(options.columns) if options.columns else self._read_header(rows[1:])
        self._width = len(self._columns)
        self.header = () if options.columns else tuple(self._columns)
        self._match_columns(fields, folder_columns, is_parsed_by_function)
        self._choose_parsers(fields, infers_types)
        if conventions is not None and self.delimiter == ";" and options.decimal is None:
            # A nightly job may need this after the file is gone.
            conventions.separators = conventions.separators | self._count_spellings([rows], NUMBER_KINDS).separators
        self._may_convert_header = self._could_be_row(self._header_cells)
        self._record_class = None if options.spreadsheet else record_class_for(self._columns)
        """None if each row must be converted alone."""

    @property
    def allows_decimal_comma(self) -> bool:
        """Whether a column of cells such as 1,5 counts as numbers. Without semicolons, they may well be lists."""
        return self._options.decimal == "," or self._options.decimal is None and self.delimiter == ";"

    def read(self, count: int, size_bytes: int) -> Block:
        return self._without_headers(partial(self._read_rows, min(count, _BLOCK_ROWS), size_bytes))

    def read_columns(self, size: int, max_chars: int) -> Block:
        """Read about `size` characters. The records are `ColumnRows` if all are plain, and shorter than `max_chars`."""
        return self._without_headers(partial(self._read_columns, size, max_chars))

    def read_unparsed(self, size: int) -> str:
        """Read about `size` characters without parsing them, if each line is certainly one record, and needs nothing
        but `settings` to be parsed. Otherwise return nothing, and leave the lines to `read`.
        """
        if self._pending_lines or self.text.unread_lines or self._is_padded or self._conventions is None:
            return ""
        if not (text := self.text.read_text(size)):
            return ""
        self._settle_quoting(text)
        header = self.delimiter.join(self._header_cells)
        quoting = bool(self.decisions.quoting)
        if len(text) < MAX_UNPARSED_CHARS and has_whole_lines(text, self.delimiter, quoting=quoting):
            line_count, outline = outline_of(text, self.delimiter)
            may_need_survey = all(self._may_need_survey(form, self._conventions) for form in (outline, text))
            if not may_need_survey and not has_skipped_line(text, outline, self.delimiter, header):
                self.text.line_number += line_count
                return text
        self.text.unread(text)
        return ""

    def _may_need_survey(self, text: str, conventions: Conventions) -> bool:
        spellings = self.decisions.spellings
        if spellings is not None and (self.delimiter != ";" or spellings.separators or conventions.has_all_separators):
            return False
        kinds = {kind_of(field.type) for field in self._fields}
        if (
            kinds & NUMBER_KINDS.keys()
            and not self._options.decimal
            and may_have_ambiguous_number(text, self.delimiter)
        ):
            return True
        return spellings is None and bool(kinds & {"date32", "timestamp"}) and may_have_ambiguous_date(text)

    def settings(self) -> ReadOptions:
        """Return the options that read this file's rows without its beginning."""
        return replace(self._options, delimiter=self.delimiter, columns=self._columns, skip_lines=0, encoding=None)

    def parse_unparsed(self, text: str, first_line: int, max_chars: int) -> Block:
        """Like `read_columns`, for the result of another reader's `read_unparsed`."""
        self.text.line_number = first_line - 1
        return self._columns_of(text, max_chars)

    def _without_headers(self, read: Callable[[], Block]) -> Block:
        """Return the next block that has a row, without the lines that repeat the header."""
        while True:
            self._header_lines = set()
            block = read()
            if not self._header_lines or self._conventions is None:
                return block
            records = dict(zip(*block, strict=True))
            for line in self._header_lines:
                if self._width > 1 or isinstance(records[line], Unreadable):
                    del records[line]
                elif not self._options.columns:
                    records[line] = self.text.unreadable(line, self._header_cells[0], _HEADER_OR_VALUE)
            if records:
                return Block.of(records)

    def _read_rows(self, count: int, size_bytes: int) -> Block:
        return self._block_of([] if self._pending_lines else self.text.read_lines(count, size_bytes), count)

    def _read_columns(self, size: int, max_chars: int) -> Block:
        return self._columns_of("" if self._pending_lines else self.text.read_text(size), max_chars)

    def _columns_of(self, text: str, max_chars: int) -> Block:
        with suppress(ValueError):
            if text and len(text) + sum(map(len, self._columns)) + _CELL_CHARS * self._width < max_chars:
                text.encode()  # fails for bytes that could not be decoded
                cells: list[Any] = self._split_plainly(text)
                cells = cells or [*zip(*self._split_whole_lines(_lines_of(text)), strict=True)]
                if cells and self._record_class:
                    columns = self._convert_columns(cells, text, partial(_lines_of, text))
                    if self._converter.find_nonmembers(columns):
                        raise ValueError("an enum rejects or changes a text")
                    values, classes = [column.values for column in columns], [column.cls for column in columns]
                    self.text.line_number += (count := len(values[0]))
                    self._find_header(self.text.last_line_numbers(count), cells)
                    named = zip(self._columns, columns, strict=True)
                    decoded = {name: column.decoded for name, column in named if column.decoded}
                    rows = ColumnRows(self._columns, values, classes, self._record_class, len(text), decoded)
                    return Block(self.text.last_line_numbers(count), rows)
        lines = _lines_of(text)
        self.text.line_number += len(lines)
        return self._block_of(lines, max(len(lines), _BLOCK_ROWS))

    def _block_of(self, lines: list[str], count: int) -> Block:
        self.unchecked_rows = {}
        line_numbers = self.text.last_line_numbers(len(lines))
        if columns := self._split_plainly("".join(lines)):
            if payloads := self._convert_plainly(line_numbers, columns, lines):
                self._find_header(line_numbers, columns)
                return Block(line_numbers, payloads)
            return self._convert_around_words(line_numbers, columns, lines)
        if rows := self._split_whole_lines(lines):
            return Block.of(self._convert(line_numbers, rows, lines))
        self._pending_lines += lines
        numbers, texts, width = [], [], self._width
        for row in self._rows():
            if isinstance(row, list) and (len(row) < width or "".join(row[width:]).strip()):
                problem = f"expected {width} fields separated by {self.delimiter!r}, found {len(row)}"
                row = self._unreadable(self._with_advice(problem))
            numbers.append(self._line)
            rows.append(row[:width] if isinstance(row, list) else row)
            texts.append("".join(self._row_lines))
            if len(rows) == count or not self._pending_lines:
                break
        return Block.of(self._convert(numbers, rows, texts) if rows else {})

    @property
    def _line(self) -> int:
        return self.text.line_number - len(self._pending_lines) - len(self._row_lines) + 1

    def tell(self) -> Any:
        return None if self._pending_lines else self.text.tell()

    def sample_cells(self, max_rows: int) -> dict[str, set[str]]:
        """Return the different cells of each column in the first rows, without padding and missing values."""
        cells: dict[str, set[str]] = {}
        rows_left, chars_left = max_rows, _MAX_SAMPLE_CHARS
        for block in self._all_rows():
            rows = [row[: self._width] for row in block if len(without_trailing_blanks(row)) <= self._width <= len(row)]
            rows = [row for row in rows if row != self._header_cells]
            for name, column in zip(self._columns, zip(*rows, strict=True), strict=False):
                cells.setdefault(name, set()).update(map(str.strip, set(column).difference(self._options.nulls)))
            rows_left, chars_left = rows_left - len(block), chars_left - len(block) * self.line_chars
            if rows_left <= 0 or chars_left <= 0:
                break
        return {name: found.difference(self._options.nulls) for name, found in cells.items()}

    def find_separators(self) -> set[str]:
        """Return the decimal separators in the first rows that have any."""
        has_numbers = any(kind_of(field.type) in NUMBER_KINDS for field in self._fields)
        blocks = self._all_rows() if has_numbers else ()
        return next(filter(None, (self._count_spellings([rows], NUMBER_KINDS).separators for rows in blocks)), set())

    def _all_rows(self) -> Iterator[list[list[str]]]:
        """Yield the file's rows in blocks, with the header, wherever the reader is."""
        with nullcontext(iter(_lines_of(self.text.sample))) if self.text.is_sample_complete else self._reopen() as file:
            reader = self._parse(line.lstrip("\ufeff") for line in islice(file, self._skip_lines, None))
            while rows := _read_leniently(reader):
                yield rows

    def survey(self, survey: Survey) -> None:
        """Make a pass through the file now, unless its conclusion is known."""
        if survey == "spellings":
            self._survey()
        else:
            self._settle_quoting('"')

    def _check_may_survey(self, survey: Survey) -> None:
        if not self.may_survey:
            raise SurveyNeeded(survey)

    # -- the header ---------------------------------------------------------------------------------------------------

    def _split_skipped(self, line: str) -> list[str]:
        return next(iter(_read_leniently(self._parse([line.lstrip("\ufeff")]))), [])

    def _could_be_row(self, cells: list[str]) -> bool:
        """Whether a block with these cells may be converted as a whole. A word among numbers is converted alone."""
        if len(cells) != self._width:
            return False
        numbers = [cell for cell, field in zip(cells, self._fields, strict=True) if kind_of(field.type) in NUMBER_KINDS]
        return not any(cell[:1].isalpha() and cell not in self._options.nulls for cell in numbers)

    def _find_header(self, numbers: Sequence[int], cells: list[Any]) -> None:
        """Note the rows that repeat the header, given the cells of each column of a converted block."""
        if self._may_convert_header and all(map(contains, cells, self._header_cells)):
            rows = zip(numbers, *cells, strict=True)
            self._header_lines.update(number for number, *row in rows if row == self._header_cells)

    # -- cells --------------------------------------------------------------------------------------------------------

    def _match_columns(self, hinted: Mapping[str, Field], folder_columns: Collection[str], is_raw: bool) -> None:
        declared = self._options.types
        self._columns = match_names(self._columns, {**hinted, **declared}, splits_words=False)
        if self._conventions is not None:
            self._columns = match_names(self._columns, declared if is_raw else {**hinted, **declared})
        for name in declared if self._columns else ():
            if name not in self._columns and name not in match_names(list(folder_columns), declared):
                raise BadRequest(
                    f"types= names {name!r}, but there is no such column{did_you_mean(name, self._columns)}"
                )

    def _inferred_types(self) -> dict[str, str]:
        """Return the types of the undeclared columns of numbers. This file decides those that the job has not met."""
        if self._conventions is None or (known := self._conventions.types) is None:
            return {}
        names = [name for name in self._columns if name not in self._options.types]
        if not all(name in known for name in names):
            samples = self.sample_cells(SAMPLE_ROWS).items()
            found = {name: infer_type(cells, allows_comma=self.allows_decimal_comma) for name, cells in samples}
            self._conventions.types = known = found | known
        return {name: known[name] for name in names if known.get(name) in NUMBER_KINDS}

    def _choose_parsers(self, hinted: Mapping[str, Field], infers_types: bool) -> None:
        def missing_words(field: Field) -> frozenset[str]:
            if self._conventions is None:
                return frozenset()
            # Declaring the type of a table's column must not change which of its cells are missing.
            return PANDAS_NULLS if infers_types and kind_of(field.type) in NUMBER_KINDS else missing_words_for(field)

        options, inferred = self._options, self._inferred_types() if infers_types else {}
        given = {name: Field(kind, True) for name, kind in inferred.items()}
        given |= {name: Field(type_of_hint(cls), cls is not str) for name, cls in options.types.items()}
        fields = [given.get(name) or hinted.get(name) or Field(None) for name in self._columns]
        self.types: dict[str, ColumnType] = {
            name: field.type for name, field in zip(self._columns, fields, strict=True)
        }
        self._fields = fields
        by_name = dict(zip(self._columns, fields, strict=True))
        self._converter = ColumnConverter(by_name, options, self.delimiter, self._survey, inferred, missing_words)

    def _convert(self, numbers: Sequence[int], rows: list[Any], texts: list[str]) -> dict[int, bytes | Unreadable]:
        """Encode rows as JSON, given their line numbers, their cells or an `Unreadable`, and their text in the file."""
        cells = [] if Unreadable in map(type, rows) else [*zip(*rows, strict=True)]
        if payloads := self._convert_plainly(numbers, cells, texts):
            self._find_header(numbers, cells)
            return dict(zip(numbers, payloads, strict=True))
        return self._convert_in_parts(numbers, rows, texts)

    def _convert_around_words(self, numbers: Sequence[int], cells: list[Any], texts: list[str]) -> Block:
        """Encode rows of which some are invalid. The usual cause is a word in place of a number, so try that first."""
        rows = list(zip(*cells, strict=True))
        with_words = self._converter.find_words(cells)
        if not with_words:
            return Block.of(self._convert_in_parts(numbers, rows, texts))
        is_usual = [index not in with_words for index in range(len(rows))]
        usual_numbers = list(compress(numbers, is_usual))
        records = self._convert(usual_numbers, list(compress(rows, is_usual)), list(compress(texts, is_usual)))
        for index in with_words:
            records[numbers[index]] = self._convert_carefully(numbers[index], rows[index], texts[index])
        return Block(numbers, [records[number] for number in numbers])

    def _convert_in_parts(
        self, numbers: Sequence[int], rows: list[Any], texts: list[str]
    ) -> dict[int, bytes | Unreadable]:
        if len(rows) == 1:
            return {numbers[0]: self._convert_carefully(numbers[0], rows[0], texts[0])}
        records, step = dict[int, bytes | Unreadable](), max(1, len(rows) // _BLOCK_PARTS)
        for start in range(0, len(rows), step):
            part = slice(start, start + step)
            records |= self._convert(numbers[part], rows[part], texts[part])
        return records

    def _convert_carefully(self, number: int, row: Sequence[str] | Unreadable, text: str) -> bytes | Unreadable:
        if isinstance(row, Unreadable):
            return row
        if list(row) == self._header_cells:
            self._header_lines.add(number)
        if "'" in text:
            row = [unescaped(cell, self._spreadsheet) for cell in row]
        record: dict[str, Any] = dict(zip(self._columns, row, strict=True))
        nulls = self._options.nulls
        cells = mark_nulls(row, text if self.decisions.quoting else "", self.delimiter, ("", *nulls))
        try:
            for name, parser, cell in zip(self._columns, self._converter.parsers, cells, strict=True):
                is_empty_string = cell is None and record[name] not in parser.nulls
                if not is_empty_string:
                    record[name] = parser.parse_cell(cell)
            return msgspec.json.encode({name: value for name, value in record.items() if value is not OMITTED})
        except ValueError as error:  # including UnicodeEncodeError, for bytes that could not be decoded
            return self.text.unreadable(number, text, str(error))

    def _convert_plainly(
        self, numbers: Sequence[int], cells: list[Any], texts: list[str]
    ) -> list[bytes | Unreadable] | None:
        """Encode rows, given the cells of each column. Returns None if some row needs `_convert_carefully`."""
        if not cells or self._record_class is None:
            return None
        try:
            columns = self._convert_columns(cells, "".join(texts), lambda: texts)
            payloads = _encode_lines(map(self._record_class, *(column.values for column in columns))).splitlines()
        except ValueError:
            return None
        records: list[bytes | Unreadable] = [*payloads]
        for index in self._converter.find_nonmembers(columns):
            self.unchecked_rows[numbers[index]] = payloads[index]
            try:
                values = self._converter.with_members([column.values[index] for column in columns])
                records[index] = msgspec.json.encode(self._record_class(*values))
            except ValueError as error:
                records[index] = self.text.unreadable(numbers[index], texts[index], str(error))
        return records

    def _convert_columns(self, cells: list[Any], text: str, row_texts: Callable[[], list[str]]) -> list[Column]:
        if self._spreadsheet is None and may_have_escapes(text):
            cells = [[unescaped(cell, None) if cell[:1] == "'" else cell for cell in column] for column in cells]
        return self._converter.convert(cells, row_texts if self.decisions.quoting and '"' in text else list)

    def _survey(self) -> Spellings:
        """Return how the file spells numbers and dates. The first call reads the whole file."""
        if self.decisions.spellings is None:
            self._check_may_survey("spellings")
            self.decisions.spellings = self._count_spellings(self._all_rows())
        if self._spellings is None:
            self._spellings = copy.copy(self.decisions.spellings)  # other readers share the original
            if self.delimiter == ";" and self._conventions is not None:
                self._spellings.in_other_files = partial(self._separators_of_job, self._conventions)
        return self._spellings

    def _separators_of_job(self, conventions: Conventions) -> set[str]:
        if not conventions.has_all_separators:
            self._survey_files("separators")
        return conventions.separators

    def _count_spellings(self, blocks: Iterable[list[list[str]]], kinds: Collection[str] | None = None) -> Spellings:
        """Count the spellings in the columns of these kinds, or in all."""
        spellings = Spellings()
        for rows in blocks:
            columns = zip(*(row for row in rows if len(row) >= self._width), strict=False)
            for name, field, cells in zip(self._columns, self._fields, columns, strict=False):
                if kinds is None or kind_of(field.type) in kinds:
                    spellings.add(name, kind_of(field.type), cells)
        return spellings

    # -- rows ---------------------------------------------------------------------------------------------------------

    def _read_header(self, rows: list[list[str]]) -> list[str]:
        header = next(self._rows(), [])
        if isinstance(header, Unreadable):
            raise BadRequest(f"its header cannot be read: {header.reason}")
        if problem := self.text.encoding_problem("".join(header)):
            raise BadRequest(f"in its header, {problem}")
        if "\0" in "".join(header):
            raise BadRequest(HAS_NULS)
        as_written = CsvWriter(self.delimiter, spreadsheet=False).format_header(header)
        is_exact = "".join(self._row_lines) == as_written  # as PALM writes it
        names = header if is_exact else without_trailing_blanks([name.strip() for name in header])
        names = [unescaped(name, self._spreadsheet) for name in names]
        header_location = f"line {self.text.line_number} ({self.delimiter.join(names)!r:.60})"
        if is_title(names, rows):
            advice = _HEADER_ADVICE + ", or pass delimiter=',' if it has only one column" * (len(names) == 1)
            if '\\"' in self.text.sample:
                advice += f". If that line is the file's header, the cause is that {_BACKSLASH_ADVICE}"
            raise BadRequest(f"{header_location} does not name all the columns of the rows below it: {advice}")
        if names and all(re.fullmatch(r"-?\d+[.,]\d+|-?\d{1,3}", name) for name in names):
            raise BadRequest(f"{header_location} has numbers instead of column names: {_HEADER_ADVICE}")
        names = [name or f"column_{number}" for number, name in enumerate(names, 1)]
        for name, count in Counter(names).items():
            if count > 1:
                raise BadRequest(
                    f"{header_location} has {count} columns called {name!r}: pass skip_lines=1 to skip the header, "
                    "and columns=[...] to give each column a unique name"
                )
        self._header_cells = header[: len(names)]
        return names

    def _split_plainly(self, text: str) -> list[list[str]]:
        """Return the cells of each column, or nothing unless every line is certainly a row with text, and has quote
        marks only around whole cells. This takes half as long as the `csv` module.
        """
        delimiter, width = self.delimiter, self._width
        if not text or not width or self._is_padded or "\ufeff" in text or len(text) >= MAX_PAYLOAD_BYTES - 1:
            return []
        text = text.replace("\r\n", "\n") if "\r" in text else text
        pieces = text.split('"') if '"' in text else [text]  # the search is much faster than the split
        if "\r" in text or len(pieces) % 2 == 0 or len(pieces) > 1 and not self.decisions.quoting:
            return []
        quoted = pieces[1::2]
        if "\n" in "".join(quoted):
            return []
        # Each line ending becomes a cell, and a single quote mark stands for each quoted text.
        unquoted = '"'.join(pieces[::2])
        separated = unquoted.replace("\n", f"{delimiter}\n{delimiter}")
        cells, line_count = separated.split(delimiter), (len(separated) - len(unquoted)) // 2
        if cells.pop() or len(cells) != (width + 1) * line_count or cells[width :: width + 1] != ["\n"] * line_count:
            return []
        columns = [cells[index :: width + 1] for index in range(width)]
        if quoted:
            always = [
                index for index, column in enumerate(columns) if column[0] == '"' and column.count('"') == line_count
            ]
            if len(always) * line_count == len(quoted):  # the usual case needs no loop over the cells
                for number, index in enumerate(always):
                    columns[index] = quoted[number :: len(always)]
            elif cells.count('"') == len(quoted):
                next_quoted = iter(quoted).__next__
                cells = [next_quoted() if cell == '"' else cell for cell in cells]
                columns = [cells[index :: width + 1] for index in range(width)]
            else:
                return []
        return columns if any(map(_has_no_blank_cell, columns)) else []

    def _split_whole_lines(self, lines: list[str]) -> list[Any]:
        """Return the cells of each line, or nothing unless every line is a complete row with text."""
        text = "".join(lines)
        self._settle_quoting(text)
        with suppress(csv.Error):
            if "\ufeff" not in text and len(text) <= MAX_PAYLOAD_BYTES:
                rows = list(self._parse(lines))
                has_text = all(map(str.strip, map("".join, rows), repeat(BLANK)))
                if has_text and list(map(len, rows)) == [self._width] * len(lines):
                    return rows
        return []

    def _settle_quoting(self, text: str) -> None:
        if self.decisions.quoting is None and _OPENING_QUOTE.search(text):
            self._check_may_survey("quoting")
            with self._reopen() as file:
                self.decisions.quoting = detect_quoting(islice(file, self._skip_lines, None))

    def _parse(self, lines: Iterable[str]) -> Iterator[list[str]]:
        quoting: Any = csv.QUOTE_NONE if self.decisions.quoting is False else csv.QUOTE_MINIMAL
        return csv.reader(
            lines, delimiter=self.delimiter, quoting=quoting, skipinitialspace=self._is_padded, strict=True
        )

    def _rows(self) -> Iterator[list[str] | Unreadable]:
        """Yield the rows that are not blank. If a quote is not closed, only the first line of its record fails."""
        lines = self._row_lines
        while True:
            lines.clear()
            try:
                if (first := next(self._lines(), None)) is None:
                    return
                self._settle_quoting(first)
                row = next(self._parse(chain([first], self._lines())))
            except csv.Error as error:
                self._pending_lines.extendleft(reversed(lines[1:]))
                problem = self._with_advice(f"a quoted field is not closed properly ({error})")
                del lines[1:]
                yield self._unreadable(problem)
            else:
                if "".join(row).strip(BLANK) or self._is_empty_record(row):
                    yield row

    def _is_empty_record(self, row: list[str]) -> bool:
        """Whether a row without text is a record of missing values, as opposed to an empty row of a spreadsheet."""
        line = self._row_lines[0]
        if len(row) != self._width or not line.strip("\r\n\x1a"):
            return False
        if '"' in line or "" in self._options.nulls:
            return True
        if not self._has_skipped_row:
            self._has_skipped_row = True
            self.text.warn(
                f"has rows in which every cell is empty, such as line {self._line}: they are skipped unless you pass "
                "nulls=['']"
            )
        return False

    def _lines(self) -> Iterator[str]:
        lines = self._row_lines
        while line := self._pending_lines.popleft() if self._pending_lines else next(iter(self.text), ""):
            lines.append(line := line if lines else line.lstrip("\ufeff"))
            if len(line) > MAX_PAYLOAD_BYTES:
                raise csv.Error("line too long")
            yield line

    def _with_advice(self, problem: str) -> str:
        has_backslash = any('\\"' in line for line in self._row_lines)
        return f"{problem}; {_BACKSLASH_ADVICE}" if has_backslash else problem

    def _unreadable(self, problem: str) -> Unreadable:
        return self.text.unreadable(self._line, "".join(self._row_lines), problem)


def _has_no_blank_cell(cells: list[str]) -> bool:
    # The first column usually has ids, for which this is several times as fast as stripping each.
    if "" not in cells and not any(map("".join(cells).__contains__, BLANK)):
        return True
    return all(map(str.strip, cells, repeat(BLANK)))


def _lines_of(text: str) -> list[str]:
    return io.StringIO(text, newline="").readlines()


def _read_leniently(reader: Iterator[list[str]]) -> list[list[str]]:
    """Read the next rows. A row that cannot be parsed is empty."""
    rows: list[list[str]] = []
    try:
        rows.extend(islice(reader, _SURVEY_ROWS))
    except csv.Error:
        rows.append([])
    return rows
