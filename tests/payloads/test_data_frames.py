"""The conversion of data frames refuses what Arrow would change, and changes a dtype only to keep an integer."""

from __future__ import annotations

from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any

import numpy
import pandas
import pyarrow as pa
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from palm.payloads import data_frames
from palm.payloads.table_codec import encode_table, table_codec
from tests.support.examples import scaled

CODEC = table_codec(pandas.DataFrame)
MONTHS = pandas.period_range("2026-03", periods=2, freq="M")
TIMES = pandas.DatetimeIndex(["2026-03-01", None])
CELLS = [
    None, numpy.nan, pandas.NA, "a", "\0", "\ud800", b"a", True, 1, 2**63, 0.5, Decimal("1.5"), date.min, date.max,
    datetime(2026, 1, 1, 1), time(1, tzinfo=UTC), [1], (1,), {"a": 1}, {"b": 1}, numpy.ones(1), numpy.ones(2, "int8"),
]  # fmt: skip
ARRAYS = [
    *(numpy.array([0, 1], dtype) for dtype in ("?", "i1", "u8", ">i4", "f2", "f4", "g", "c8", "m8[s]", "M8[ns]", "S1")),
    *(pandas.array([1, None], dtype) for dtype in ("Int8", "UInt64", "boolean", "Float64", "int64[pyarrow]")),
    *(pandas.array(["a", None], dtype) for dtype in ("str", "string[python]", "string[pyarrow]", "category")),
    *(TIMES.tz_localize(zone) for zone in (None, "UTC", "dateutil/Asia/Tokyo", timezone(timedelta(hours=1), "UTC"))),
    numpy.array([numpy.nan, numpy.inf]), MONTHS, pandas.Categorical(MONTHS), pandas.cut([1, 2], 2),
]  # fmt: skip
OBJECTS = st.lists(st.sampled_from(CELLS), min_size=2, max_size=2).map(lambda cells: pandas.Series(cells, dtype=object))
NAMES = ["a", "b", "c", "", "None", "__index_level_0__", 1, None]
INDEXES = [
    pandas.RangeIndex(2), pandas.RangeIndex(2, name="a"), pandas.Index([7, 7]), pandas.Index([5, 3], name="a"), TIMES,
    MONTHS, pandas.Index(["a", b"b"]), pandas.MultiIndex.from_tuples([(1, "a"), (2, None)]),
]  # fmt: skip


def outcome_of(frame: Any) -> bytes | str:
    try:
        return CODEC.encode(frame)
    except (TypeError, ValueError) as error:
        return repr(error)


def check_like_a_full_round_trip(frame: Any) -> None:
    quick = outcome_of(frame)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(data_frames, "_has_plain_names", lambda names: False)
        patch.setattr(data_frames, "_PLAIN_CELLS", ())
        assert quick == outcome_of(frame)


@pytest.mark.filterwarnings("ignore:The DataFrame has")
@settings(max_examples=scaled(200))
@given(
    st.dictionaries(st.sampled_from(NAMES), st.sampled_from(ARRAYS) | OBJECTS, min_size=1, max_size=3),
    st.sampled_from(INDEXES),
    st.sampled_from([2, 2, 1, 0]),
)
def test_a_frame_is_refused_exactly_if_a_full_round_trip_changes_it(columns: Any, index: Any, rows: int) -> None:
    check_like_a_full_round_trip(pandas.DataFrame(columns).set_axis(index).iloc[:rows])


def test_no_dtype_or_class_of_cells_is_wrongly_taken_for_plain() -> None:
    for column in [*ARRAYS, *(pandas.Series([cell, None], dtype=object) for cell in CELLS)]:
        check_like_a_full_round_trip(pandas.DataFrame({"id": [1, 2], "x": column}))


