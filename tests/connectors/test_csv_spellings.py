"""CSV files as people and tools write them: quote marks, headers, numbers, dates and encodings."""

from __future__ import annotations

import csv
import io
import json
from datetime import UTC, date, datetime, time
from decimal import Decimal

import pytest
from fsspec.implementations.memory import MemoryFileSystem
from hypothesis import example, given, settings
from hypothesis import strategies as st

from palm import ConnectorError, Files
from palm.connectors.files.formats.csv_writer import CsvWriter
from palm.connectors.files.formats.text import SAMPLE_BYTES
from tests.connectors.test_reading_files import read, records


def column(tmp_path, cls, cells, **options):
    """Return the value or the error of each cell."""
    rows = records(tmp_path / "a.csv", "".join(f"{cell};x\n" for cell in ["a", *cells]), types={"a": cls}, **options)
    return [row if isinstance(row, str) else row["a"] for row in rows]


def test_a_tsv_file_is_split_at_tabs_and_its_quote_marks_are_text(tmp_path):
    titles = ['"Live, at the Park', "Morning", 'Remix 12"', '"Heroes" (demo)', '"Open', 'Shut"', '"Last']
    content = "id\tLast, First, Title\n" + "".join(f"{id}\t{title}\n" for id, title in enumerate(titles))
    assert [row["Last, First, Title"] for row in records(tmp_path / "a.tsv", content)] == titles


def test_a_valid_record_of_the_wrong_width_fails_as_one(tmp_path):
    failure, row = records(tmp_path / "a.csv", 'id,title,year\n1,"Live,1999\n2,Song,1999\n3,Remix,1999"\n4,Last,2000\n')
    assert "line 2: expected 3 fields" in failure and row["id"] == "4"


@pytest.mark.parametrize(
    ("content", "cell"),
    [
        ('"a"\t"b"\n1\t"x"\n', "x"),
        ('a\tb\n1\t"say ""hi"""\n', 'say "hi"'),
        ('a\tb\r\n1\t"Smith, J"\r\n', "Smith, J"),
        ('a\tb\n1\t""\n', ""),
    ],
    ids=["R", "pandas", "Excel", "PostgreSQL"],
)
def test_a_tsv_file_that_a_program_has_quoted_needs_no_option(content, cell, tmp_path):
    assert records(tmp_path / "a.tsv", content) == [{"a": "1", "b": cell}]


def test_the_expected_names_or_the_option_choose_between_delimiters(tmp_path, caplog):
    content = "name;price, net\nbolt;0,5\n"
    assert records(tmp_path / "a.csv", content, types={"name": str}) == [{"name": "bolt", "price, net": "0,5"}]
    assert records(tmp_path / "a.csv", "a|b\n1\n", types={"a|b": int}) == [{"a|b": 1}]
    assert not caplog.messages
    assert records(tmp_path / "a.csv", content) == [{"name;price": "bolt;0", "net": "5"}]
    assert "unless you pass delimiter=" in caplog.text
    with pytest.raises(ConnectorError, match=r"split at ';' or '\|': choose one with delimiter="):
        records(tmp_path / "a.csv", "a;b|c\n1;2|3\n")


@pytest.mark.parametrize("cell", ['"x"', "two\nlines"])
def test_the_comma_does_not_win_if_it_leaves_the_quotes_invalid(cell, tmp_path):
    csv.writer(content := io.StringIO(), delimiter=";").writerows([["a", "b, c"], [cell, "1,5"]])
    assert records(tmp_path / "a.csv", content.getvalue()) == [{"a": cell, "b, c": "1,5"}]


def test_named_texts_are_missing_values(tmp_path):
    content, types = 'n,note,other\n"NA","NA",\n -1 ,NA,NA\n', {"n": int, "note": str | None}
    assert records(tmp_path / "a.csv", content, types=types, nulls=["NA", "-1"]) == [
        {"n": None, "note": "NA", "other": ""},
        {"n": None, "note": None, "other": None},
    ]


CELLS = st.text(" ,;|\t\r\n\"'=1a\ufeff", max_size=6)


@settings(max_examples=150)
@example(names=["sql"], cells=["SELECT 1;", "a;b", "c;d"], suffix="csv", spreadsheet=False)
@example(names=["a", "b"], cells=["1", "x\r\n2\ty\r\n3\tz"], suffix="tsv", spreadsheet=False)
@given(
    names=st.lists(CELLS.map("{}x".format), min_size=1, max_size=3, unique=True),
    cells=st.lists(CELLS, min_size=3, max_size=9),
    suffix=st.sampled_from(["csv", "tsv"]),
    spreadsheet=st.none() | st.booleans(),
)
def test_written_rows_are_read_back_unchanged(names, cells, suffix, spreadsheet):
    rows = [dict(zip(names, row, strict=True)) for row in zip(*[iter(cells)] * len(names), strict=False)]
    writer = CsvWriter("\t" if suffix == "tsv" else ",", spreadsheet=spreadsheet)
    content = (writer.format_header(names) + writer.format_rows(names, rows)).encode()
    MemoryFileSystem().pipe(f"/own/out.{suffix}", content)
    assert list(map(json.loads, read(Files(f"memory://own/out.{suffix}", spreadsheet=spreadsheet))[0])) == rows
    assert list(writer.read_back(io.BytesIO(content))) == [rows]


def test_an_integer_with_a_decimal_point_is_not_rounded(tmp_path):
    assert column(tmp_path, int, [f"{2**53 + 1}.0"]) == [2**53 + 1]


