"""Writes rows as CSV in such a way that PALM reads them back unchanged, without being told the delimiter."""

from __future__ import annotations

import csv
import io
import re
from contextlib import suppress
from functools import lru_cache
from itertools import chain
from typing import Any, BinaryIO, Collection, Iterator, Sequence

import msgspec

from palm.connectors.files.formats.formulas import escaped, may_need_escaping, unescaped
from palm.core.limits import PAYLOAD_CEILING_BYTES

Rows = list[dict[str, Any]]

_BATCH_ROWS, _BATCH_CHARS = 4096, 4 << 20
_NEEDS_QUOTES = re.compile(r'[,;|\t\r\n"]|\0[\s\0\ufeff\x1a]|\s\0')
"""Matches, in cells that are surrounded by NUL, any common delimiter, a quote, padding or an empty string."""
_UNUSUAL_CELL = re.compile(r'"|\0[\s\0\ufeff\x1a]|\s\0')
_ANY_DELIMITER = re.compile(r"[,;|\t\r\n]")
"""The two halves of `_NEEDS_QUOTES`. A cell that matches only the second needs nothing but quotes around it."""
_ORDINARY_BYTES = bytes(set(range(256)).difference(b"[]{,;|\\\n"))
"""The bytes that neither structure a JSON array, nor need quotes or begin an escape if they are in a string."""
_UNUSUAL_EDGE = re.compile(r'"(?:[-+=@\'"\s\ufeff]|(?<=\s"))')
"""Matches in compact JSON that has a string which is empty, is padded or may be a formula."""
_encode_lines = msgspec.json.Encoder().encode_lines

decode_rows = msgspec.json.Decoder(float_hook=msgspec.Raw).decode_lines
"""Decodes JSON Lines for `CsvWriter`. Fractions stay as they are written."""


class NewColumn(Exception):
    """A row does not fit the columns that were chosen from the first rows of the file."""


@lru_cache(maxsize=16)
def decoder_for(names: tuple[str, ...]) -> msgspec.json.Decoder[Any]:
    """Return a decoder that raises ValueError for an object with any other field."""
    renamed = {f"field_{index}": name for index, name in enumerate(names)}
    fields = [(field, msgspec.Raw, None) for field in renamed]
    return msgspec.json.Decoder(msgspec.defstruct("Row", fields, rename=renamed, forbid_unknown_fields=True, gc=False))


def needs_quotes(cell: str) -> bool:
    return _NEEDS_QUOTES.search(f"\0{cell}\0") is not None


def mark_nulls(row: Sequence[str], text: str, delimiter: str, nulls: Collection[str] = ("",)) -> list[str | None]:
    """Replace the cells that are in `nulls` and have no quotes with None. `text` is the row as it is in the file."""
    if not any(f'"{null}"' in text for null in nulls):
        return [None if cell in nulls else cell for cell in row]
    sources = re.sub(rf'(?:^|(?<={re.escape(delimiter)})) *"(?:[^"]|"")*"', '"', text).split(delimiter)
    pairs = zip(row, sources + [""] * len(row), strict=False)
    return [None if cell in nulls and not source.startswith('"') else cell for cell, source in pairs]


