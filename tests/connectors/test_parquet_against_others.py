"""DuckDB and pyarrow read from PALM's Parquet folders what the functions returned, and PALM reads their files."""

import json
import time
from contextlib import closing
from dataclasses import asdict, dataclass
from datetime import UTC, date, datetime
from decimal import Decimal

import duckdb
import msgspec
import pyarrow
import pyarrow.parquet
import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm import Files, RegisteredServer
from palm.errors import ConnectorError, ResultRejected
from palm.journal.urls import open_journal
from palm.named_jobs.connector import Output
from palm.named_jobs.row_values import as_text
from palm.payloads.column_types import type_of_hint
from palm.testing import simulate
from tests.connectors.generation import generated
from tests.connectors.test_reading_files import read
from tests.connectors.test_sql_against_others import new_job


@dataclass
class Size:
    width: float | None
    unit: str | None


@dataclass
class Product:
    id: int
    price: Decimal | None
    since: datetime | None
    size: Size | None
    tags: list[str] | None
    stock: dict[str, int] | None
    days: dict[int, list[date]] | None


def optional(values):
    return st.none() | values


PRODUCTS = st.builds(
    Product,
    st.just(0),
    optional(st.sampled_from([0, 2, 9]).flatmap(lambda places: st.decimals(-(10**12), 10**12, places=places))),
    optional(st.datetimes()),
    optional(st.builds(Size, optional(st.floats(-9, 9)), optional(st.just("cm")))),
    optional(st.lists(st.text("ab", max_size=1), max_size=2)),
    optional(st.dictionaries(st.text("ab", max_size=1), st.integers(0, 9))),
    optional(st.dictionaries(st.integers(0, 3), st.lists(st.dates(), max_size=1))),
)
SCHEMA = pyarrow.schema(
    {
        "id": pyarrow.int64(),
        "price": pyarrow.decimal128(38, 18),
        "since": pyarrow.timestamp("us"),
        "size": pyarrow.struct({"width": pyarrow.float64(), "unit": pyarrow.string()}),
        "tags": pyarrow.list_(pyarrow.string()),
        "stock": pyarrow.map_(pyarrow.string(), pyarrow.int64()),
        "days": pyarrow.map_(pyarrow.int64(), pyarrow.list_(pyarrow.date32())),
    }
)


class Catalog(RegisteredServer):
    broken = frozenset()

    def typed(self, product: Product) -> Product:
        assert product.id not in self.broken
        return product

    def untyped(self, row: dict) -> dict:
        assert row["id"] not in self.broken
        return row


class Slowly:
    """A source whose batches are so far apart that each gets its own file."""

    def __init__(self, rows, batch):
        self.payloads, self.batch = list(enumerate(map(msgspec.json.encode, rows), 1)), batch

    def read(self, position):
        time.sleep(6)
        return self.payloads[position or 0 :][: self.batch] or None

    def ack(self, position):
        pass


def write_folder(folder, function, rows, batch, broken, crash_at_s):
    """Run a job with a crash and a retry. Returns its files and failures."""
    server = Catalog()
    with simulate(lambda: server, name="catalog") as sim:
        client = sim.client()
        sim.at(crash_at_s, lambda: sim.crash(client))
        for server.broken in (broken, ()):
            run = client.run(
                "job",
                Slowly(rows, batch),
                f"catalog.{function}",
                into=Files(folder / "{id}.parquet"),
                max_failures=None,
            )
            failures = {outcome.sequence: outcome.error for outcome in run.failures()}
            client.named_jobs.retry("job")
    return sorted(folder.iterdir()), failures


def read_with_duckdb(folder, options=""):
    rows = duckdb.sql(f"FROM read_parquet('{folder}/*.parquet' {options}) ORDER BY id")
    return [dict(zip(rows.columns, row, strict=True)) for row in rows.fetchall()]


def numbered(products):
    return [Product(**vars(product) | {"id": id}) for id, product in enumerate(products)]


SCHEDULES = (st.integers(1, 3), st.sets(st.integers(0, 3), max_size=2), st.integers(1, 25))


@generated(10)
@given(st.lists(PRODUCTS, min_size=2, max_size=4).map(numbered), *SCHEDULES)
def test_typed_results_have_one_schema(tmp_path_factory, products, batch, broken, crash_at_s):
    folder = tmp_path_factory.mktemp("typed")
    files, failures = write_folder(folder, "typed", products, batch, broken, crash_at_s)
    assert not failures and read_with_duckdb(folder) == list(map(asdict, products))
    assert all(pyarrow.parquet.read_schema(file) == SCHEMA for file in files)


