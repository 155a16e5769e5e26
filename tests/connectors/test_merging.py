"""The quick paths of file sinks change no value or type, and the final merge of a single file reports its progress."""

from __future__ import annotations

import io
import logging
import time
from dataclasses import replace
from functools import partial

import pyarrow.parquet
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm import Files
from palm.connectors.files.formats import parquet_format, parquet_writer, writers
from palm.connectors.files.formats.csv_writer import CsvWriter, NewColumn
from palm.connectors.files.formats.interfaces import Content
from palm.connectors.files.formats.line_batches import batches_of_lines, typed_batches
from palm.connectors.files.formats.parquet_writer import choose_schema, folder_tables, write_parquet, write_tables
from palm.connectors.files.sink import merge_progress
from palm.core.route import parse_route
from palm.errors import ResultRejected
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.jobs import find_job
from palm.named_jobs.row_values import decode_result, typed_column, typed_value
from palm.payloads.column_types import FunctionColumns
from palm.payloads.declared import StringForm
from tests.support.examples import scaled
from tests.support.rare_states import reach

CELLS = {
    "int64": ["1", "-7", "9007199254740993", "9223372036854775808", "1.5", '"1"'],
    "double": ["1.5", "0.30000000000000004", "2", "1e22", "9007199254740993", "0.1234567890123456789", '"NaN"'],
    "decimal": ['"1.50"', '"-0.25"', '"12.5"', '"0.125"', '"1E+3"', "1.10", '"NaN"', '""'],
    "string": ['"a"', '"\\u00e9\\n"', '"2024-01-02"', "1", "[1]"],
    "bool": ["true", "false", "1"],
    "date32": ['"2024-01-02"', '"0001-01-01"', '"2024-02-30"', '"2024-01-02T03:04:05"'],
    "timestamp": [
        '"2024-01-02T03:04:05"', '"2024-01-02 03:04:05.25"', '"2024-01-02T03:04:05+05:30"', '"2024-01-02T03:04:05Z"',
        '"2024-01-02"', '"2024-01-02T03:04:05.123456789"',
    ],
}  # fmt: skip
"""For each type, two usual cells in JSON, followed by cells that a quick path could misread."""


@st.composite
def columns(draw):
    kind = draw(st.sampled_from(list(CELLS)))
    first, later = st.sampled_from(CELLS[kind][:2]), st.sampled_from([*CELLS[kind], "null"])
    return draw(st.sampled_from([kind, kind, None])), [draw(first), *draw(st.lists(later, min_size=1, max_size=2))]


@pytest.mark.reaches("one pass", "a later row needs another schema")
@settings(max_examples=scaled(800))
@given(columns())
def test_parquet_file_is_the_same_as_one_that_is_written_value_by_value(column):
    column_type, cells = column
    types, lines = {"a": column_type}, [b'{"a":%b}\n' % cell.encode() for cell in cells]
    rows = [decode_result(line, StringForm.OTHER, types) for line in lines]
    values = [row["a"] for row in rows]
    assert repr(typed_column(values, column_type)) == repr(typed_value(values, [column_type]))
    write_parquet(expected := io.BytesIO(), choose_schema([(rows, types)]), [(rows, types)])

    parts = [lambda line=line: io.BytesIO(line) for line in lines]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(parquet_format, "_SAMPLE_BATCHES", 1)
        content = Content(read_batches=partial(batches_of_lines, parts), types=types, csv=CsvWriter())
        try:
            writers.write_file(file := io.BytesIO(), "parquet", replace(content, may_restart=True))
            reach("one pass")
        except NewColumn:
            writers.write_file(file := io.BytesIO(), "parquet", content)
            reach("a later row needs another schema")
    assert content_of(file) == content_of(expected)