def test_lookalikes_of_plain_names_and_zones_are_checked() -> None:
    for name, dtype in ("a", pandas.ArrowDtype(pa.string())), ("__index_level_0__", object):
        check_like_a_full_round_trip(pandas.DataFrame(1, index=[7, 7], columns=pandas.Index([name], dtype)))
    check_like_a_full_round_trip(pandas.DataFrame({"at": TIMES.tz_localize(timezone(timedelta(0), "UTC"))}))


def test_an_ordinary_frame_is_not_converted_back(monkeypatch: pytest.MonkeyPatch) -> None:
    columns = {"n": pandas.array([1, None]), "x": 0.5, "text": "a", "day": date.max, "at": TIMES.tz_localize("UTC")}
    monkeypatch.delattr(data_frames, "to_frame")
    assert data_frames.to_table(pandas.DataFrame(columns, index=[5, 3])).num_rows == 2


@pytest.mark.parametrize("column", [pandas.cut([1, 2], 2), pandas.Categorical(MONTHS)])
def test_categories_of_intervals_or_periods_name_a_remedy_that_works(column: Any) -> None:
    frame = pandas.DataFrame({"band": column})
    with pytest.raises((TypeError, ValueError), match=r"'band'.*rename_categories\(str\)"):
        CODEC.encode(frame)
    frame["band"] = frame["band"].cat.rename_categories(str)
    assert list(CODEC.decode(CODEC.encode(frame))["band"]) == list(map(str, column))


SHAPES = {
    "flat": (lambda value: value, lambda kind: kind),
    "list": (lambda value: [value], pa.list_),
    "struct": (lambda value: {"n": value}, lambda kind: pa.struct({"n": kind})),
    "map": (lambda value: [("n", value)], lambda kind: pa.map_(pa.string(), kind)),
}
INTEGERS = st.sampled_from([None, 1, 2**53, 2**53 + 1, -(2**53) - 1, 2**60, 2**63 - 1, -(2**63)])


@pytest.mark.parametrize("shape", SHAPES)
@settings(max_examples=scaled(40))
@given(st.lists(INTEGERS, max_size=4), st.booleans())
@example([2**53 + 1, None], False)
def test_a_dtype_changes_only_if_float64_would_round_an_integer(shape: str, values: Any, is_unsigned: bool) -> None:
    nest, nest_type = SHAPES[shape]
    values = [value and value % 2**64 for value in values] if is_unsigned else values
    cells, kind = list(map(nest, values)), nest_type(pa.uint64() if is_unsigned else pa.int64())
    table = pa.table({"x": pa.chunked_array([cells[:1], cells[1:]], kind)})
    frame = CODEC.decode(encode_table(table))
    if None in values and any(value and float(value) != value for value in values):
        assert [None if cell is pandas.NA else cell for cell in frame["x"].tolist()] == cells
    else:
        pandas.testing.assert_frame_equal(frame, table.to_pandas())


@given(st.lists(st.sampled_from(["tags", "price", "code"]), min_size=1, unique=True))
def test_values_survive_an_arrow_stage_that_selects_columns(names: list[str]) -> None:
    frame = pandas.DataFrame({"tags": [["a"], []], "price": [0.5, 1], "code": pandas.array([1, None])})
    table = data_frames.to_table(frame).select(names)
    assert pa.table(CODEC.decode(encode_table(table))).to_pylist() == table.to_pylist()


@pytest.mark.parametrize("cells", [[["a"], []], [1, None]])
def test_a_column_of_objects_survives_an_arrow_stage_that_renames_it(cells: list[Any]) -> None:
    table = data_frames.to_table(pandas.DataFrame({"id": [1, 2], "old": pandas.Series(cells, dtype=object)}))
    frame = CODEC.decode(encode_table(table.set_column(1, "new", table["old"])))
    assert repr(frame["new"].tolist()) == repr(cells)


def test_a_column_that_follows_the_index_keeps_its_own_values() -> None:
    table = data_frames.to_table(pandas.DataFrame({"id": [1]}, index=[date.max])).append_column("score", [[0.5]])
    pandas.testing.assert_frame_equal(CODEC.decode(encode_table(table)), table.to_pandas())
