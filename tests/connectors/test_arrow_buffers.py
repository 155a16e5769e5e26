"""Arrays that are built from buffers equal pyarrow's own, and spare a job the import of pandas."""

from __future__ import annotations

import subprocess
import sys
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path

import pyarrow
import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm.connectors.files.formats.arrow_arrays import are_within_scale
from palm.connectors.files.formats.arrow_buffers import plain_array

ZONES = st.one_of(st.integers(-1439, 1439).map(lambda minutes: 60 * minutes), st.integers(-86_399, 86_399)).map(
    lambda seconds: timezone(timedelta(seconds=seconds))
)
DECIMALS = st.one_of(
    st.builds("{}E{}".format, st.integers(-(10**45), 10**45), st.integers(-20, 3)).map(Decimal),
    st.builds("{}E-{}".format, st.integers(-(10**6), 10**6), st.integers(0, 3)).map(Decimal),
    st.sampled_from(["NaN", "-Infinity", "-0", "0E+2", str(2**128 + 1)]).map(Decimal),
)
MOMENTS = st.datetimes(timezones=st.none() | ZONES)
CASES = {
    pyarrow.bool_(): (st.booleans(), True),
    pyarrow.int64(): (st.integers(), -7),
    pyarrow.float64(): (st.floats(allow_nan=False), 0.1),
    pyarrow.string(): (st.text(st.characters()), 'é","'),
    pyarrow.date32(): (st.dates(), datetime.max.date()),
    pyarrow.timestamp("us"): (MOMENTS, datetime.max),
    pyarrow.timestamp("us", "UTC"): (MOMENTS, datetime(2026, 1, 1, tzinfo=timezone(timedelta(hours=-3)))),
    pyarrow.decimal128(38, 18): (DECIMALS, Decimal("-1.50")),
    pyarrow.decimal128(5, 2): (DECIMALS, Decimal("999.99")),
    pyarrow.decimal128(38, 0): (DECIMALS, Decimal(10**38 - 1)),
}
"""For each type, values that may not fit, and a usual one."""


@pytest.mark.parametrize("arrow_type", CASES, ids=str)
@given(data=st.data())
def test_plain_array_equals_that_of_pyarrow(arrow_type: pyarrow.DataType, data: st.DataObject) -> None:
    strategy, usual = CASES[arrow_type]
    assert plain_array([None, usual], arrow_type).to_pylist() == [None, usual]
    values = data.draw(st.lists(st.none() | st.just(usual) | strategy, max_size=10))
    if (array := plain_array(values, arrow_type)) is None:
        return
    array.validate(full=True)
    assert array.equals(pyarrow.array(values, arrow_type))
    if isinstance(usual, datetime):
        assert all(bool(value.tzinfo) == bool(arrow_type.tz) for value in filter(None, values))
    if isinstance(usual, Decimal):
        assert are_within_scale(values, arrow_type.scale)


JOB = """
import sys
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from pathlib import Path

import palm
from palm.testing import simulate

@dataclass
class Sale:
    id: int
    day: date
    at: datetime
    amount: Decimal
    note: str | None

class Shop(palm.RegisteredServer):
    def copy(self, sale: Sale) -> Sale:
        return sale

Path("in.csv").write_text("id,day,at,amount,note\\n" + "1,2026-01-02,2026-01-02T03:04:05,1.50,\\n" * 500)
with simulate(Shop) as sim:
    for direct in False, "shipped":
        into = palm.Files(f"{direct}/{{id}}.parquet")
        run = sim.client().run(str(direct), palm.Files("in.csv"), "shop.copy", into=into, direct=direct)
        assert run.ledger.delivered == 500
assert "pandas" not in sys.modules
"""


def test_job_to_parquet_does_not_import_pandas(tmp_path: Path) -> None:
    (tmp_path / "job.py").write_text(JOB)
    subprocess.run([sys.executable, "job.py"], cwd=tmp_path, check=True)