class CsvWriter:
    """Formats rows as CSV. None is an empty cell, and an empty string is `""`, as in PostgreSQL."""

    def __init__(self, delimiter: str = ",", *, spreadsheet: bool | None = None) -> None:
        self._delimiter = delimiter
        self._spreadsheet = spreadsheet

    def format_header(self, names: Sequence[str]) -> str:
        return self.format_rows(names, [{name: name for name in names}])

    def format_rows(self, names: Sequence[str], rows: Rows) -> str:
        columns = [self._format_column([row.get(name) for row in rows]) for name in names]
        lines = list(map(self._delimiter.join, zip(*columns, strict=True)))
        empty_row = self._delimiter * (len(names) - 1)
        if empty_row in lines or self._delimiter == "\t" and re.search("[\r\n]", "".join(lines)):
            lines = list(map(self._format_row, zip(*columns, strict=True)))
        return "\r\n".join([*lines, ""])

    def format_lines(self, names: Sequence[str], lines: bytes) -> bytes:
        """Like `format_rows`, for rows in JSON Lines. It is faster if no cell needs more than its JSON text.

        Raises NewColumn if a row has a field that is not in `names`.
        """
        with suppress(ValueError):  # msgspec does not accept every name for a field
            rows = decoder_for(tuple(names)).decode_lines(lines)
            arrays = _encode_lines(map(msgspec.structs.astuple, rows))
            is_flat = arrays.translate(None, _ORDINARY_BYTES) == b"[%b]\n" % (b"," * (len(names) - 1)) * len(rows)
            is_plain = is_flat and b"[null" not in arrays and not _UNUSUAL_EDGE.search(arrays.decode())
            if is_plain and self._delimiter in ",;\t|":
                table = bytes.maketrans(b",]", f"{self._delimiter}\r".encode())
                return arrays.replace(b",null", b",").translate(table, b'["')
        records = decode_rows(lines)
        if not set(names).issuperset(chain.from_iterable(records)):
            raise NewColumn
        return self.format_rows(names, records).encode()

    def read_back(self, file: BinaryIO) -> Iterator[Rows]:
        """Read the rows of a file that a writer with the same settings has written."""
        csv.field_size_limit(max(csv.field_size_limit(), PAYLOAD_CEILING_BYTES))
        lines: list[str] = []

        def read_lines() -> Iterator[str]:
            for line in io.TextIOWrapper(file, "utf-8", newline=""):
                lines.append(line)
                yield line

        def read_rows() -> Iterator[tuple[list[Any], int]]:
            for row in csv.reader(read_lines(), delimiter=self._delimiter):
                text = "".join(lines)
                cells = [unescaped(cell, self._spreadsheet) for cell in row] if "'" in text else row
                yield mark_nulls(cells, text, self._delimiter), len(text)
                lines.clear()

        rows = read_rows()
        header, _ = next(rows, ([], 0))
        names = [name or "" for name in header]
        batch: Rows = []
        batch_chars = 0
        for cells, chars in rows:
            batch.append(dict(zip(names, cells, strict=False)))
            batch_chars += chars
            if len(batch) == _BATCH_ROWS or batch_chars >= _BATCH_CHARS:
                yield batch
                batch, batch_chars = [], 0
        if batch:
            yield batch

    def _format_column(self, values: list[Any]) -> list[str]:
        classes = set(map(type, values))
        if classes <= {int, bool, msgspec.Raw, type(None)} and self._delimiter in ",;\t|":
            return msgspec.json.encode(values)[1:-1].replace(b"null", b"").decode().split(",")
        if classes <= {str, type(None)}:
            texts = [value for value in values if value is not None]
            text = "\0".join(["", *texts, ""])
            is_harmless = not may_need_escaping(text, len(texts), self._spreadsheet)
            if is_harmless and self._delimiter not in text and not _NEEDS_QUOTES.search(text):
                return [value or "" for value in values]
            if is_harmless and self._delimiter in ",;\t|" and not _UNUSUAL_CELL.search(text):
                has_delimiter = _ANY_DELIMITER.search
                return [f'"{value}"' if value and has_delimiter(value) else value or "" for value in values]
        return list(map(self._format_cell, values))

    def _format_cell(self, value: Any) -> str:
        if value is None:
            return ""
        cell = escaped(value, self._spreadsheet) if isinstance(value, str) else msgspec.json.encode(value).decode()
        return _quoted(cell) if self._delimiter in cell or needs_quotes(cell) else cell

    def _format_row(self, cells: Sequence[str]) -> str:
        """Join cells, adding the quotes that tell the row from a blank line, or from several unquoted rows."""
        first, *others = re.split(r"[\r\n]+", self._delimiter.join(cells))
        if not any(cells):
            cells = ['""', *cells[1:]]
        elif others and {first.count("\t"), others[-1].count("\t")} == {len(cells) - 1}:
            cells = [_quoted(cell) if cell and cell[0] != '"' else cell for cell in cells]
        return self._delimiter.join(cells)


def _quoted(cell: str) -> str:
    return '"' + cell.replace('"', '""') + '"'
