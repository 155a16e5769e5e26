"""A job gets the rows that a file's author meant, or refuses them and names the cause, in every kind of job."""

from __future__ import annotations

import io
import json
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal

import msgspec
import pandas
import pyarrow
import pyarrow.parquet
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

import palm
from palm.connectors.files.formats import csv_numbers
from palm.connectors.files.formats.csv_title import count_title_lines
from palm.connectors.files.formats.headers import match_names
from palm.connectors.files.source.source_surveys import SourceSurveys
from palm.errors import ConnectorError
from tests.connectors.test_reading_files import records


@dataclass
class Order:
    id: int
    unit_price: float = 0
    discount: float | None = 0


@dataclass
class Rebated:
    id: int
    discount: float = 0
    rebate: float = 0


@dataclass
class Line:
    count: int


@dataclass
class Event:
    id: int
    note: str = ""
    paid: bool = False
    day: date | None = None
    at: datetime | None = None
    amount: Decimal | None = None
    lines: list[Line] | None = None


class Aliased(pydantic.BaseModel):
    id: int
    unit_price: float = pydantic.Field(0, validation_alias=pydantic.AliasChoices("UnitPrice", "cost"))


class Migrated(pydantic.BaseModel):
    id: int
    unit_price: float = 0

    @pydantic.model_validator(mode="before")
    @classmethod
    def read_old_names(cls, row):
        return {"id": row["id"], "unit_price": row.get("unitPrice") or row.get("cost", 0)}


class Click(msgspec.Struct, tag=True):
    id: int
    url: str
    button: str = "left"


class Purchase(msgspec.Struct, tag=True):
    id: int
    cents: int


class Shop(palm.RegisteredServer):
    def migrated(self, order: Migrated) -> Order:
        return Order(order.id, order.unit_price)

    def action(self, action: Click | Purchase) -> Order:
        return Order(action.id)

    def order(self, order: Order) -> Order:
        return order

    def event(self, event: Event) -> Event:
        return event

    def aliased(self, order: Aliased) -> Order:
        return Order(order.id, order.unit_price)

    def with_rebate(self, order: Rebated) -> Order:
        return Order(order.id, 0, order.discount + order.rebate)

    def frame(self, frame: pandas.DataFrame) -> pandas.DataFrame:
        return frame

    def table(self, table: pyarrow.Table) -> pyarrow.Table:
        return table


class RebatedShop(palm.RegisteredServer):
    order = Shop.with_rebate


class Jobs:
    """Runs jobs over the folder `in`. `errors` are those of the last run's rows."""

    def __init__(self, sim, folder, direct):
        sim.serve(Shop, name="shop", allow_files=[] if direct == "shipped" else [folder])
        self.client, self.folder, self._direct, self._count = sim.client(), folder, direct, 0

    def write(self, name, content):
        """Write text, or a list of rows in the format of the name's suffix."""
        path = self.folder / "in" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, str):
            path.write_text(content)
        elif path.suffix == ".parquet":
            pyarrow.parquet.write_table(pyarrow.Table.from_pylist(content), path)
        elif path.suffix == ".csv":
            pandas.DataFrame(content).to_csv(path, index=False)
        else:
            path.write_text("".join(f"{json.dumps(row)}\n" for row in content))
        return path

    def run(self, function="order", pattern="", name="", **options):
        self._count += 1
        output = self.folder / (name := name or f"job{self._count}")
        source, sink = palm.Files(self.folder / "in" / pattern, **options), palm.Files(output / "{id}.jsonl")
        run = self.client.run(name, source, f"shop.{function}", into=sink, direct=self._direct, max_failures=None)
        self.errors = [str(failure.error) for failure in run.failures()]
        rows = [json.loads(line) for file in output.glob("*.jsonl") for line in file.read_text().splitlines()]
        return sorted(rows, key=lambda row: row["id"])

    def column(self, column, *arguments, **options):
        return [row[column] for row in self.run(*arguments, **options)]


@pytest.fixture(params=[False, True, "shipped"], ids=["ordinary", "direct", "shipped"])
def jobs(request, sim, tmp_path):
    return Jobs(sim, tmp_path, request.param)


FORMATS = ["csv", "jsonl", "parquet"]


def test_columns_match_fields_in_every_format_and_an_exact_match_wins(jobs):
    for number, suffix in enumerate(FORMATS):
        jobs.write(f"a.{suffix}", [{"ID": number, "UnitPrice": 1.5, "Discount": 9.0, "discount": 2.0}])
        jobs.write(f"b.{suffix}", [{"id": number + 3, "Unit Price": 1.5, "DISCOUNT": 2.0}])
    assert jobs.run() == [{"id": id, "unit_price": 1.5, "discount": 2} for id in range(6)]


