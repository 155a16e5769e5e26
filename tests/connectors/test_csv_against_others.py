"""CSV files that pass between PALM and Python's `csv` module, DuckDB or PostgreSQL's COPY keep their rows."""

import csv
import io
import json
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import partial
from unittest import mock

import duckdb
import msgspec
import psycopg
import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm import ConnectorError, Files
from palm.connectors.files.formats import line_formats
from palm.connectors.files.formats.csv_cells import Spellings
from palm.connectors.files.formats.csv_columns import ColumnParser
from palm.connectors.files.formats.csv_rows import CsvRows
from palm.connectors.files.formats.csv_writer import CsvWriter, NewColumn, decode_rows
from palm.connectors.files.formats.interfaces import Content
from palm.connectors.files.formats.line_batches import batches_of_lines
from palm.connectors.files.formats.writers import write_file
from palm.connectors.files.read_options import ReadOptions
from palm.connectors.files.source import file_source
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.column_types import Field
from tests.connectors.generation import generated
from tests.connectors.test_reading_files import read

DELIMITERS = st.sampled_from(",;\t|")


@pytest.fixture
def path(tmp_path):
    return tmp_path / "table.csv"


def rows_of(path, batch=4096, **options):
    """Read a file with a restart after each batch. A row that fails is its reason."""
    with mock.patch.object(file_source, "BATCH_RECORDS", batch):
        payloads, _ = read(Files(path, **options), restart=True)
    return [one.reason if isinstance(one, Unreadable) else json.loads(one) for one in payloads]


@st.composite
def tables(draw, delimiter, *, other_cells=st.nothing()):
    """Generate rows whose cells have quote marks, other delimiters, and lines that look like rows."""
    names = ["a", "b", "c"][: draw(st.integers(2, 3))]
    row_like = delimiter.join("x" * len(names))
    multi_line = st.builds(
        lambda newline, count: newline.join(["x", *[row_like] * count]),
        st.sampled_from(["\n", "\r\n"]),
        st.integers(1, 3),
    )
    cells = multi_line | st.text('xé ,;|\t"\r\n', max_size=4) | st.just('"x"') | other_cells
    rows = draw(st.lists(st.lists(cells, min_size=len(names) - 1, max_size=len(names) - 1), min_size=1, max_size=5))
    return [dict(zip(names, [str(number), *row], strict=True)) for number, row in enumerate(rows)]


def read_with_csv_module(text, delimiter, quoting=csv.QUOTE_MINIMAL):
    """Return the rows, or None if the text is not a table in this dialect."""
    try:
        names, *rows = filter(
            None, csv.reader(io.StringIO(text, ""), delimiter=delimiter, quoting=quoting, strict=True)
        )
        return [dict(zip(names, row, strict=True)) for row in rows]
    except (csv.Error, ValueError):
        return None


def check_reading(path, delimiter, expected, batch=4096, *, quoting=True, **options):
    """Only a tab-separated file that has two readings may be refused."""
    try:
        assert rows_of(path, batch, **options) == expected
    except ConnectorError as error:
        text = path.read_bytes().decode()
        readings = [read_with_csv_module(text, delimiter, one) for one in (csv.QUOTE_MINIMAL, csv.QUOTE_NONE)]
        assert delimiter == "\t" and None not in readings and readings[0] != readings[1] and "quoting=" in str(error)
        assert rows_of(path, batch, quoting=quoting, **options) == expected


@generated(200)
@given(st.data(), DELIMITERS, st.sampled_from(["\n", "\r\n"]), st.booleans(), st.integers(1, 6))
def test_rows_of_the_csv_module_are_read(path, data, delimiter, newline, quotes_all, batch):
    rows = data.draw(tables(delimiter))
    with path.open("w", newline="") as file:
        for row in [rows[0].keys(), *map(dict.values, rows)]:
            # With any other line ending, Python 3.11 leaves a carriage return unquoted.
            csv.writer(line := io.StringIO(), delimiter=delimiter, quoting=int(quotes_all)).writerow(row)
            file.write(line.getvalue()[:-2] + newline)
    check_reading(path, delimiter, rows, batch)


