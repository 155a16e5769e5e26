"""Finds the header of a CSV file below a title or comments, by the names of the function's fields."""

from __future__ import annotations

import csv
from typing import Collection, NamedTuple, Sequence

from palm.connectors.files.formats.headers import loose_name
from palm.connectors.files.formats.text import BLANK

_MAX_TITLE_LINES = 200


class _Line(NamedTuple):
    """A line's number of field names and of cells with text, for the delimiter that gives the most."""

    names: int
    cells: int
    is_comment: bool


def count_title_lines(sample: Sequence[str], delimiters: str, fields: Collection[str]) -> int:
    """Return the number of lines above the header, or 0 if the fields do not identify it.

    The header is the first line that names two fields, or one if no line names more. A comment may list the columns
    too, so it comes second.
    """
    expected = set(map(loose_name, fields))
    lines: list[_Line] = []
    for text in sample[:_MAX_TITLE_LINES] if expected else ():
        lines.append(line := max(_split(text, delimiter, expected) for delimiter in delimiters))
        if line.names >= min(2, len(expected)) and not line.is_comment:
            break
    needed = min(2, max((line.names for line in lines), default=0))
    if not needed:
        return 0
    _, index = min((line.is_comment, index) for index, line in enumerate(lines) if line.names >= needed)
    return 0 if _may_be_rows(lines[:index], lines[index]) else index


def _split(text: str, delimiter: str, expected: set[str]) -> _Line:
    row = next(csv.reader([text.lstrip("\ufeff")], delimiter=delimiter, skipinitialspace=True), [])
    cells = [cell for cell in row if cell.strip(BLANK)]
    is_comment = text.startswith("#") and row[0].strip() != "#"  # that is the name of a column of row numbers
    return _Line(len(expected.intersection(map(loose_name, cells))), len(cells), is_comment)


def _may_be_rows(above: list[_Line], header: _Line) -> bool:
    """Whether the lines above a supposed header may be a table, so that skipping them would lose rows."""
    table = [line for line in above if line.cells and not line.is_comment]
    is_wide = [line.cells >= header.cells for line in table]
    if header.names == 1:  # a cell of any row may happen to equal one name
        is_set_apart = len(table) == 1 and not above[-1].cells
        return any(is_wide) and not is_set_apart
    return len(table) > 1 and all(is_wide) and bool(above[-1].cells) and (table[0].names > 0 or header.cells > 2)