@given(st.lists(st.from_regex("[a-z]{2,5}", fullmatch=True), min_size=1, max_size=3), st.data())
def test_any_style_of_a_name_matches_any_other(words, data):
    styles = st.builds(lambda glue, case: glue.join(map(case, words)), st.sampled_from(["", " ", "_", "-"]), CASES)
    column, field = data.draw(styles), data.draw(styles)
    assert match_names([column, f"_{column}"], [field]) == [field, f"_{column}"]


CASES = st.sampled_from([str.lower, str.upper, str.title])


def test_aliases_of_a_model_keep_their_columns(jobs):
    jobs.write("1.jsonl", [{"id": 1, "UnitPrice": 1.5}])
    jobs.write("2.jsonl", [{"id": 2, "cost": 2.5}])
    assert jobs.column("unit_price", "aliased") == [1.5, 2.5]


def test_model_that_parses_the_raw_row_gets_the_names_of_the_file(jobs):
    for number, suffix in enumerate(FORMATS):
        jobs.write(f"1.{suffix}", [{"id": number, "unitPrice": 1.5}])
        jobs.write(f"2.{suffix}", [{"id": number + 3, "cost": 2.5}])
    jobs.write("unitPrice=4/3.jsonl", [{"id": 6}])
    assert jobs.column("unit_price", "migrated") == [1.5] * 3 + [2.5] * 3 + [4]


def test_file_with_another_class_of_a_union_has_no_renamed_column(jobs):
    jobs.write("1.jsonl", [{"type": "Click", "id": 1, "url": "/", "button": "right"}])
    jobs.write("2.jsonl", [{"type": "Purchase", "id": 2, "cents": 5, "currency": "EUR"}])
    assert jobs.column("id", "action") == [1, 2]
    jobs.write("3.jsonl", [{"type": "Click", "id": 3, "url": "/", "btn": "right"}])
    with pytest.raises(ConnectorError, match="'button'.*'btn'"):
        jobs.run("action")


def test_refused_job_continues_once_the_function_has_the_new_field(jobs, sim):
    jobs.write("1.csv", "id,discount\n1,2\n")
    jobs.write("2.csv", "id,rebate\n2,3\n")
    with pytest.raises(ConnectorError, match="To accept"):
        jobs.run(name="sales")
    sim.upgrade("shop", RebatedShop)
    sim._settle()
    assert jobs.column("discount", name="sales") == [2, 3]


@pytest.mark.parametrize("suffix", FORMATS)
def test_renamed_column_is_refused_until_the_function_has_its_field(jobs, suffix):
    jobs.write(f"1.{suffix}", [{"id": 1, "discount": 2.0, "note": "x"}])
    jobs.write(f"2.{suffix}", [{"id": 2, "note": "x"}])
    jobs.write(f"3.{suffix}", [{"id": 3, "rebate": 3.0}])
    with pytest.raises(ConnectorError, match=rf"3\.{suffix}.* 'discount' .*'1\.{suffix}'.* 'rebate' .*To accept"):
        jobs.run()
    assert jobs.column("discount", "with_rebate") == [2, 0, 3]


def test_renamed_column_is_refused_after_the_first_file_is_gone(jobs):
    first = jobs.write("1.csv", "id,discount\n1,2\n")
    jobs.run(name="nightly", incremental=True)
    first.unlink()
    jobs.write("2.csv", "id,rebate\n2,3\n")
    with pytest.raises(ConnectorError, match="rebate"):
        jobs.run(name="nightly", incremental=True)
    jobs.write("2.csv", "id,discount\n2,3\n")
    assert jobs.column("discount", name="nightly", incremental=True) == [2, 3]


def test_key_that_only_late_rows_of_json_lines_have_is_not_renamed(jobs):
    jobs.write("1.jsonl", [{"id": 0, "discount": 2}])
    jobs.write("2.jsonl", [*({"id": id, "debug": 1} for id in range(1, 30)), {"id": 30, "discount": 2}])
    assert sum(jobs.column("discount")) == 4


def test_folder_fills_a_field_wherever_the_glob_begins(jobs):
    for number, suffix in enumerate(FORMATS):
        jobs.write(f"other=1/Discount=3/a.{suffix}", [{"id": number}])
    for pattern in "", "*/*/*", "other=1/Discount=3/*", "other=1/Discount=3":
        assert jobs.column("discount", pattern=pattern) == [3, 3, 3]
    assert jobs.run("table", "other=1/Discount=3/a.parquet") == [{"id": 2}]