def test_the_first_time_decides_whether_its_column_has_a_zone(tmp_path):
    times = [None, datetime(2024, 1, 2, tzinfo=UTC), datetime(2024, 1, 2)]
    products = [Product(id, None, since, None, None, None, None) for id, since in enumerate(times)]
    files, failures = write_folder(tmp_path, "typed", products, 1, (), 99)
    assert [pyarrow.parquet.read_table(file)["since"].to_pylist() for file in files] == [times[:1], times[1:2]]
    assert pyarrow.parquet.read_schema(files[0]) == pyarrow.parquet.read_schema(files[1])
    assert list(failures) == [2] and "has no time zone" in str(failures[2])


def test_a_new_or_so_far_empty_column_gives_a_warning(tmp_path, caplog):
    write_folder(tmp_path, "untyped", [{"id": 0, "a": None}, {"id": 1, "a": 1, "b": 2}, {"id": 2}], 1, (), 99)
    [warning] = [message for message in caplog.messages if "union_by_name" in message]
    assert "'a' and 'b'" in warning


def test_files_that_each_have_their_own_schema_get_the_common_one(tmp_path):
    """Release 0.4.0 wrote such files, and kept no schema in the journal."""
    with closing(open_journal(str(tmp_path / "journal.db"))) as journal:
        (sink := Files(tmp_path / "{id}.parquet")).open(job := new_job(journal))
        old_rows = [(Decimal(25), {"a": 1, "b": None}), (Decimal("0.5"), "{}")]
        for id, (price, stock) in enumerate(old_rows):
            table = pyarrow.Table.from_pylist([{"id": id, "price": price, "stock": stock}])
            pyarrow.parquet.write_table(table, tmp_path / f"{job.token}-{id}.parquet")
        result = b'{"id": 2, "price": "19.99", "stock": {"c": 3}}'
        sink.write(Output("2", ["2"], [result], types=type_of_hint(Product)))
    rows = [(row["price"], row["stock"]) for row in read_with_duckdb(tmp_path)]
    assert rows == [(25, {"a": 1}), (Decimal("0.5"), {}), (Decimal("19.99"), {"c": 3})]


def test_wide_numbers_of_a_source_fit_every_file(tmp_path):
    columns = {
        "id": pyarrow.array([0, 2**64 - 1], pyarrow.uint64()),
        "tiny": pyarrow.array([0, Decimal("1e-30")], pyarrow.decimal128(38, 30)),
        "huge": pyarrow.array([0, 10**37], pyarrow.decimal128(38, 0)),
    }
    pyarrow.parquet.write_table(table := pyarrow.table(columns), tmp_path / "in.parquet")
    server = Catalog()
    with simulate(lambda: server, name="catalog") as sim:
        client = sim.client()
        for server.broken in ([2**64 - 1], []):
            client.run(
                "job",
                Files(tmp_path / "in.parquet"),
                "catalog.untyped",
                into=Files(tmp_path / "out/{id}.parquet"),
                max_failures=None,
            )
            client.named_jobs.retry("job")
    assert read_with_duckdb(tmp_path / "out") == table.to_pylist()


@dataclass
class Page:
    id: int
    meta: dict
    code: int | str
    words: list[tuple[str, int]]


class Pages(RegisteredServer):
    def same(self, page: Page) -> Page:
        return page


def test_fields_without_one_arrow_type_are_text_in_every_file(tmp_path):
    pages = [Page(0, {"a": 1}, 1, []), Page(1, {"b": [2.5]}, "x", [])]
    with simulate(Pages, name="pages") as sim:
        sim.client().run("write", Slowly(pages, 1), "pages.same", into=Files(tmp_path / "{id}.parquet"))
        run = sim.client().run("read", Files(tmp_path), "pages.same", returns=dict)
        assert [outcome.results[0]["meta"] for outcome in run.outcomes()] == [page.meta for page in pages]
    assert [row["code"] for row in read_with_duckdb(tmp_path)] == ["1", "x"]


def test_a_map_is_a_list_of_pairs_for_a_field_that_is_a_list(tmp_path):
    words = pyarrow.array([{"red": 2}], pyarrow.map_(pyarrow.string(), pyarrow.int64()))
    table = pyarrow.table({"id": [0], "meta": words, "code": [0], "words": words})
    pyarrow.parquet.write_table(table, tmp_path / "in.parquet")
    with simulate(Pages, name="pages") as sim:
        [outcome] = sim.client().run("job", Files(tmp_path), "pages.same", returns=Page).outcomes()
    assert outcome.results == [Page(0, {"red": 2}, 0, [("red", 2)])]


MERGED = ", union_by_name = true"
CELLS = st.sampled_from([None, 25, 19.99, 2**60 + 1, "7", True, [], [1], [1.5], {"a": 1}, {"a": 1.5}, {"b": "x"}])


