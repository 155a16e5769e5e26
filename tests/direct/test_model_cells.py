"""The kept fields of a flat pydantic model get the JSON that pydantic writes."""

from __future__ import annotations

from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any
from uuid import UUID

import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm.direct.worker.flat_rows import encode_cells
from palm.payloads.pydantic.flat_models import model_fields


def zone_with_minutes(minutes):
    return timezone(timedelta(minutes=minutes))


VALUES = {
    bool: st.booleans(),
    int: st.integers(-(2**63) + 1, 2**63 - 1),
    str: st.text() | st.just("".join(map(chr, range(256))) + "\u2028\uffff\U0001f600"),
    float: st.floats(allow_nan=False, allow_infinity=False) | st.integers(0, 9),
    Decimal: st.decimals(allow_nan=False, allow_infinity=False),
    date: st.dates(),
    time: st.times(),
    datetime: st.datetimes(timezones=st.sampled_from([None, UTC]) | st.integers(-1439, 1439).map(zone_with_minutes)),
    timedelta: st.timedeltas(timedelta(days=-300), timedelta(days=300)),
    UUID: st.uuids(),
    list[float]: st.lists(st.floats(allow_nan=False, allow_infinity=False), max_size=3),
    list[datetime]: st.lists(st.datetimes(timezones=st.sampled_from([None, UTC])), max_size=3),
    list[UUID]: st.lists(st.uuids(), max_size=3),
    list[str]: st.lists(st.text(), max_size=3),
}
MODELS = {hint: pydantic.create_model("Row", número=(int, ...), value=(hint | None, ...)) for hint in VALUES}


@pytest.mark.parametrize("hint", VALUES, ids=str)
@given(data=st.data())
def test_cells_are_encoded_as_by_pydantic(hint: Any, data: st.DataObject) -> None:
    model, values = MODELS[hint], data.draw(st.lists(st.none() | VALUES[hint], min_size=1, max_size=3))
    expected = [model.model_construct(número=1, value=value).model_dump_json().encode() for value in values]
    assert encode_cells(model_fields(model), [cell for value in values for cell in (1, value)], model) == expected