@pytest.mark.parametrize(
    ("cls", "cell"),
    [
        *((int, cell) for cell in ("1.00000000000000001", "4503599627370497.5", "1e-400", "3.0")),
        *((Decimal, cell) for cell in ("-0", "sNaN", "1__0")),
        *((float, cell) for cell in ("-0", "nan", "INF")),
        (bool, "-0"),
    ],
)
def test_a_cell_is_read_alike_in_a_block_and_on_its_own(cls, cell, tmp_path):
    """With `spreadsheet`, each row is converted on its own."""
    cells = ["1", cell, "0"]
    assert repr(column(tmp_path, cls, cells)) == repr(column(tmp_path, cls, cells, spreadsheet=True))


def test_header_names_match_regardless_of_case_and_spaces(tmp_path):
    types = {"order_id": int, "amount": float}
    assert records(tmp_path / "a.csv", "Order ID, AMOUNT ,Note\n1,2,x\n", types=types) == [
        {"order_id": 1, "amount": 2.0, "Note": "x"}
    ]
    with pytest.raises(ConnectorError, match="2 columns match the field 'amount'"):
        records(tmp_path / "a.csv", "order_id,Amount,AMOUNT\n1,2,3\n", types=types)


@pytest.mark.parametrize(
    ("cells", "expected"),
    [
        (["1,5", "-0,125", "1.234,56", "1 234,5", "1,250"], [1.5, -0.125, 1234.56, 1234.5, 1.25]),
        (["1,250", "1,234.56", "1,234,567", "1'234.5", "1.250"], [1250, 1234.56, 1234567, 1234.5, 1.25]),
        (["1.250", "3.5"], [1.25, 3.5]),
    ],
)
def test_numbers_are_read_with_the_separator_of_their_column(cells, expected, tmp_path):
    assert column(tmp_path, float, cells) == expected
    assert list(map(Decimal, column(tmp_path, Decimal, cells))) == [Decimal(str(number)) for number in expected]


def test_an_ambiguous_number_fails_until_the_separator_is_named(tmp_path):
    cells = ["1.250", "0.5", *["7"] * SAMPLE_BYTES, "2,5"]
    assert "line 2: '1.250' in column 'a' is ambiguous" in column(tmp_path, float, cells)[0]
    assert "decimal=','" in column(tmp_path, int, ["1,250"])[0]
    assert column(tmp_path, float, ["1.250", "1,250"], decimal=",") == [1250, 1.25]
    assert column(tmp_path, float, ["1.250", "1,250"], decimal=".") == [1.25, 1250]
    assert records(tmp_path / "b.csv", "a;b\n1.250;2,5\n", types={"a": float, "b": float}) == [{"a": 1250, "b": 2.5}]
    assert "decimal=','" in column(tmp_path, int, ["12.000"])[0]


def test_common_spellings_of_dates_and_times_are_read(tmp_path):
    days = ["20240102", "2024/1/2", "02.01.2024", "2 Jan 2024", "January 2nd, 2024", "02-JAN-2024", "2024-01-02 00:00"]
    assert set(column(tmp_path, date, days)) == {"2024-01-02"}
    assert set(column(tmp_path, datetime, days)) == {"2024-01-02T00:00:00"}
    assert column(tmp_path, date, ["01/02/2024", "13/02/2024"]) == ["2024-02-01", "2024-02-13"]
    assert column(tmp_path, datetime, ["1/2/2024 3:04 PM", "1/13/2024 12:00:01 am", "20240102T030405Z"]) == [
        "2024-01-02T15:04:00",
        "2024-01-13T00:00:01",
        "2024-01-02T03:04:05Z",
    ]
    assert column(tmp_path, time, ["9:30"]) == ["09:30:00"]
    assert column(tmp_path, datetime, ["1735689599.9999999", "1735689599999", "1735689599"]) == [
        "2024-12-31T23:59:59.999999Z",
        "2024-12-31T23:59:59.999000Z",
        "2024-12-31T23:59:59Z",
    ]


def test_the_column_or_the_option_tells_unix_times_from_compact_dates(tmp_path):
    unix = f"{datetime.fromtimestamp(2024010215, UTC):%Y-%m-%dT%H:%M:%SZ}"
    assert column(tmp_path, datetime, ["2024010215", "2024019999"])[0] == unix
    assert column(tmp_path, datetime, ["2024010215"], date_format="%s") == [unix]
    assert all("ambiguous" in one for one in column(tmp_path, datetime, ["2024010215", "2024010216", "2024013217"]))


@pytest.mark.parametrize(
    ("cell", "format"),
    [("01/02/2024", "%m/%d/%Y"), ("2.1.24", "%d.%m.%y"), ("24002", "%y%j"), ("2024010200", "%Y%m%d%H")],
)
def test_an_ambiguous_date_fails_until_its_format_is_named(cell, format, tmp_path):
    assert "date_format=" in column(tmp_path, date, [cell])[0]
    assert column(tmp_path, date, [cell], date_format=format) == ["2024-01-02"]


@pytest.mark.parametrize(("encoding", "text"), [("utf-8-sig", "é"), ("utf-16", "é"), ("cp1252", "é"), ("utf-8", "Ã©")])
def test_only_a_byte_order_mark_overrules_the_named_encoding(encoding, text, tmp_path):
    assert records(tmp_path / "a.csv", "a\né\n".encode(encoding), encoding="cp1252") == [{"a": text}]
