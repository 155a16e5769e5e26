"""One property over every source, type hint, sink and column type: a value reaches the sink equal and with its type,
or its message fails and names the column.
"""

from __future__ import annotations

import csv
import json
import math
import sqlite3
from contextlib import closing
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from itertools import count, product
from pathlib import Path

import msgspec
import psycopg
import pyarrow
import pyarrow.parquet
import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from psycopg.rows import dict_row
from psycopg.types.json import Jsonb

from palm import Client, Files, Query, Table
from tests.connectors import typed_rows
from tests.connectors.topics import Topics
from tests.connectors.typed_rows import COLUMNS
from tests.support.cluster import cluster
from tests.support.examples import scaled

MONEY = st.decimals(-(10**19), 10**19, places=2) | st.decimals(-10, 10, places=18)
MOMENTS = st.datetimes(datetime(2, 1, 1), datetime(9998, 1, 1))
VALUES = {
    "flag": st.booleans(),
    "count": st.integers(-(2**63), 2**63 - 1),
    "ratio": st.floats(),
    "amount": MONEY,
    "name": st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0")),
    "data": st.binary(),
    "day": st.dates(),
    "clock": st.times(),
    "local": MOMENTS,
    "instant": MOMENTS.map(lambda moment: moment.replace(tzinfo=timezone(timedelta(hours=5, minutes=30)))),
    "span": st.timedeltas(timedelta(-(10**5)), timedelta(10**5)),
    "token": st.uuids(),
    "prices": st.lists(MONEY, min_size=1, max_size=2),
    "document": st.dictionaries(st.sampled_from("abc"), st.none() | st.integers(0, 9) | st.text("x1", max_size=2)),
    "documents": st.lists(st.fixed_dictionaries({"a": st.text("x1,{", max_size=2)}), min_size=1, max_size=2),
}
KNOWN_TRAPS = {
    "flag": [False],
    "count": [0],
    "ratio": [10.0, 10.5, math.nan, -math.inf, 0.0],
    "amount": [Decimal("99999999999999.99"), Decimal("1.123456789012345678"), Decimal("1.250"), Decimal("0.00")],
    "name": ["", " 007", '=1;"\r\n'],
    "data": [b"\x89PNG", b"abcd", b""],
    "instant": [datetime(2024, 1, 2, tzinfo=UTC)],
    "span": [timedelta(-1, 3.5), timedelta(0)],
    "document": [{}, {"a": None}, {"b": 1}],
    "documents": [[{"a": '"\\'}, {"a": "NULL"}]],
}
TABLES = st.fixed_dictionaries({name: st.lists(one, min_size=1, max_size=4) for name, one in VALUES.items()}).filter(
    lambda table: len(table["count"]) > 1  # skips Hypothesis's first example, whose zeros are among the known traps
)

# Each column's type in PostgreSQL, in SQLite and in Arrow.
STORED_TYPES = {
    "flag": ("boolean", "BOOLEAN", pyarrow.bool_()),
    "count": ("bigint", "INTEGER", pyarrow.int64()),
    "ratio": ("double precision", "REAL", pyarrow.float64()),
    "amount": ("numeric", "DECIMAL TEXT", pyarrow.decimal128(38, 18)),
    "name": ("text", "TEXT", pyarrow.string()),
    "data": ("bytea", "BLOB", pyarrow.binary()),
    "day": ("date", "DATE", pyarrow.date32()),
    "clock": ("time", "TIME", pyarrow.time64("us")),
    "local": ("timestamp", "TIMESTAMP", pyarrow.timestamp("us")),
    "instant": ("timestamptz", "TIMESTAMP", pyarrow.timestamp("us", "UTC")),
    "span": ("interval", "DURATION TEXT", pyarrow.duration("us")),
    "token": ("uuid", "UUID TEXT", pyarrow.uuid()),
    "prices": ("numeric[]", None, pyarrow.list_(pyarrow.decimal128(38, 18))),
    "document": ("jsonb", "JSON TEXT", None),
    "documents": ("jsonb[]", None, None),
}
TEXT_COLUMNS = {
    "postgresql": set(),
    "parquet": set(),
    "sqlite": COLUMNS.keys() - {"count", "ratio", "name", "data"},
    "jsonl": COLUMNS.keys() - {"flag", "count", "name", "document", "documents"},
    "csv": COLUMNS.keys(),
}
"""The columns that each sink stores in the form that the manual's table gives, because it lacks their type."""
TEXT_COLUMNS["kafka"] = TEXT_COLUMNS["jsonl"]

