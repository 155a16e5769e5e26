"""The quick paths for lists of floats give the same Parquet files as converting each number by itself."""

from __future__ import annotations

from decimal import Decimal
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from palm.connectors.files.formats import arrow_arrays, parquet_writer
from palm.named_jobs.row_values import typed_value
from tests.connectors.test_merging import write_folder
from tests.support.examples import scaled
from tests.support.rare_states import reach

FLOATS = ["0.5", "-0.0", "0.30000000000000004", "1.25e-7", "null"]
OTHERS = ["2", "1e22", "1.50", "9007199254740993", "0.1234567890123456789", "true", '"NaN"', "[1.5]", "1e-400"]

vectors = st.lists(st.sampled_from(FLOATS * 3 + OTHERS), max_size=3).map(lambda items: f"[{','.join(items)}]")
cells = st.one_of(vectors, vectors, vectors, st.sampled_from(["null", "1.5", '"ab"', '{"a":1.5}']))
rows = st.builds('{{"v":{}{}}}\n'.format, cells, st.sampled_from([',"id":1'] * 4 + ["", ',"id":1.5', ',"new":1']))


@pytest.mark.reaches("parsed quickly", "rejected")
@settings(max_examples=scaled(300))
@given(st.lists(st.lists(rows, min_size=1, max_size=2), max_size=2), st.sampled_from([None, ["double"], ["decimal"]]))
def test_folder_is_the_same_as_one_that_is_written_number_by_number(later: list[list[str]], hint: Any) -> None:
    files = [({"v": hint, "id": "int64"}, "".join(lines).encode()) for lines in [['{"v":[0.5],"id":1}\n'], *later]]

    def watch(*arguments: Any, parse: Any = parquet_writer.parse_lines) -> Any:
        if (table := parse(*arguments)) is not None:
            reach("parsed quickly")
        return table

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(parquet_writer, "parse_lines", watch)
        quick = write_folder(files, False)
        patch.setattr(parquet_writer, "parse_lines", lambda *_: None)
        patch.setattr(arrow_arrays, "_needs_no_check", lambda *_: False)
        patch.setattr(arrow_arrays, "typed_column", lambda values, kind: [typed_value(item, kind) for item in values])
        assert quick == write_folder(files, False)
    if str in map(type, quick):
        reach("rejected")


@settings(max_examples=scaled(300))
@given(st.lists(rows, min_size=1, max_size=3), st.sampled_from([None, ["double"], ["decimal"]]), st.booleans())
@example(['{"v":[0.5],"id":1}\n', '{"v":[0.25],"id":2}\n'], ["double"], False)
@example(['{"v":[0.5],"id":1}\n', '{"v":[0.1234567890123456789],"id":1.5}\n'], None, False)
def test_first_file_has_the_schema_that_a_survey_of_all_rows_gives(lines, hint, has_hints):
    files = [({"v": hint}, "".join(lines).encode())]
    quick = write_folder(files, has_hints)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(parquet_writer, "parse_lines", lambda *_: None)
        assert quick == write_folder(files, has_hints)


@given(st.lists(st.floats(-1e20, 1e20), min_size=1, max_size=4))
def test_floats_among_decimals_get_room_for_all_their_digits(numbers: list[float]) -> None:
    values = [*numbers, Decimal("0.1234567890123456789")]
    schema = parquet_writer.choose_schema([([{"v": values}], None)])
    if str(schema[0].type) != "string":  # no decimal has enough digits
        [row] = parquet_writer.table_of(schema, [{"v": values}], None).to_pylist()
        assert row["v"] == [Decimal(str(value)) for value in values]
