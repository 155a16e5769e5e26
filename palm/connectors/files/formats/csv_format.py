"""Opens and writes CSV files. `csv_rows.py` parses their rows, and `csv_writer.py` formats them."""

from __future__ import annotations

import csv
import io
from contextlib import contextmanager
from functools import partial
from itertools import chain, islice
from typing import BinaryIO, Iterable, Iterator, Sequence

import msgspec

from palm.connectors.files.formats.csv_rows import CsvRows
from palm.connectors.files.formats.csv_writer import NewColumn, decode_rows, decoder_for
from palm.connectors.files.formats.interfaces import Content, OpenRequest, Reader
from palm.connectors.files.formats.line_formats import open_text
from palm.connectors.files.formats.text import TextFile
from palm.connectors.files.storage.locations import Location
from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.core.text.printable import encodable
from palm.named_jobs.frame_warnings import REPEATED_HEADER, Finding
from palm.named_jobs.row_values import as_text


def open_csv(request: OpenRequest) -> Reader:
    location, options = request.location, request.options
    text = open_text(request, any_newline=True)
    is_tsv = location.inner_name(request.name).lower().endswith(".tsv")
    reopen = partial(_reopen, location, text)
    rows = CsvRows(
        text,
        options,
        request.hinted_fields(),
        is_tsv=is_tsv,
        reopen=reopen,
        decisions=request.decisions,
        on_repeated_header=partial(_report_repeated_header, request),
    )
    request.types.add_source(None if options.chunk else rows.types)
    return rows


def write_csv(file: BinaryIO, content: Content) -> None:
    writer = content.csv
    names = _choose_header(content)
    if not names and content.may_restart:
        raise NewColumn
    if not names:
        return
    file.write(writer.format_header(names).encode())
    if content.open_existing is not None:
        with content.open_existing() as existing:
            for rows in writer.read_back(existing):
                file.write(writer.format_rows(names, rows).encode())
    for batch in content.read_batches():
        file.write(writer.format_lines(names, batch))


def join_csv(records: Sequence[bytes]) -> bytes:
    rows = [msgspec.json.decode(record) for record in records]
    header = list(dict.fromkeys(chain.from_iterable(rows)))
    text = io.StringIO()
    writer = csv.writer(text)
    writer.writerow(header)
    for row in rows:
        writer.writerow([as_text(row.get(name)) for name in header])
    return text.getvalue().encode()


def column_names(batches: Iterable[bytes], known: Sequence[str]) -> list[str]:
    """Return `known`, followed by the other fields of these JSON Lines in the order in which they first appear."""
    names = dict.fromkeys(known)
    for lines in batches:
        names = names or dict.fromkeys(decode_rows(lines[: lines.index(b"\n")])[0])
        try:  # much faster than decoding the rows
            decoder_for(tuple(names)).decode_lines(lines)
        except ValueError:
            names |= dict.fromkeys(chain.from_iterable(decode_rows(lines)))
    return list(names)


def _report_repeated_header(request: OpenRequest, line: int) -> None:
    place = f"{request.name!r} in {encodable(request.location.url)}"
    request.types.frames.report([Finding(REPEATED_HEADER, place, "", line=line)])


def _choose_header(content: Content) -> list[str]:
    if content.has_all_columns:
        return list(content.columns)
    surveyed = islice(content.read_batches(), 1 if content.may_restart else None)
    return column_names(surveyed, [*_existing_columns(content), *content.columns])


def _existing_columns(content: Content) -> list[str]:
    if content.open_existing is None:
        return []
    with content.open_existing() as existing:
        return list(dict.fromkeys(chain.from_iterable(next(content.csv.read_back(existing), []))))


@contextmanager
def _reopen(location: Location, text: TextFile) -> Iterator[Iterator[str]]:
    with location.open_for_reading(text.name) as file:
        yield _bounded_lines(io.TextIOWrapper(file, text.encoding, "replace", ""))


def _bounded_lines(file: io.TextIOWrapper) -> Iterator[str]:
    """Yield the lines of a file. One that is too long for a message fails anyway, and so counts as blank."""
    read_line = partial(file.readline, MAX_PAYLOAD_BYTES + 1)
    for line in iter(read_line, ""):
        if len(line) <= MAX_PAYLOAD_BYTES:
            yield line
            continue
        while line and line[-1] not in "\r\n":
            line = read_line()
        yield "\n"
