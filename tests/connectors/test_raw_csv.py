"""Raw rows give the records that the file's own reader gives, although they are parsed without the file."""

from __future__ import annotations

from contextlib import ExitStack
from itertools import count
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm.connectors.files.formats.conventions import Conventions
from palm.connectors.files.formats.csv_screening import has_skipped_line, outline_of
from palm.connectors.files.formats.interfaces import OpenRequest
from palm.connectors.files.formats.raw_csv import RawCsvReader
from palm.connectors.files.formats.readers import open_reader
from palm.connectors.files.formats.text import BLANK
from palm.connectors.files.read_options import ReadOptions
from palm.connectors.files.storage.locations import Location
from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.core.route import Stage
from palm.errors import BadRequest
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.stored_inputs import parse_rows
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.column_types import Field, FunctionColumns
from tests.named_jobs.test_model_of_blocks import encode_csv, generate_rows, shrink_limits
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

FIELDS = {"id": Field("int64"), "nights": Field("int64"), "rate": Field("decimal", True), "day": Field("date32")}
OPTIONS = [{}, {}, {"nulls": {"7", ""}}, {"types": {"nights": float}}, {"decimal": "."}, {"quoting": False}]
AMBIGUOUS = ["1.250", " 1.250 ", "-12.000", "1,250", "'1.250", "٠٣/٠٤/٢٠٢٦", "3.4.2026", "3. 4. 2026", "2026030412"]


def read_all(path, options, fields, *, is_raw):
    """Return each record, or the reason why it is unreadable, by its line."""
    types = JobTypes((Stage("hotel", "bill"),), lambda _: FunctionColumns(fields))
    types.max_raw_payload_bytes = MAX_PAYLOAD_BYTES * is_raw
    records, stored = {}, []
    with ExitStack() as stack:
        location, conventions = Location(str(path), {}, is_output=False), Conventions(has_all_separators=True)
        request = OpenRequest(location, path.name, options, types, lambda: fields, stack, None, conventions)
        reader, _ = open_reader(request)
        raw_reader = RawCsvReader.of(request, reader)
        while True:
            if raw_reader and (rows := raw_reader.read()):
                stored.append(rows)
            elif (block := reader.read(256, 1 << 20)).lines:
                for line, record in zip(*block, strict=True):
                    records[line] = record.reason if isinstance(record, Unreadable) else record
            else:
                break
    path.rename(moved := path.with_suffix(".moved"))
    for rows in stored:
        payloads, reasons = parse_rows(rows)
        records.update((rows.line + index, reasons.get(index, payload)) for index, payload in enumerate(payloads))
        reach("an unreadable raw row" if reasons else "raw rows")
    moved.rename(path)
    return records


@pytest.mark.reaches("raw rows", "an unreadable raw row")
@random_examples(150)
def test_raw_rows_equal_the_rows_of_the_reader(tmp_path_factory, seed):
    rng = Random(seed)
    delimiter, rows = rng.choice(",,;\t"), generate_rows(rng, count())
    rng.choice(rows)["guest"] = rng.choice(AMBIGUOUS)
    path = tmp_path_factory.mktemp("raw") / ("in.tsv" if delimiter == "\t" else "in.csv")
    path.write_bytes(encode_csv(rng, rows, delimiter))
    fields = FIELDS | {"guest": Field(rng.choice(["string", "string", "double", "timestamp"]))}
    options = ReadOptions(**rng.choice(OPTIONS))
    with pytest.MonkeyPatch.context() as patch:
        shrink_limits(patch)
        try:
            expected = read_all(path, options, fields, is_raw=False)
        except BadRequest:  # without quoting, the header may not fit its rows
            return
        assert read_all(path, options, fields, is_raw=True) == expected


LINES = st.text('ab1T,; "\xa0é', max_size=4)


@given(st.lists(LINES, min_size=1, max_size=5), st.sampled_from(",;a1"), LINES)
def test_outline_hides_no_line_that_is_blank_or_begins_like_the_header(lines, delimiter, header):
    text = "".join(f"{line}\n" for line in lines)
    unquoted = [line.replace('"', "") for line in lines]
    has_blank = any(not line.strip(BLANK + delimiter) for line in unquoted)
    has_header = bool(header) and any(line.startswith(header.replace('"', "")) for line in unquoted)

    assert has_skipped_line(text, outline_of(text, delimiter)[1], delimiter, header) == (has_blank or has_header)