numbers = count()


@pytest.fixture(scope="module")
def tables():
    """The known traps and some random tables. All tests use the same ones, because generating them is slow."""
    generated = []

    @settings(max_examples=scaled(12), phases=[Phase.generate], suppress_health_check=list(HealthCheck))
    @given(TABLES)
    def generate(table):
        generated.append(table)

    generate()
    return [KNOWN_TRAPS, *generated]


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with cluster() as running:
        running.serve(script=typed_rows.__file__)
        with Client(running.endpoint, journal=f"sqlite:///{tmp_path_factory.mktemp('matrix')}/journal.db") as client:
            yield client


@pytest.fixture(scope="module")
def postgres(postgres_server):
    with psycopg.connect(f"{postgres_server}/postgres", autocommit=True) as connection:
        connection.execute("CREATE DATABASE type_matrix")
    with psycopg.connect(url := f"{postgres_server}/type_matrix", autocommit=True, row_factory=dict_row) as connection:
        yield connection, url


@pytest.fixture(scope="module")
def topics():
    return Topics()


def is_finite(value):
    return not isinstance(value, float) or math.isfinite(value)


def as_text(value):
    plain = msgspec.to_builtins(value)
    return plain if isinstance(plain, str) else json.dumps(plain)


def as_jsonb(cell):
    if isinstance(cell, list):
        return list(map(as_jsonb, cell))
    return Jsonb(cell) if isinstance(cell, dict) else cell


def can_store(source, column, value):
    if source in ("sqlite", "parquet") and STORED_TYPES[column][1 if source == "sqlite" else 2] is None:
        return False
    return is_finite(value) or source != "jsonl" and (source != "sqlite" or value == value)


def create_source(kind, rows, path, postgres, is_hinted):
    if kind == "list":
        return rows
    if kind == "jsonl":
        path.write_bytes(msgspec.json.Encoder().encode_lines(rows))
        return Files(path)
    if kind == "csv":
        with path.open("w", newline="") as file:
            file.write(",".join(rows[0]) + "\n")
            for row in rows:
                quoted = ["" if cell is None else '"' + as_text(cell).replace('"', '""') + '"' for cell in row.values()]
                file.write(",".join(quoted) + "\n")
        return Files(path, types=None if is_hinted else {"id": int} | COLUMNS | {"name": str | None})
    if kind == "parquet":
        fields = {"id": pyarrow.int64()} | {name: types[2] or pyarrow.null() for name, types in STORED_TYPES.items()}
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows, pyarrow.schema(fields)), path)
        return Files(path)
    definitions = ", ".join(f'"{name}" {types[kind == "sqlite"] or ""}' for name, types in STORED_TYPES.items())
    create = f"CREATE TABLE source_{path.stem} (id INTEGER, {definitions})"
    insert = f"INSERT INTO source_{path.stem} VALUES (?{', ?' * len(COLUMNS)})"
    if kind == "sqlite":
        native = type(None) | int | float | str | bytes
        with closing(sqlite3.connect(path)) as connection, connection:
            connection.execute(create)
            cells = [[cell if isinstance(cell, native) else as_text(cell) for cell in row.values()] for row in rows]
            connection.executemany(insert, cells)
        return Query(f"SELECT * FROM source_{path.stem}", url=f"sqlite:///{path}")
    postgres[0].execute(create)
    cells = [list(map(as_jsonb, row.values())) for row in rows]
    postgres[0].cursor().executemany(insert.replace("?", "%s"), cells)
    return Query(f"SELECT * FROM source_{path.stem}", url=postgres[1])


def read_sinks(stem: Path, postgres, topics):
    with closing(sqlite3.connect(f"{stem}.db")) as connection, open(f"{stem}.csv", newline="") as file:
        connection.row_factory = sqlite3.Row
        return {
            "postgresql": postgres[0].execute(f"SELECT * FROM {stem.name}").fetchall(),
            "sqlite": list(map(dict, connection.execute(f"SELECT * FROM {stem.name}"))),
            "parquet": pyarrow.parquet.read_table(f"{stem}.parquet").to_pylist(),
            "jsonl": [json.loads(line, parse_float=str) for line in Path(f"{stem}.jsonl").read_bytes().splitlines()],
            "kafka": [json.loads(value, parse_float=str) for value in topics.read(stem.name)],
            "csv": list(csv.DictReader(file)),
        }