@generated(100)
@given(
    st.lists(st.sampled_from(['"x', 'x"', '"x"', '"x" y', 'x "y"', '"x, y"', "x", '"']), min_size=1), st.integers(1, 6)
)
def test_tab_separated_rows_without_quoting_are_read(tmp_path, cells, batch):
    (path := tmp_path / "table.tsv").write_text("a\tb\n" + "".join(f"{n}\t{cell}\n" for n, cell in enumerate(cells)))
    check_reading(path, "\t", [{"a": str(n), "b": cell} for n, cell in enumerate(cells)], batch, quoting=False)


@generated(20)
@given(st.sampled_from(";|\t"), st.integers(1, 4), st.integers(1, 3))
def test_other_delimiters_in_a_comma_separated_file_are_text(path, other, count, length):
    names = ["id", other.join("abcde"[: count + 1])]
    rows = [dict(zip(names, [str(n), other.join("x" * (count + 1))], strict=True)) for n in range(length)]
    path.write_text("".join(",".join(row) + "\n" for row in [names, *map(dict.values, rows)]))
    assert rows_of(path) == rows


@generated(60)
@given(st.lists(st.text("x ,\t\xa0\ufeff\x1a\r\n", max_size=4), max_size=4), st.sampled_from(["a", "a,b", "a, b"]))
def test_lines_without_quote_marks_are_split_as_by_the_csv_module(path, lines, header):
    path.write_bytes("\n".join([header, *lines]).encode())
    with mock.patch.object(CsvRows, "_split_plainly", return_value=[]):
        expected = rows_of(path, delimiter=",", columns=header.split(","), encoding="utf-8")
    assert rows_of(path, delimiter=",", columns=header.split(","), encoding="utf-8") == expected


QUOTED_CELLS = st.sampled_from(["x", "", '"x"', '""', '"x,y"', '"x\ty"', '" "']) | st.text('x,"\r\n ', max_size=4)


@generated(200)
@given(
    st.lists(st.tuples(QUOTED_CELLS, QUOTED_CELLS), max_size=3),
    st.sampled_from(",\t"),
    st.sampled_from([None, True, False]),
)
def test_quoted_cells_are_split_as_by_the_csv_module(path, rows, delimiter, quoting):
    def read_rows():
        try:
            return rows_of(path, delimiter=delimiter, columns=["a", "b"], quoting=quoting)
        except ConnectorError as error:
            return str(error)

    path.write_bytes("".join(f"{delimiter.join(row)}\r\n" for row in rows).encode())
    with mock.patch.object(CsvRows, "_split_plainly", return_value=[]):
        expected = read_rows()
    assert read_rows() == expected


@generated(60)
@given(
    st.lists(st.text("01.-e_ntru", max_size=5) | st.just("true"), max_size=3),
    st.sampled_from([int, float, Decimal, bool]),
)
def test_columns_are_converted_like_single_cells(path, cells, cls):
    path.write_text("a,b\n" + "".join(f"x,{cell}\n" for cell in cells))
    with mock.patch.object(CsvRows, "_convert_plainly", return_value=None):
        expected = rows_of(path, types={"b": cls})
    assert repr(rows_of(path, types={"b": cls})) == repr(expected)


_PAIRS = st.sampled_from(["00", "01", "02", "12", "24", "29", "30", "60"])
_DAYS = st.builds("{}-{}-{}".format, st.sampled_from(["0000", "2023", "2024"]), _PAIRS, _PAIRS) | st.just("2024-02-29")
_ZONES = st.sampled_from(["", "Z", ".5", ".1234560Z"]) | st.builds("+{}:{}".format, _PAIRS, _PAIRS)
_MOMENTS = st.builds("{}{}{}:{}:{}{}".format, _DAYS, st.sampled_from("T "), _PAIRS, _PAIRS, _PAIRS, _ZONES)


@pytest.mark.parametrize(("kind", "cls", "texts"), [("date32", date, _DAYS), ("timestamp", datetime, _MOMENTS)])
@given(data=st.data())
def test_checked_dates_are_valid_and_decoded_as_from_json(kind, cls, texts, data):
    cells = data.draw(st.lists(texts, min_size=1, max_size=2))
    try:
        column = ColumnParser("at", Field(kind), ReadOptions(), Spellings).parse_filled(cells)
    except ValueError:
        return
    if column.decoded is not None:
        assert column.values == cells and all(map(datetime.fromisoformat, cells))
        assert repr(column.decoded) == repr(msgspec.json.decode(json.dumps(cells), type=list[cls]))


