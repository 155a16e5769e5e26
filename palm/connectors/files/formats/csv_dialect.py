"""Finds the delimiter of a CSV file, and whether the quote marks of a tab-separated file are syntax or text.

Each function tries the possible readings, and takes the one that gives every row the header's number of cells. If that
does not decide, it raises BadRequest and names the option that does.
"""

from __future__ import annotations

import csv
import io
import logging
import re
from typing import Collection, Iterable, Iterator, Sequence

from palm.connectors.files.formats.csv_writer import needs_quotes
from palm.connectors.files.formats.headers import loose_name
from palm.connectors.files.formats.text import BLANK
from palm.errors import BadRequest

DELIMITERS = ",;\t|"
_QUOTED_BETWEEN_TABS = re.compile(r'(?:^|(?<=\t))"(?:[^"]|"")*"')


def detect_delimiter(
    name: str, sample: str, *, is_complete: bool, columns: Sequence[str] | None, fields: Collection[str]
) -> str:
    """Return the delimiter of the file `name`.

    The best delimiter gives the most expected names, then the fewest invalid rows, and then the fewest quote marks
    within cells. If several are equally good, the comma wins.

    Args:
        name: The file's name, for a warning.
        sample: The beginning of the file.
        is_complete: Whether the sample is the whole file. Otherwise its last row may be cut off.
        columns: The names of the columns, if the file has no header.
        fields: The names that the function or `types=` expects in the header.
    """
    candidates = [delimiter for delimiter in DELIMITERS if delimiter in sample or delimiter == ","]
    if candidates == [","]:
        return ","
    lines = io.StringIO(sample, newline="").readlines()
    tables = {
        delimiter: [
            row for row, _ in _records(lines, delimiter, is_padded=True) if not row or "".join(row).strip(BLANK)
        ]
        for delimiter in candidates
    }
    tables = {delimiter: rows if is_complete else rows[:-1] or rows for delimiter, rows in tables.items() if rows}
    widths = {delimiter: len(columns or rows[0]) for delimiter, rows in tables.items()}
    expected = set(map(loose_name, fields))

    def score(delimiter: str) -> tuple[int, int, int]:
        rows = tables[delimiter]
        names = set() if columns else expected.intersection(map(loose_name, rows[0]))
        misfits = sum(len(row) != widths[delimiter] for row in rows)
        return len(names), -misfits, -"".join(map("".join, rows)).count('"')

    scores = {delimiter: score(delimiter) for delimiter in tables}
    has_one_column = all(set(map(len, rows[1:])) == {1} for rows in tables.values())
    scores = {
        delimiter: found
        for delimiter, found in scores.items()
        if len(tables[delimiter][0]) > 1 or delimiter == "," and (found[0] or has_one_column)
    }
    if not scores:  # the first row is the only column's name, or a title, which the reader of the header reports
        for delimiter, rows in tables.items():
            if not columns and is_title(rows[0], rows[1:]):
                return delimiter
        return ","
    best = [delimiter for delimiter in scores if scores[delimiter] == max(scores.values())]
    if len(best) > 1:
        problem = f"can be split at {' or '.join(map(repr, best))}"
        if "," not in best:
            raise BadRequest(f"its rows {problem}: choose one with delimiter=")
        logging.getLogger("palm.client").warning(
            "%s %s: it is split at commas unless you pass delimiter=", name, problem
        )
    return best[0]


def detect_quoting(lines: Iterable[str]) -> bool:
    """Return whether a tab-separated file quotes its cells, as spreadsheets do. Many databases export without quoting.

    If both readings fit, the file is quoted only if a program has evidently quoted it: it has a doubled quote mark or a
    fully quoted row, or it quotes only the cells that Excel would.
    """
    width = quoted_misfits = plain_misfits = 0
    has_proof, doubtful_cell = False, ""
    for row, row_lines in _records(lines, "\t"):
        text = "".join(row_lines)
        quoted = _QUOTED_BETWEEN_TABS.findall(text) if row and '"' in text else []
        is_fully_quoted = bool(quoted) and len(quoted) == sum(map(bool, row)) + quoted.count('""')
        if not width and is_fully_quoted:
            return True
        width = width or len(row) or text.count("\t") + 1
        quoted_misfits += len(row_lines) if len(row) != width else 0
        plain_misfits += sum(line.count("\t") + 1 != width for line in row_lines if line.strip(BLANK))
        has_proof |= is_fully_quoted and len(quoted) > 1
        for cell in quoted:
            has_proof |= '"' in cell[1:-1]
            # Excel and PALM, which end rows with CRLF, also quote for the sake of other delimiters.
            is_needed = cell == '""' or text.endswith("\r\n") and "\r\n" not in cell and needs_quotes(cell[1:-1])
            doubtful_cell = doubtful_cell or ("" if is_needed else cell)
    if quoted_misfits != plain_misfits:
        return quoted_misfits < plain_misfits
    if doubtful_cell and not has_proof:
        raise BadRequest(
            f"the quote marks in {doubtful_cell!r:.60} may enclose a cell or be text: "
            "pass quoting=True if they enclose it, or quoting=False to keep them"
        )
    return True


def split_rows(lines: Iterable[str], delimiter: str, *, quoting: bool = True) -> list[list[str]]:
    """Split a sample into the rows that are not blank, without checking its quotes."""
    rows = csv.reader(lines, delimiter=delimiter, quoting=csv.QUOTE_MINIMAL if quoting else csv.QUOTE_NONE)
    return [row for row in rows if "".join(row).strip(BLANK)]


def is_title(names: list[str], rows: list[list[str]]) -> bool:
    """Whether the first row is a title instead of a header, because the rows below it have data in unnamed columns."""
    is_wider = [len(without_trailing_blanks(row)) > len(names) for row in rows]
    table = is_wider[is_wider.index(True) :] if True in is_wider else []
    if table.count(True) > max(1, 0.7 * len(table), len(rows) / 3):
        return True
    # The first column may be unnamed, as the index is in files from pandas.
    unnamed = [index for index, name in enumerate(names) if index and not name]
    return any(all(index < len(row) and row[index].strip() for row in rows) for index in unnamed) and bool(rows)


def without_trailing_blanks(row: list[str]) -> list[str]:
    end = len(row)
    while end and not row[end - 1].strip():
        end -= 1
    return row[:end]


def _records(lines: Iterable[str], delimiter: str, *, is_padded: bool = False) -> Iterator[tuple[list[str], list[str]]]:
    """Read with quoting, and yield the cells and lines of each record but blank lines. An invalid one has no cells."""
    record_lines: list[str] = []

    def remembered() -> Iterator[str]:
        for line in lines:
            record_lines.append(line := line.lstrip("\ufeff"))
            yield line

    reader = csv.reader(remembered(), delimiter=delimiter, skipinitialspace=is_padded, strict=True)
    while True:
        try:
            row = next(reader)
        except csv.Error:
            row = []
        except StopIteration:
            return
        if "".join(record_lines).strip(BLANK):
            yield row, record_lines
        record_lines.clear()