ODD_CELLS = [
    "null", "[]", "{}", '{"b":1}', "-0", "-0.0", "1.50", "1E2", "5e-324", "1e-400", "-9223372036854775808",
    '"-"', '"."', '"1."', '".5"', '"-0.00"', '"007"', '"0.1234567890123456789"', '"100000000000000000000"', '"\\u0000"',
    '"\\ud83d\\ude00"', '"2024-01-02T24:00:00"', '"2024-01-02T23:59:60"', '"2024-01-02T03:04:05+25:00"',
    '"2024-01-02T03:04:05+00:60"', '"9999-12-31T23:59:59-05:00"', '1,"a":2', '1,"b":2', 'null,"b":null',
]  # fmt: skip


@st.composite
def folders(draw):
    """Generate files, each with the type that the job has for its column by then, and its lines."""
    kind = draw(st.sampled_from(list(CELLS)))
    usual, others = st.sampled_from([*CELLS[kind][:2], "null"]), st.sampled_from(CELLS[kind])
    cells = st.lists(usual | others | st.sampled_from(ODD_CELLS), min_size=1, max_size=2)
    files = [[draw(usual | others)], *draw(st.lists(cells, min_size=1, max_size=2))]
    types = st.sampled_from([{"a": kind}] * 4 + [{"a": None}, {"a": kind, "c": "int64"}, {"a": "json"}, None])
    return [(draw(types), "".join(f'{{"a":{cell}}}\n' for cell in file).encode()) for file in files]


def write_folder(files, has_hints) -> list:
    """Return the schema and the bytes of each file, or the text of its rejection."""
    schema, written = None, []
    for types, lines in files:
        hints = JobTypes(parse_route("server.function"), lambda _, types=types: FunctionColumns(result=types))
        hints.fetch_result()
        try:
            schema, tables = folder_tables(schema, lines, types, hints if has_hints else None)
        except ResultRejected as error:
            written.append(str(error))
        else:
            write_tables(file := io.BytesIO(), tables[0].schema, tables)
            written.append((schema.serialize().to_pybytes(), file.getvalue()))
    return written


@pytest.mark.reaches("parsed by pyarrow", "rejected")
@settings(max_examples=scaled(800))
@given(folders(), st.booleans())
def test_parquet_folder_is_the_same_as_one_that_is_written_value_by_value(files, has_hints):
    def watch(*arguments, parse=parquet_writer.parse_lines):
        if (table := parse(*arguments)) is not None:
            reach("parsed by pyarrow")
        return table

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(parquet_writer, "parse_lines", lambda *_: None)
        expected = write_folder(files, has_hints)
        patch.setattr(parquet_writer, "parse_lines", watch)
        assert write_folder(files, has_hints) == expected
    if str in map(type, expected):
        reach("rejected")


def content_of(file) -> tuple:
    table = pyarrow.parquet.read_table(file)
    return table.schema[0], table.schema[0].metadata, repr(table.to_pylist())  # NaN is not equal to itself


def test_long_merge_reports_its_progress_in_the_log_and_the_journal(sim, simulated, monkeypatch, caplog):
    class Watch(logging.Handler):
        def emit(self, record):
            with sim.journal.transaction(read_only=True) as tx:
                stored.append(find_job(tx, "palm", "job", sim.journal.now()).merging)

    stored, path = [], sim.folder / "out.txt"
    monkeypatch.setattr(merge_progress, "REPORT_INTERVAL_S", 0)
    monkeypatch.setattr(merge_progress.log, "handlers", [Watch()])
    with caplog.at_level(logging.INFO, merge_progress.log.name):
        simulated.run("job", (time.sleep(10) or word for word in "ab"), "letters.shout", into=Files(path))
    assert [text.rpartition(": ")[2] for text in caplog.messages if "merging" in text] == ["0%", "50%", "done"]
    assert stored == ["", f"merging {path}: 0%", f"merging {path}: 50%"]
    assert simulated.named_jobs.info("job").merging == ""


def test_number_that_is_too_large_for_a_float_does_not_stop_a_parquet_file():
    parts, file = [lambda: io.BytesIO(b'{"x":1.5}\n{"x":1e400}\n')], io.BytesIO()
    write_parquet(file, choose_schema(typed_batches(parts, None)), typed_batches(parts, None))
    assert pyarrow.parquet.read_table(file).to_pydict() == {"x": ["1.5", "1E+400"]}