@generated(100)
@given(
    st.lists(st.sampled_from([*"1 \t\xa0\ufeff\x1a\x0b\r\udcff", "{}", "\n", "\r\n", "1\n", "1\r\n"]), max_size=6),
    st.sampled_from(["jsonl", "lines"]),
)
def test_a_block_of_lines_is_read_like_single_lines(path, pieces, format):
    path.write_bytes("".join(["1\r\n", *pieces]).encode(errors="surrogateescape"))
    with mock.patch.object(line_formats.Lines, "encode_plainly", return_value=[]):
        expected = read(Files(path, format=format))
    assert read(Files(path, format=format)) == expected


@generated(40)
@given(st.lists(st.dictionaries(st.sampled_from('ab"'), st.integers(0, 9)), max_size=4))
def test_a_column_that_appears_late_is_in_the_header(rows):
    def written(**options):
        parts = [partial(io.BytesIO, msgspec.json.encode(row) + b"\n") for row in rows]
        content = Content(read_batches=partial(batches_of_lines, parts), types=None, csv=CsvWriter(), **options)
        write_file(file := io.BytesIO(), "csv", content)
        return file.getvalue()

    names = list({name: None for row in rows for name in row})
    assert next(csv.reader(io.StringIO(written().decode())), []) == names
    if names and names == list(rows[0]):
        assert written(may_restart=True) == written()
    else:
        with pytest.raises(NewColumn):
            written(may_restart=True)


@generated(60)
@given(st.sampled_from(["a", "a;b", "a|b", "a\tb"]), st.lists(st.text('x ,"\n', max_size=3), min_size=1, max_size=4))
def test_a_single_column_of_the_csv_module_is_read(path, name, cells):
    with path.open("w", newline="") as file:
        csv.writer(file).writerows([cell] for cell in [name, "x", *cells])
    expected = [{name: cell} for cell in ["x", *cells]]
    assert rows_of(path, nulls=[""]) == expected


@generated(30)
@given(DELIMITERS, st.lists(st.lists(st.sampled_from([None, "x"]), min_size=2, max_size=2), max_size=4))
def test_a_row_of_nulls_is_read_or_reported_with_the_option(path, caplog, delimiter, rows):
    with path.open("w", newline="") as file:
        csv.writer(file, delimiter=delimiter).writerows(["ab", *rows])
    caplog.clear()
    assert rows_of(path, nulls=[""]) == [{"a": a, "b": b} for a, b in rows] and not caplog.text
    assert len(rows_of(path)) == sum(map(any, rows))
    assert ("nulls=['']" in caplog.text) == ([None, None] in rows)


CELLS = (
    st.text("x", min_size=1)
    | st.text("xé1 ,;|\t\"\\\n[]{=-'\xa0\ufeff\x1a", max_size=2)
    | st.sampled_from([None, True, "null", ",null", [1], [], {}, {"a": 1}])
    | st.integers()
    | st.floats(allow_nan=False, allow_infinity=False)
)


@generated(150)
@given(
    st.lists(st.dictionaries(st.sampled_from("ab"), CELLS), min_size=1, max_size=2),
    st.sampled_from(",;\t|x."),
    st.none() | st.booleans(),
)
def test_json_lines_are_written_like_their_decoded_rows(rows, delimiter, spreadsheet):
    lines = msgspec.json.Encoder().encode_lines(rows)
    fast, plain = (CsvWriter(delimiter, spreadsheet=spreadsheet) for _ in range(2))
    assert fast.format_lines("ab", lines) == plain.format_rows("ab", decode_rows(lines)).encode()


@pytest.fixture
def postgres(postgres_url):
    with psycopg.connect(postgres_url, autocommit=True) as connection:
        yield connection.cursor()


def write_with_palm(path, delimiter, rows):
    writer, names = CsvWriter(delimiter), list(rows[0])
    path.write_bytes((writer.format_header(names) + writer.format_rows(names, rows)).encode())