@pytest.mark.parametrize("function", ["frame", "table"])
def test_table_gets_numbers_unless_they_would_lose_digits(jobs, function):
    jobs.write("1.csv", f"id,price,zip,phone,long,size\n1,120,12345,+4930123456,{2**63},NA\n")
    jobs.write("2.csv", "id;price;zip;phone;long;size\n2;19,99;01234;+4930123457;1;7\n")
    first, second = jobs.run(function)
    assert first == {"id": 1, "price": 120, "zip": "12345", "phone": "+4930123456", "long": str(2**63), "size": None}
    assert second == {"id": 2, "price": 19.99, "zip": "01234", "phone": "+4930123457", "long": "1", "size": 7}
    assert jobs.column("price", function, types={"price": str}) == ["120", "19,99"]


@pytest.mark.parametrize(
    ("name", "text", "values"),
    [
        ("1.csv", 'id,ids\n1,"100,200"\n2,300\n', ["100,200", "300"]),
        ("1.tsv", "id\tids\n1\t1,2\n2\t3\n", ["1,2", "3"]),
        ("1.csv", "id;ids\n1;100,200,300\n2;3\n", ["100,200,300", "3"]),
        ("1.csv", 'id,ids\n1,"100,200"\n2,"1,200.50"\n', [100200, 1200.5]),
        ("1.csv", 'id,ids\n1,"100,200"\n2,"1,050,000"\n', [100200, 1050000]),
    ],
)
def test_column_that_may_hold_lists_stays_text(jobs, name, text, values):
    jobs.write(name, text)
    assert jobs.column("ids", "frame") == values


def test_job_that_began_with_mixed_encodings_keeps_reading_them(jobs, monkeypatch):
    def write(name, encoding):
        jobs.write(name, "").write_bytes(f"id,note\n{name[0]},Café\n".encode(encoding))

    write("1.csv", "cp1252")
    with monkeypatch.context() as old_release:
        old_release.setattr(SourceSurveys, "save", lambda self: None)
        jobs.run("frame", name="nightly", incremental=True, encoding="cp1252", types={"id": int})
    for name, encoding in ("2.csv", "utf-8"), ("3.csv", "cp1252"), ("4.csv", "utf-8"):
        write(name, encoding)
        rows = jobs.run("frame", name="nightly", incremental=True, encoding="cp1252", types={"id": int})
    assert [row["note"] for row in rows] == ["Café"] * 4


@pytest.mark.parametrize("types", [None, {"size": int}, {"size": float}])
def test_table_has_the_same_missing_numbers_with_and_without_types(jobs, types):
    cells = ["7", *sorted(csv_numbers.PANDAS_NULLS)]
    jobs.write("1.csv", "id,size\n" + "".join(f"{number},{cell}\n" for number, cell in enumerate(cells)))
    assert jobs.column("size", "table", types=types) == [7] + [None] * (len(cells) - 1)


def test_later_cell_that_does_not_fit_fails_alone_and_names_types(jobs):
    jobs.write("1.csv", "id,count,price\n1,2,0.5\n")
    jobs.run("frame", name="nightly", incremental=True)
    misfits = ["1.5,1", "007,1", "many,1", f"{2**63},1", f"1,{2**53 + 1}", "1,01.5", '"100,200",1']
    for number, cells in enumerate(misfits, 2):
        jobs.write(f"{number}.csv", f"id,count,price,added\n{number},{cells},5\n")
    jobs.write("9.csv", "id,count,price,added\n9,3,2,5\n")
    assert jobs.run("frame", name="nightly", incremental=True)[1:] == [{"id": 9, "count": 3, "price": 2, "added": 5}]
    assert ["types=" in error for error in jobs.errors] == [True] * len(misfits)
    assert all(("or float" in error) == ("'count'" in error) for error in jobs.errors)


@given(st.lists(st.one_of(st.integers(), st.floats(allow_nan=False, allow_infinity=False)), min_size=1))
def test_inferred_type_holds_every_value_of_its_sample(numbers):
    kind = csv_numbers.infer_type(set(map(repr, numbers)), allows_comma=False)
    if kind == "string":
        assert any(isinstance(number, int) and abs(number) > 2**53 for number in numbers)
    else:
        assert pyarrow.array(numbers, kind).to_pylist() == numbers


