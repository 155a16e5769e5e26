"""Release 0.9.0 converts most cells one by one. Reading by column must give the same bytes, because they decide where a
chunk ends, and a job that continues compares their checksum.
"""

from __future__ import annotations

import csv
import io
import math
import pickle
import shutil
import subprocess
import sys
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from http import HTTPMethod, HTTPStatus
from random import Random
from uuid import UUID

import pyarrow as pa
import pyarrow.parquet
import pytest

from palm.connectors.files.formats.block import ColumnRows
from palm.connectors.files.formats.csv_cells import CellParser
from palm.named_jobs.job_types import JobTypes
from palm.payloads.column_types import Field, type_of_hint
from tests.released.stored import read_files
from tests.released.trees import COMMITS, PREVIOUS, tree_of
from tests.support.examples import seeds

NOON = "2024-02-29T12:00:00"
USUAL_CELLS = [
    (int, ["1", "-20", "0", "7.0"]),
    (float, ["1.5", "-2", "1e-7"]),
    (Decimal, ["1.50", "-0.01", "12"]),
    (bool, ["true", "False", "1"]),
    (str, ["a", "é, b", 'a "b"']),
    (date, ["2024-02-29", "0001-01-01"]),
    (datetime, [NOON, f"{NOON}.5Z", f"{NOON}.123456000+00:00", "2024-02-29 12:00:00-03:30"]),
    (datetime, [f"{NOON}+00", f"{NOON}.25-0330", "2024-02-29 12:00"]),
    (time, ["12:00", "01:02:03.5", "23:59:59Z"]),
    (UUID, [str(UUID(int=10)), UUID(int=11).hex.upper()]),
    (HTTPMethod, ["GET", "PUT"]),
    (list[str], ['["a", "b"]', "[]"]),
    (list[float], ["[1, 2.50]", "[]"]),
    (dict[str, int], ['{"a": 1}', "{}"]),
]
OTHER_CELLS = [
    (bool, ["yes", "N"]),
    (float, ["1,5", "1.250", "1 000"]),
    (date, ["13/02/2024", "01/02/2024"]),
    (timedelta, ["PT5S", "1:02:03"]),
    (bytes, ["YQ==", "\\x61"]),
    (HTTPStatus, ["200", "404"]),
    (list[bool], ["[1, false]"]),
    (list[Decimal], ["[1.50, 0.12345678901234567890]"]),
    (list[datetime], [f'["{NOON}"]', f'["{NOON}.123456789"]']),
]
ODD_CELLS = [
    " ", "NA", " NA", "x", "null", "nan", "-0", "+1", "01", "1_0", "1.250", "1e999", "9" * 30, "\u0661", "a\nb", '"',
    "\udcff", "2023-02-29", "0000-01-01", f"{NOON}.123456789", f"{NOON}+24:00", "2024-02-29 24:00", "24:00", "[1e999]",
    "[0.12345678901234567890]", "[1", "1] [2", '[""]', "2024-02-29\n2024-02-29", NOON, "2024-02-29",
]  # fmt: skip
OPTIONS = [{"nulls": ["NA", "0"]}, {"nulls": ["", " NA"]}, {"decimal": ","}, {"date_format": "%d/%m/%Y"}, *[{}] * 5]


def csv_case(random: Random) -> tuple:
    kinds = dict(zip("abcd", random.choices(USUAL_CELLS + OTHER_CELLS, k=random.randint(1, 4)), strict=False))
    empty_share, odd_share, quoted_share = random.choice([0, 0.2, 0.9]), *random.choices([0, 0, 0.03, 0.4], k=2)
    options = {"delimiter": random.choice(",;\t"), "columns": list(kinds), **random.choice(OPTIONS)}
    options["quoting"] = random.random() < 0.9

    def cell(usual: list[str]) -> str:
        text = random.choice(usual)
        if random.random() < empty_share:
            text = random.choice(["", *options.get("nulls", [])])
        if random.random() < odd_share:
            text = random.choice([random.choice(ODD_CELLS), f" {text} ", text[:-1], text.replace("2", "9", 2)])
        if random.random() < quoted_share or set(text) & set(',"\n'):
            return '"' + text.replace('"', '""') + '"'
        return text

    ending = random.choice(["\n", "\r\n"])
    lines = [options["delimiter"].join(cell(usual) for _, usual in kinds.values()) + ending for _ in range(20)]
    declared = {name: hint for name, (hint, _) in kinds.items() if random.random() < 0.25}
    # Releases up to 0.16.0 checked a declared enum only in some rows.
    options["types"] = {name: hint for name, hint in declared.items() if hint not in (HTTPMethod, HTTPStatus)}
    fields = {
        name: Field(type_of_hint(hint), random.random() < 0.6, random.random() < 0.4)
        for name, (hint, _) in kinds.items()
        if random.random() < 0.9
    }
    return "".join(lines).encode(errors="surrogateescape"), options, fields


