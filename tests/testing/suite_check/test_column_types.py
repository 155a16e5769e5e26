"""In a column of any type and on either database, a time is masked and the value beside it is not."""

from __future__ import annotations

import json
import pickle
import sqlite3
from contextlib import closing

import psycopg

from palm.testing.findings.outcomes import Masks
from palm.testing.suite_check.databases.postgres import PostgresReader
from palm.testing.suite_check.databases.rows import facts_of
from palm.testing.suite_check.databases.sqlite import SqliteCopy
from tests.testing.suite_check.test_copies import query_with

TIMES = ["2023-11-14T22:13:20.5", "2023-11-14T22:13:21.870001", "2023-11-14T22:13:24"]


def as_json(at, count):
    return json.dumps({"at": at, "count": count})


COLUMNS = {
    "text": as_json,
    "json": as_json,
    "jsonb": as_json,
    "bytea": lambda at, count: as_json(at, count).encode(),
    "pickled": lambda at, count: pickle.dumps([at, count]),
    "timestamptz": lambda at, count: at if count == 1 else None,
    "boolean": lambda at, count: count == 1,
    "bigint": lambda at, count: 2**62 + count,
    "float8": lambda at, count: count / 3,
    "uuid": lambda at, count: f"00000000-0000-4000-8000-00000000000{count}",
    "emptied": lambda at, count: "[]" if count == 1 else "{}",
}
"""For each type, a value with a time and a count. Only PostgreSQL has those below."""
POSTGRES_COLUMNS = {
    "numeric": lambda at, count: f"12345678901234567890.{count}",
    "bytea[]": lambda at, count: [as_json(at, count).encode()],
    "text[]": lambda at, count: [at, str(count)],
    "tsrange": lambda at, count: f"[{at},{'' if count == 1 else '2100-01-01'})",
    "interval": lambda at, count: f"{count} days",
}
DOMAINS = "CREATE DOMAIN pickled AS bytea; CREATE DOMAIN emptied AS jsonb"


def tables_for(kinds):
    return "".join(f"CREATE TABLE t{number} (value {kind});" for number, kind in enumerate(kinds))


def misjudged(columns, copy, insert):
    """Return the types for which another time makes a difference, or another count makes none."""

    def facts(table, value):
        copy.restore()
        insert(table, value)
        return facts_of(copy.tables, copy.changes())

    wrong = []
    for number, (kind, value_of) in enumerate(columns.items()):
        first, twin, later = (facts(f"t{number}", value_of(at, 1)) for at in TIMES)
        masks, other = Masks([[first, twin]]), facts(f"t{number}", value_of(TIMES[0], 2))
        if not masks.apply(later).facts == masks.apply(first).facts != masks.apply(other).facts:
            wrong.append(kind)
    return wrong


def test_postgres(postgres_url, sim):
    columns = COLUMNS | POSTGRES_COLUMNS
    with psycopg.connect(postgres_url) as original:
        original.execute(f"{DOMAINS}; {tables_for(columns)}")
        copy = PostgresReader().copy(query_with(original), is_in_transaction=True)
    copy.open(sim)

    with psycopg.connect(sim.postgres(), autocommit=True) as db:
        assert not misjudged(
            columns, copy, lambda table, value: db.execute(f"INSERT INTO {table} VALUES (%s)", [value])
        )


def test_sqlite(sim):
    with closing(sqlite3.connect(":memory:")) as original:
        original.executescript(tables_for(COLUMNS))
        copy = SqliteCopy.of(original, "memory:")
    copy.open(sim)

    with closing(sqlite3.connect(copy.path, isolation_level=None)) as db:
        assert not misjudged(COLUMNS, copy, lambda table, value: db.execute(f"INSERT INTO {table} VALUES (?)", [value]))