@generated(25)
@given(st.data(), DELIMITERS)
def test_rows_pass_to_duckdb_and_the_csv_module_and_back(path, data, delimiter):
    rows = data.draw(tables(delimiter, other_cells=st.none()))
    write_with_palm(path, delimiter, rows)
    as_text = [{name: cell or "" for name, cell in row.items()} for row in rows]
    assert read_with_csv_module(path.read_bytes().decode(), delimiter) == as_text
    options = f"""header, delim '{delimiter}', quote '"', escape '"'"""
    duckdb.sql(f"CREATE OR REPLACE TABLE t ({', '.join(f'{name} text' for name in rows[0])})")
    duckdb.sql(f"COPY t FROM '{path}' ({options}, auto_detect false, allow_quoted_nulls false, new_line '\\r\\n')")
    assert duckdb.sql("FROM t").fetchall() == [tuple(row.values()) for row in rows]
    duckdb.sql(f"COPY t TO '{path}' ({options})")
    check_reading(path, delimiter, rows, types=dict.fromkeys(rows[0], str | None))


@generated(25)
@given(st.data(), DELIMITERS, st.sampled_from(["", "NA", "\\N"]))
def test_rows_pass_to_postgresql_and_back(path, postgres, data, delimiter, null):
    rows = data.draw(tables(delimiter, other_cells=st.sampled_from([None, "NA", "\\N"])))
    rows = [{name: None if null and cell == "" else cell for name, cell in row.items()} for row in rows]
    write_with_palm(path, delimiter, rows)
    postgres.execute(f"DROP TABLE IF EXISTS t; CREATE TABLE t ({', '.join(f'{name} text' for name in rows[0])})")
    with postgres.copy(f"COPY t FROM STDIN (FORMAT csv, HEADER, DELIMITER '{delimiter}')") as copy:
        copy.write(path.read_bytes())
    assert postgres.execute("TABLE t").fetchall() == [tuple(row.values()) for row in rows]
    with postgres.copy(f"COPY t TO STDOUT (FORMAT csv, HEADER, DELIMITER '{delimiter}', NULL '{null}')") as copy:
        path.write_bytes(b"".join(copy))
    options = {"nulls": [null]} if null else {}
    check_reading(path, delimiter, rows, types=dict.fromkeys(rows[0], str | None), **options)


@generated(150)
@given(
    st.lists(st.tuples(st.integers(0, 20).map((250).__mul__), st.decimals(0, 3000, places=2)), min_size=1, max_size=4),
    st.sampled_from([".,", ",.", ".", ", "]),
    st.sampled_from([int, float, Decimal]),
    st.booleans(),
    st.integers(1, 4),
)
def test_numbers_that_python_formats_for_a_locale_are_read(path, numbers, marks, cls, has_typed_price, batch):
    """The price shows the file's convention, so a count may fail only if the function does not read the price."""
    locale = str.maketrans({".": marks[0], ",": marks[1:]})
    path.write_text("count;price\n" + "".join(f"{count:,};{price:,}\n".translate(locale) for count, price in numbers))
    rows = rows_of(path, batch, types={"count": cls} | ({"price": Decimal} if has_typed_price else {}))
    for row, (count, price) in zip(rows, numbers, strict=True):
        if isinstance(row, str):
            assert not has_typed_price and count >= 1000 and "decimal=" in row
        else:
            assert Decimal(row["count"]) == count and (not has_typed_price or Decimal(row["price"]) == price)


@generated(100)
@given(
    st.lists(st.datetimes(datetime(2002, 1, 1), datetime(2030, 1, 1)), min_size=1, max_size=4),
    st.sampled_from(["%Y%m%d%H", "%Y%m%d", "%Y%m%d%H%M%S", "%d/%m/%Y", "%m/%d/%Y %H:%M", "%d.%m.%Y", "%d %b %Y", "%s"]),
)
def test_dates_that_python_formats_are_read_or_name_the_option(path, moments, format):
    if format == "%s":
        expected = [moment.replace(microsecond=0, tzinfo=UTC) for moment in moments]
        cells = [str(int(moment.timestamp())) for moment in expected]
    else:
        cells = [moment.strftime(format) for moment in moments]
        expected = [datetime.strptime(cell, format) for cell in cells]
    path.write_text("\n".join(["at", *cells]))
    for row, moment in zip(rows_of(path, types={"at": datetime}), expected, strict=True):
        assert "date_format=" in row if isinstance(row, str) else datetime.fromisoformat(row["at"]) == moment
    if format != "%s":
        rows = rows_of(path, types={"at": datetime}, date_format=format)
        assert [datetime.fromisoformat(row["at"]) for row in rows] == expected