def arrow_kinds() -> list[tuple]:
    """Return Arrow types, each with usual and odd values."""
    kinds = [
        (pa.int64(), [1, -(2**63)], [0]),
        (pa.float32(), [0.1, -0.0], [math.nan, math.inf]),
        (pa.bool_(), [True, False], [None]),
        (pa.string(), ["a", "", 'é\n"'], ["null"]),
        (pa.binary(), [b"\xff"], [b""]),
        (pa.dictionary(pa.int32(), pa.string()), ["a", "b"], [""]),
        (pa.decimal128(12, 2), [Decimal("1.50"), Decimal("-0.01")], [0]),
        (pa.decimal256(50, 18), [Decimal("1e-7"), Decimal("1e30")], [0]),
        (pa.date32(), [19_000, -1, -719_162, 2_932_896], [-719_163, 2_932_897]),
        (pa.time64("us"), [0, 1_500_000], [1]),
        (pa.duration("ns"), [10**9], [1]),
        (getattr(pa, "uuid", pa.binary)(), [UUID(int=10).bytes, b"0123456789abcdef"], [bytes(16)]),
        (pa.struct({"x": pa.float64(), "day": pa.date32()}), [{"x": 1.5, "day": 3}, {}], [{"x": math.nan}]),
    ]
    for unit, second in ("ms", 10**3), ("us", 10**6), ("ns", 10**9):
        clocks_go_back = 1_698_541_200 * second
        usual = [clocks_go_back, clocks_go_back - second // 2, clocks_go_back - 10**7 * second]
        odd = [1, -1, -4 * 10**9 * second, 4_118_000_000 * second, 2**63 - 1, -(2**63), 253_402_300_799_000]
        # Until 1847, London's offset had seconds. Releases up to 0.10.0 rounded it to minutes.
        since_1849 = [max(value, -38 * 10**8 * second) for value in odd]
        for zone in None, "UTC", "Europe/London", "-03:30":
            kinds.append((pa.timestamp(unit, zone), usual, since_1849 if zone == "Europe/London" else odd))
    return kinds


def as_parquet(columns: list, names: list[str]) -> bytes:
    file = io.BytesIO()
    pyarrow.parquet.write_table(pa.table(columns, names), file, row_group_size=7)
    return file.getvalue()


def parquet_case(random: Random) -> tuple:
    empty_share, odd_share = random.choice([0, 0.2, 0.9]), random.choice([0, 0.1])
    kinds = [*arrow_kinds(), (pa.map_(pa.string(), pa.int64()), [[("a", 1)], []], [[("a", 1), ("a", 2)]])]
    columns = []
    for arrow_type, usual, odd in random.sample(kinds, 3):
        values = [random.choice(odd if random.random() < odd_share else usual) for _ in range(12)]
        column = pa.array([None if random.random() < empty_share else value for value in values], arrow_type)
        if random.random() < 0.2 and not pa.types.is_dictionary(arrow_type):
            column = pa.ListArray.from_arrays([0, 0, None, 3, 4, 4, 6, None, 7, 8, 9, 10, 12], column)
        columns.append(column)
    names = ["a", "b c", random.choice(["é", "class", "", "cell_0", 'a"', "a"])]
    return as_parquet(columns, names), {"chunk": random.choice([None, None, 4])}, {}


@pytest.mark.parametrize("release", [COMMITS["0.9.0"], PREVIOUS])
@pytest.mark.parametrize("seed", seeds(5))
def test_generated_files_give_the_payloads_errors_and_blocks_of_the_release(release, seed, tmp_path, run_folder):
    random = Random(seed)
    cases = [csv_case(random) for _ in range(400)] + [parquet_case(random) for _ in range(100)]
    (tmp_path / "cases").write_bytes(pickle.dumps(cases))
    (tmp_path / "palm").symlink_to(tree_of(release, run_folder) / "palm")
    script = shutil.copy(read_files.__file__, tmp_path)
    subprocess.run([sys.executable, script, "cases", "blocks"], cwd=tmp_path, check=True)

    for case, expected in zip(cases, pickle.loads((tmp_path / "blocks").read_bytes()), strict=True):
        assert read_files.read_in_every_way(case) == expected, case[1:]


@pytest.mark.parametrize("null", ["", "NA"])
@pytest.mark.parametrize(("hint", "cells"), USUAL_CELLS)
def test_usual_csv_cells_are_not_parsed_one_by_one(hint, cells, null, monkeypatch):
    monkeypatch.delattr(CellParser, "_convert")
    text = io.StringIO()
    csv.writer(text).writerows([("a", "b"), *((cell, "x") for cell in [*cells, null])])
    options = {"nulls": [null]} if null else {}
    reader = read_files.open_reader(text.getvalue().encode(), options, {"a": Field(type_of_hint(hint), True)})

    rows = reader.read_columns(1000, 1 << 20).records

    assert isinstance(rows, ColumnRows) and rows.classes == [None, str]
    assert rows[len(cells)] == b'{"a":null,"b":"x"}'


def test_usual_parquet_rows_are_not_encoded_one_by_one(monkeypatch):
    monkeypatch.delattr(JobTypes, "encode_row")
    columns = [pa.array([usual[0], None], arrow_type) for arrow_type, usual, _ in arrow_kinds()]
    reader = read_files.open_reader(as_parquet(columns, [str(column.type) for column in columns]), {}, {})

    assert list(map(type, reader.read(10, 1 << 20).records)) == [bytes, bytes]


@pytest.mark.parametrize("zone", [None, "UTC", "Europe/London", "-03:30"])
def test_the_time_that_pandas_takes_for_nat_does_not_fail_its_row(zone):
    column = pa.array([-(2**63)], pa.timestamp("ns", zone))
    reader = read_files.open_reader(as_parquet([column], ["at"]), {}, {})

    assert list(reader.read(10, 1 << 20).records) == [b'{"at":"NaT"}']
