"""Blocks of flat results give a Parquet folder the same schema and rows as their single payloads do."""

from __future__ import annotations

import dataclasses
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from typing import Literal
from uuid import UUID

import pyarrow
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm.connectors.files.sink import block_tables
from palm.connectors.files.sink.fitting import fit_results
from palm.direct.worker.flat_rows import encode_cells
from palm.errors import ResultRejected
from palm.named_jobs.blocks.results import ResultBlock, encode_fields
from palm.named_jobs.connector import Output
from palm.named_jobs.job_types import JobTypes
from palm.payloads.column_types import type_of_hint
from palm.payloads.declared import StringForm
from palm.payloads.flat_types import dataclass_fields
from palm.payloads.pydantic.flat_models import with_model_spelling
from tests.support.rare_states import reach

Size = Enum("Size", {"SMALL": "null", "LARGE": "a,b"})
Level = IntEnum("Level", {"LOW": 1, "HIGH": 2})
TEXTS = ["", " ", "null", "NULL", "NA", "1", "true", "a,b", '"', '","', "]\n[", ",\n", "\\", "\r", "\ufeff", "\0", "'"]
DECIMALS = [
    "0E+2",
    "-0.00",
    "1E-7",
    "1E+30",
    "9" * 18,
    "9" * 20,
    "9" * 21,
    "0." + "1" * 18,
    "0." + "1" * 19,
    "1." + "0" * 50,
]
ZONES = [None, UTC, timezone(timedelta(hours=5, minutes=30)), timezone(-timedelta(hours=23, minutes=59))]
FLOATS = st.floats(allow_nan=False, allow_infinity=False)
VALUES = {
    bool: st.booleans(),
    int: st.integers(-(2**63) + 1, 2**63 - 1),
    float: FLOATS | st.integers(-(2**53) + 1, 2**53 - 1),
    str: st.sampled_from(TEXTS) | st.text(),
    Decimal: st.decimals(-1e9, 1e9, places=2) | st.sampled_from(DECIMALS).map(Decimal),
    date: st.dates(),
    time: st.times(),
    datetime: st.datetimes(datetime(2, 1, 1), datetime(9998, 1, 1), timezones=st.shared(st.sampled_from(ZONES)))
    | st.just(datetime(2026, 1, 2)),
    timedelta: st.timedeltas(timedelta(days=-300), timedelta(days=300)),
    UUID: st.uuids(),
    Size: st.sampled_from(Size),
    Level: st.sampled_from(Level),
    Literal["a", "b"]: st.sampled_from("ab"),
    list[str]: st.lists(st.sampled_from(TEXTS), max_size=2),
    list[float]: st.lists(FLOATS, max_size=2),
    list[date]: st.lists(st.dates(), max_size=2),
}


class Results:
    """Flat results that have a field for each of the hints."""

    def __init__(self, hints, *, is_model=False):
        hinted = {f"field_{index}": hint | None for index, hint in enumerate(hints)}
        row_class = dataclasses.make_dataclass("Row", hinted.items())
        self.model = pydantic.create_model("Row", **{name: (hint, ...) for name, hint in hinted.items()})
        self.model = self.model if is_model else None
        self.fields, self.types = dataclass_fields(row_class), type_of_hint(row_class)

    def payloads(self, rows):
        return encode_cells(self.fields, [cell for row in rows for cell in row], self.model)

    def block(self, rows):
        return encode_fields(with_model_spelling(self.model, [cell for row in rows for cell in row]), len(self.fields))

    def fit(self, rows, stored):
        return fit_results(Output("", [], self.payloads(rows), StringForm.OTHER, self.types), stored, JobTypes())


def content_of(fitted):
    table = pyarrow.concat_tables(fitted.tables)
    table.validate(full=True)
    return fitted.schema, table.schema, repr(table.to_pylist())  # the text tells -0.0 from 0.0


@pytest.mark.reaches("converted")
@pytest.mark.parametrize("hint", VALUES, ids=str)
@given(data=st.data(), is_model=st.booleans(), is_first_file=st.booleans())
def test_blocks_equal_their_payloads(hint, data, is_model, is_first_file):
    hints = data.draw(st.permutations([hint, *data.draw(st.lists(st.sampled_from(list(VALUES)), max_size=2))]))
    some_rows = st.lists(st.tuples(*(st.none() | VALUES[hint] for hint in hints)), min_size=1, max_size=3)
    earlier, singles, before, after, last = (data.draw(some_rows) for _ in range(5))
    results = Results(hints, is_model=is_model)
    try:
        stored = None if is_first_file else results.fit(earlier, None).schema
        fitted = results.fit(singles, stored)
    except ResultRejected:
        return
    blocks = [(0, results.block(before)), (len(singles), results.block(after)), (len(singles), results.block(last))]

    converted = block_tables.with_blocks(fitted, len(singles), blocks, stored, results.types)

    assert ResultBlock(0, len(last), [], list(results.fields), blocks[-1][1]).payloads() == results.payloads(last)
    if converted:
        reach("converted")
        assert content_of(converted) == content_of(results.fit(before + singles + after + last, stored))


@pytest.mark.parametrize(
    ("earlier", "value"),
    [
        (datetime(2026, 1, 2), datetime(2026, 1, 2, tzinfo=UTC)),
        (datetime(2026, 1, 2, tzinfo=UTC), datetime(2026, 1, 2)),
        (None, datetime(2026, 1, 2)),
        *((Decimal(1), Decimal(text)) for text in ("1E+30", "1E-30", "9" * 21, "0." + "1" * 19)),
    ],
)
def test_value_that_would_change_the_schema_or_be_rejected_is_left_to_the_payloads(earlier, value):
    results = Results([type(value)])
    stored = results.fit([[earlier]], None).schema

    assert block_tables.with_blocks(None, 0, [(0, results.block([[value]]))], stored, results.types) is None


def test_usual_values_need_no_python_objects(monkeypatch):
    monkeypatch.delattr(block_tables, "_decode")
    row = (1, 0.5, True, "a, b", Decimal("-19.99"), date(2026, 1, 2), time(3), datetime(2026, 1, 2, 3, 4), UUID(int=7))
    results, rows = Results(map(type, row)), [row, (None,) * len(row)]
    expected = results.fit(rows, None)

    converted = block_tables.with_blocks(None, 0, [(0, results.block(rows))], expected.schema, results.types)

    assert content_of(converted) == content_of(expected)