def parse(column, stored):
    """Return the value of a cell in a sink that lacks the column's type."""
    if column == "ratio":
        return float(stored)
    is_json = column in ("prices", "document", "documents") and isinstance(stored, str)
    return msgspec.convert(json.loads(stored, parse_float=str) if is_json else stored, COLUMNS[column], strict=False)


@pytest.mark.sample(
    "list-unhinted",
    "list-model",
    "csv-mapping",
    "csv-record",
    "jsonl-unhinted",
    "jsonl-model",
    "parquet-mapping",
    "parquet-record",
    "sqlite-unhinted",
    "sqlite-record",
    "postgresql-mapping",
    "postgresql-model",
)
@pytest.mark.parametrize("function", ["unhinted", "mapping", "record", "model"])
@pytest.mark.parametrize("source", ["list", "csv", "jsonl", "parquet", "sqlite", "postgresql"])
def test_a_value_reaches_every_sink_unchanged_or_fails_with_its_column(
    source, function, tables, client, postgres, topics, tmp_path
):
    for table in tables:
        check_table(source, function, table, client, postgres, topics, tmp_path)


def check_table(source, function, table, client, postgres, topics, tmp_path):
    cells = [(name, value) for name, values in table.items() for value in values if can_store(source, name, value)]
    rows = [{"id": id} | dict.fromkeys(COLUMNS) | {name: value} for id, (name, value) in enumerate(cells)]
    name, is_hinted = f"job_{next(numbers)}", function in ("record", "model")
    stem = tmp_path / f"sink_{name}"
    sinks = [Table(stem.name, url=postgres[1]), Table(stem.name, url=f"sqlite:///{stem}.db")]
    sinks += [Files(f"{stem}.{suffix}", spreadsheet=False) for suffix in ("parquet", "jsonl", "csv")]
    sinks.append(topics.sink(stem.name))
    records = create_source(source, rows, tmp_path / f"{name}.{source}", postgres, is_hinted)

    run = client.run(name, records, f"rows.{function}", into=sinks, max_failures=None)

    errors = {outcome.sequence: str(outcome.error) for outcome in run.failures()}
    for id, error in errors.items():
        column, value = cells[id]
        is_binary_text = function == "model" and column == "data" and not value.isascii()
        assert not is_finite(value) or is_binary_text, f"{value!r} should have arrived: {error}"
        assert f"'{column}'" in error or f".{column}" in error, error
    written = read_sinks(stem, postgres, topics)
    assert written["kafka"] == written["jsonl"], "a value has one JSON form"
    for sink, stored_rows in written.items():
        stored = {int(row["id"]): row for row in stored_rows}
        assert len(stored) == len(stored_rows) and stored.keys() | errors.keys() == set(range(len(rows))), sink
        for id, row in stored.items():
            column, value = cells[id]
            if source == "csv" and value != value and as_text(value) == "NaN":  # a word for a missing value
                assert row[column] == ("" if sink == "csv" else None), (sink, column)
                continue
            is_untyped = source == "jsonl" and not is_hinted and column in TEXT_COLUMNS["jsonl"]
            is_text = column in TEXT_COLUMNS[sink] or is_untyped or (sink == "parquet" and "document" in column)
            arrived = parse(column, row[column]) if is_text else row[column]
            if (sink, column) == ("parquet", "document") and not is_hinted and isinstance(row[column], dict):
                # Limit in docs/sources-and-sinks.md: "Nested objects without a hint are records like the rows
                # themselves, so a key that only other objects have is NULL."
                value = dict.fromkeys(arrived) | value
            assert type(arrived) is type(value), (sink, column, arrived)
            assert arrived == value or arrived != arrived and value != value, (sink, column)
            assert {row[other] for other in COLUMNS if other != column} <= {"" if sink == "csv" else None}, sink


JSON_FORMS = {
    "'\"1\"'::jsonb": "1",
    "'true'::jsonb": True,
    """ARRAY['[1, 2]', '[3]', '"a"', '{"b": []}']::jsonb[]""": [[1, 2], [3], "a", {"b": []}],
    r"ARRAY['\x00ff'::bytea]": ["AP8="],
    "ARRAY['26 hours'::interval]": ["P1DT7200S"],
}