@generated(20)
@given(st.lists(st.dictionaries(st.sampled_from("xy"), CELLS), min_size=2, max_size=4), *SCHEDULES[1:])
def test_untyped_results_are_read_unchanged_or_fail(tmp_path_factory, cells, broken, crash_at_s):
    rows, folder = [{"id": id} | row for id, row in enumerate(cells)], tmp_path_factory.mktemp("untyped")
    files, failures = write_folder(folder, "untyped", rows, 1, broken, crash_at_s)
    assert all(isinstance(error, ResultRejected) and "the column '" in str(error) for error in failures.values())
    expected = [
        {name: cell for name, cell in row.items() if cell is not None} for row in rows if row["id"] not in failures
    ]
    for name in "xy":  # a column is text if the first file that has values in it has several types
        columns = (pyarrow.parquet.read_table(file).to_pylist() for file in files)
        first = next(filter(None, ([row["id"] for row in one if row.get(name) is not None] for one in columns)), [])
        shapes = {json.dumps(rows[id][name]).translate(str.maketrans("", "", "0123456789.")) for id in first}
        # Limit in docs/sources-and-sinks.md: "A column without a known type is text if its first values differ in
        # type."
        if len(shapes) > 1 and any(isinstance(row.get(name), str) for row in read_with_duckdb(folder, MERGED)):
            expected = [row | {name: as_text(row[name])} if name in row else row for row in expected]
    has_one_schema = len({pyarrow.parquet.read_schema(file) for file in files}) == 1
    stored = read_with_duckdb(folder, "" if has_one_schema else MERGED)
    assert [{name: cell for name, cell in row.items() if cell is not None} for row in stored] == expected
    assert len(failures) < len(rows)


@generated(8)
@given(st.lists(PRODUCTS, min_size=1, max_size=4).map(numbered), st.booleans())
def test_files_of_pyarrow_and_duckdb_reach_the_function(tmp_path, products, is_from_duckdb):
    table, path = pyarrow.Table.from_pylist(list(map(asdict, products)), SCHEMA), tmp_path / "in.parquet"
    duckdb.from_arrow(table).write_parquet(str(path)) if is_from_duckdb else pyarrow.parquet.write_table(table, path)
    with simulate(Catalog, name="catalog") as sim:
        run = sim.client().run("job", Files(path), "catalog.typed", returns=Product)
        assert [outcome.results for outcome in run.outcomes()] == [[product] for product in products]
        sim.client().run("copy", Files(path), "catalog.untyped", into=Files(tmp_path / "out.parquet"))
    assert pyarrow.parquet.read_table(tmp_path / "out.parquet").sort_by("id").to_pylist() == table.to_pylist()


def clean(row):
    return {"id": row["id"], "x": round(row["x"], 2), "copy": row["x"], "constant": 0.1}


class Prices(RegisteredServer):
    def clean(self, row: dict) -> dict:
        return clean(row)


@generated(6)
@given(st.lists(st.integers(1, 10**6), min_size=5, max_size=20), st.sampled_from(["%r", "%.17g", "%.18e", "%.20f"]))
def test_sinks_get_the_floats_that_the_function_returned(tmp_path, cents, format):
    lines = [f'{{"id": {id}, "x": {format % (n / 100)}, "y": {format % 0.1}}}' for id, n in enumerate(cents)]
    with simulate(Prices, name="prices") as sim:
        sinks = [Files(tmp_path / "out.parquet"), Files(tmp_path / "text.jsonl")]
        sim.client().run("job", [line.encode() for line in lines], "prices.clean", into=sinks)
    expected = [clean(json.loads(line)) for line in lines]
    assert read_with_duckdb(tmp_path) == expected
    written = (tmp_path / "text.jsonl").read_text().split()
    assert sorted(written) == sorted(json.dumps(row, separators=(",", ":")) for row in expected)


@generated(25)
@given(st.lists(st.datetimes() | st.datetimes(datetime(1700, 1, 1), datetime(2200, 1, 1)), min_size=1), st.booleans())
def test_int96_timestamps_of_any_year_are_read(tmp_path, moments, is_nested):
    rows = [{"at": [{"of": moment}] if is_nested else moment} for moment in moments]
    path = tmp_path / "spark.parquet"
    pyarrow.parquet.write_table(
        pyarrow.Table.from_pylist(rows), path, use_deprecated_int96_timestamps=True, store_schema=False
    )
    assert list(map(json.loads, read(Files(path))[0])) == msgspec.to_builtins(rows)


def test_int96_timestamps_keep_their_nanoseconds_or_are_refused(tmp_path):
    precise, distant = pyarrow.array([1], pyarrow.timestamp("ns")), pyarrow.array([datetime(9999, 12, 31)])
    path = tmp_path / "hive.parquet"
    pyarrow.parquet.write_table(pyarrow.table({"a": precise}), path, use_deprecated_int96_timestamps=True)
    assert read(Files(path))[0] == [b'{"a":"1970-01-01T00:00:00.000000001"}']
    pyarrow.parquet.write_table(pyarrow.table({"a": precise, "b": distant}), path, use_deprecated_int96_timestamps=True)
    with pytest.raises(ConnectorError, match="both nanoseconds and years outside"):
        read(Files(path))
