"""Opens and writes CSV files. `csv_rows.py` parses their rows, and `csv_writer.py` formats them."""

from __future__ import annotations

import csv
import io
from functools import partial
from itertools import chain, islice
from typing import BinaryIO, Iterable, Sequence

import msgspec

from palm.connectors.files.formats.csv_rows import CsvRows
from palm.connectors.files.formats.csv_writer import NewColumn, decode_rows, decoder_for
from palm.connectors.files.formats.folder_cells import cells_in
from palm.connectors.files.formats.interfaces import Content, OpenRequest, Reader
from palm.connectors.files.formats.line_formats import open_text, reopen_text
from palm.named_jobs.row_values import as_text


def open_csv(request: OpenRequest) -> Reader:
    location, options = request.location, request.options
    text = open_text(request, any_newline=True)
    is_tsv = location.inner_name(request.name).lower().endswith(".tsv")
    reopen = partial(reopen_text, location, text)
    rows = CsvRows(
        text,
        options,
        request.hinted_fields(),
        is_tsv=is_tsv,
        reopen=reopen,
        decisions=request.decisions,
        conventions=request.conventions,
        survey_files=request.survey_files,
        is_parsed_by_function=not request.types.fields_to_fill(),
        infers_types=request.types.takes_tables(),
        folder_columns=cells_in(location.root + request.name),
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