@pytest.mark.parametrize(
    ("other", "price"),
    [("id;unit_price\n1;0,5\n", 1250), ("id;unit_price\n1;0.5\n", 1.25), ("id,unit_price\n1,0.5\n", None)],
)
def test_other_files_with_semicolons_decide_an_ambiguous_number(jobs, other, price):
    jobs.write("1.csv", "id;unit_price\n0;1.250\n")
    jobs.write("2.csv", other)
    assert jobs.column("unit_price") == [price, 0.5][price is None :]
    assert ["decimal=" in error for error in jobs.errors] == [True] * (price is None)


def test_own_numbers_decide_first_and_files_that_disagree_decide_nothing(jobs):
    jobs.write("1.csv", "id;unit_price\n1;1.250\n2;0,5\n")
    jobs.write("2.csv", "id;unit_price\n3;1.250\n4;0.5\n")
    jobs.write("3.csv", "id;unit_price\n5;1.250\n")
    assert jobs.column("unit_price") == [1250, 0.5, 1.25, 0.5]
    assert ["decimal=" in error for error in jobs.errors] == [True]


def test_archived_file_still_decides_an_ambiguous_number(jobs):
    first = jobs.write("1.csv", "id;unit_price\n1;0,5\n")
    jobs.run(name="nightly", incremental=True)
    first.unlink()
    jobs.write("2.csv", "id;unit_price\n2;1.250\n")
    assert jobs.column("unit_price", name="nightly", incremental=True) == [0.5, 1250]


def test_titles_comments_and_repeated_headers_are_skipped(jobs):
    titles = ["Orders of March,\n,\n", "# id,discount\n# more\n", "Orders, March\n", "ID,7\nExported,today\n\n", ""]
    for number, title in enumerate(titles):
        jobs.write(f"{number}.csv", f"{title}id,discount\n{number},2\nid,discount\n\ufeffid,discount\n{number},2\n")
    jobs.write("semicolons.csv", "Orders, of March\nid;discount\n5;2\n5;2\nid;discount\n")
    assert [(row["id"], row["discount"]) for row in jobs.run()] == [(id // 2, 2) for id in range(12)]
    assert not jobs.errors
    assert jobs.column("id", "frame", "4.csv", chunk=1) == [4, 4]


@pytest.mark.parametrize("text", ["word\napple\nname\npear\n", "a,b\n1,name\n", "name,x\na,b\nname,text\n"])
def test_rows_above_a_cell_with_the_name_of_a_field_are_not_a_title(text):
    assert count_title_lines(io.StringIO(text).readlines(), ",;", ["name", "text"]) == 0


def test_value_of_the_only_column_that_equals_its_name_is_not_dropped(tmp_path):
    assert "skip_lines=1" in records(tmp_path / "a.csv", "word\nword\n")[0]
    assert records(tmp_path / "a.csv", "word\nword\n", skip_lines=1, columns=["word"]) == [{"word": "word"}]


def test_missing_words_are_missing_only_in_optional_numbers_and_dates(jobs):
    words = ["NA", "N/A", "#N/A", "NULL", "NaN"]
    for suffix in "csv", "jsonl":
        rows = [{"id": 1, "note": word, "day": word, "at": word, "amount": word} for word in words]
        jobs.write(f"a.{suffix}", [*rows, {"id": "NA", "note": "x"}])
        found = {(row["note"], row["day"], row["at"], row["amount"]) for row in jobs.run("event", f"a.{suffix}")}
        assert (found, len(jobs.errors)) == ({(word, None, None, None) for word in words}, 1)


def test_typed_fields_of_json_lines_accept_the_cells_of_csv(jobs):
    cells = {"id": "1", "note": 7, "paid": "yes", "day": "13.1.2024", "at": "2024-01-02 03:04:05 UTC", "amount": "1.50"}
    jobs.write("a.csv", [cells])
    nan = float("nan")
    nested = {"id": 2, "note": "NaN", "amount": nan, "unused": nan, "lines": [{"count": "3"}]}
    jobs.write("b.jsonl", [cells, nested, {"id": nan}, {"id": 3, "day": "01/02/2024", "at": "01/02/2024"}])
    from_csv, from_json, other = jobs.run("event")
    assert from_json == from_csv and from_csv["at"] == "2024-01-02T03:04:05Z"
    assert (other["note"], other["amount"], other["lines"]) == ("NaN", None, [{"count": 3}])
    assert "NaN in column 'id'" in jobs.errors[0] and "date_format=" in jobs.errors[1]