def test_a_value_has_the_same_json_in_every_sink_that_stores_json(client, postgres, topics, tmp_path):
    expected = {f"c{number}": value for number, value in enumerate(JSON_FORMS.values())}
    query = Query(f"SELECT {', '.join(map('{} AS {}'.format, JSON_FORMS, expected))}", url=postgres[1])
    postgres[0].execute(
        "CREATE TABLE forms (c0 jsonb, c1 jsonb, c2 jsonb[], c3 jsonb, c4 jsonb[], palm_id text UNIQUE)"
    )
    with closing(sqlite3.connect(tmp_path / "forms.db")) as connection:
        connection.execute(f"CREATE TABLE forms ({' JSON TEXT, '.join(expected)} JSON TEXT, palm_id TEXT UNIQUE)")
    tables = [Table("forms", url=postgres[1]), Table("forms", url=f"sqlite:///{tmp_path}/forms.db")]

    client.run("forms", query, "rows.mapping", into=[*tables, Files(tmp_path / "forms.jsonl"), topics.sink("forms")])

    select = f"SELECT {', '.join(expected)} FROM forms"
    with closing(sqlite3.connect(tmp_path / "forms.db")) as connection:
        assert list(map(json.loads, connection.execute(select).fetchone())) == list(expected.values())
    assert postgres[0].execute(select).fetchone() == expected
    assert json.loads((tmp_path / "forms.jsonl").read_text()) == json.loads(*topics.read("forms")) == expected


BASE_VALUES = {
    "bytea": (r"\x00ff", "AP8="),
    "interval": ("26:00:00", "P1DT7200S"),
    "numeric(5,2)": ("1.10", "1.10"),
    "jsonb": ('"1"', "1"),
}
"""A value of each PostgreSQL type, and its JSON form with fractions as text."""


@pytest.mark.parametrize("dimensions", [0, 1, 2, 3])
def test_domains_and_dimensions_change_no_value(client, postgres, tmp_path, dimensions):
    database, url = postgres
    name = f"shape{dimensions}"
    types, literals, expected = [], [], []
    for number, (base, (text, form)) in enumerate(BASE_VALUES.items()):
        if base == "jsonb" and dimensions > 1:  # its second dimension cannot be told from a JSON array
            continue
        literal, domain, array = f"'{text}'::{base}", f"{name}_{number}", "[]" * dimensions
        for _ in range(dimensions):
            literal, form = f"ARRAY[{literal}]", [form]
        database.execute(f"CREATE DOMAIN {domain} AS {base}; CREATE DOMAIN {domain}_outer AS {domain}{array}")
        for source, sink in product([base + array, domain + array, f"{domain}_outer"], repeat=2):
            types.append(sink)
            literals.append(f"{literal}::{source}")
            expected.append(form)
    names = [f"c{number}" for number in range(len(types))]
    database.execute(f"CREATE TABLE {name} (id int PRIMARY KEY, {', '.join(map('{} {}'.format, names, types))})")
    select = f"SELECT 1 AS id, {', '.join(map('{} AS {}'.format, literals, names))}"

    sinks = [Table(name, url=url), Files(tmp_path / "out.jsonl")]
    run = client.run(name, Query(select, url=url), "rows.mapping", into=sinks, max_failures=None)

    assert [str(failure.error) for failure in run.failures()] == []
    as_text = "SELECT row_to_json(r)::text FROM ({}) r".format
    assert database.execute(as_text(f"TABLE {name}")).fetchall() == database.execute(as_text(select)).fetchall()
    assert list(json.loads((tmp_path / "out.jsonl").read_text(), parse_float=str).values()) == [1, *expected]


def test_a_domain_refuses_to_round_and_parses_plain_strings(client, postgres):
    database, url = postgres
    database.execute("CREATE DOMAIN price AS numeric(5,2); CREATE DOMAIN doc AS jsonb; CREATE DOMAIN blob AS bytea")
    database.execute("CREATE TABLE domains (id int PRIMARY KEY, price price, doc doc, data blob)")
    rows = [{"id": 1, "price": 1.239}, {"id": 2, "price": 1.25, "doc": "[1]", "data": r"\x01"}]

    run = client.run("domains", rows, "rows.mapping", into=Table("domains", url=url), max_failures=None)

    [failure] = run.failures()
    assert "'price'" in str(failure.error) and "without changing it" in str(failure.error)
    assert database.execute("TABLE domains").fetchall() == [{"id": 2, "price": 1.25, "doc": [1], "data": b"\1"}]


def test_a_model_gets_the_same_bytes_from_a_topic_as_it_has_written(client, topics):
    row = {"id": 1} | dict.fromkeys(COLUMNS) | {"data": b"abcd"}
    client.run("to topic", [row], "rows.model", into=topics.sink("bytes"))
    [value] = topics.read("bytes")
    assert json.loads(value)["data"] == "YWJjZA=="
    assert client.call("rows.model", value, returns=typed_rows.Model).data == b"abcd"
