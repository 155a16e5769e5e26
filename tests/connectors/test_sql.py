"""`Query` and `Table` on SQLite and PostgreSQL, inside and outside the journal's database."""

from __future__ import annotations

import copy
import json
import sqlite3
import weakref
from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import psycopg
import pytest

import palm
from palm import Client, ConnectorError, Query, Table
from palm.connectors.sql.column_mapping import for_postgres
from palm.connectors.sql.inserted_results import InsertedResults
from palm.errors import BadRequest, ResultRejected
from palm.journal.urls import open_journal
from palm.named_jobs.connector import JobContext, Output
from palm.testing import Simulation
from tests.connectors.pictures import Pictures
from tests.support.cluster import Cluster
from tests.support.etcd import free_ports


class Database:
    def __init__(self, url: str) -> None:
        self.url = url
        self.is_postgres = url.startswith("postgresql")
        if self.is_postgres:  # each new connection would start a server process
            self._postgres = psycopg.connect(url, autocommit=True, prepare_threshold=None)
            weakref.finalize(self, self._postgres.close)

    def __call__(self, sql: str) -> list[tuple[Any, ...]]:
        if self.is_postgres:
            cursor = self._postgres.execute(sql)
            return cursor.fetchall() if cursor.description else []
        with closing(sqlite3.connect(self.url.removeprefix("sqlite:///"))) as connection, connection:
            return connection.execute(sql).fetchall()


@pytest.fixture(params=["sqlite", "postgresql"])
def db(request: pytest.FixtureRequest, tmp_path: Path) -> Database:
    is_sqlite = request.param == "sqlite"
    return Database(f"sqlite:///{tmp_path}/shop ?#1.db" if is_sqlite else request.getfixturevalue("postgres_url"))


@pytest.fixture
def client(letters: Cluster, tmp_path: Path) -> Iterator[Client]:
    """A client whose journal is not in `db`."""
    with Client(letters.endpoint, journal=f"sqlite:///{tmp_path}/journal.db") as new_client:
        yield new_client


def write(table: Table, *results: Any, token: str = "token") -> None:
    table.open(JobContext("job", token, open_journal("unused"), is_sink=True))
    with closing(table):
        table.write(Output("1", [str(n) for n in range(len(results))], [json.dumps(one).encode() for one in results]))


def read_with_restarts(*arguments: Any, **options: Any) -> list[Any]:
    rows, position = [], None
    while True:
        with closing(Query(*arguments, **options)) as query:
            if (batch := query.read(position)) is None:
                return rows
        rows += map(json.loads, batch.payloads)
        position = json.loads(json.dumps(batch.position))


def test_a_job_copies_rows_within_the_journals_database(db: Database, letters: Cluster) -> None:
    """Each row that the table rejects fails alone."""
    db("CREATE TABLE orders (id INTEGER PRIMARY KEY, total REAL)")
    db(f"INSERT INTO orders VALUES {', '.join(f'({n}, {n - 2.5})' for n in range(100))}")
    db("CREATE TABLE sales (id INTEGER, total REAL CHECK (total > 0))")
    with Client(letters.endpoint, journal=db.url) as client:
        source = Query("SELECT * FROM orders WHERE id > ?; ", [0])
        run = client.run(
            "copy", source, "letters.echo", into=[Table("sales", url=db.url), Table("created")], max_failures=None
        )
    assert [(one.sequence, type(one.error)) for one in run.failures()] == [(0, ResultRejected), (1, ResultRejected)]
    expected = [(n, n - 2.5) for n in range(3, 100)]
    assert sorted(db("SELECT * FROM sales")) == sorted(db("SELECT * FROM created")) == expected


def test_names_and_values_stay_text(db: Database, client: Client) -> None:
    name, column, value = 'a"; DROP TABLE x; --', "50% 'off'? \"%s\"", "'); DROP TABLE x; -- ? %s \\"
    run = client.run("job", [{column: value, "select": 1}], "letters.echo", into=Table(name, url=db.url))
    assert run.ledger.delivered == 1
    sql = 'SELECT * FROM "a""; DROP TABLE x; --"'
    assert [row[:2] for row in db(sql)] == [(value, 1)]
    assert [row[column] for row in read_with_restarts(sql, url=db.url)] == [value]


def test_a_repeated_write_changes_nothing_but_another_job_adds_rows(db: Database) -> None:
    for token in ("first", "first", "second"):
        write(Table("sales", url=db.url), {"n": 1}, {"n": 1}, token=token)
    assert db("SELECT n FROM sales") == [(1,)] * 4


def test_a_result_replaces_the_row_with_its_key(db: Database) -> None:
    for _ in range(2):
        write(Table("totals", url=db.url, key="Name"), {"name": "a", "total": 1}, ["b", 2], {"NAME": "a", "total": 3})
    assert sorted(db("SELECT name, total FROM totals")) == [("a", 3), ("b", 2)]
    with pytest.raises(ResultRejected, match="no value for 'name'"):
        write(Table("totals", url=db.url, key="Name"), {"name": None, "total": 1})


def test_without_a_key_a_taken_primary_key_fails_its_row(db: Database, writer: Client) -> None:
    db("CREATE TABLE t (id INTEGER PRIMARY KEY, n INTEGER)")
    db("INSERT INTO t VALUES (1, 999), (2, 20)")
    rows = [{"id": id, "n": 10 * id} for id in (0, 1, 2, 3, 3)]
    run = writer.run("job", rows, "letters.echo", into=Table("t", url=db.url), max_failures=None)
    assert [one.payload for one in run.failures()] == rows[1:4]
    if not Table("t", url=db.url).is_in(writer._core.journal):
        assert all("pass key=" in str(one.error) for one in run.failures())
    assert sorted(db("SELECT * FROM t")) == [(0, 0), (1, 999), (2, 20), (3, 30)]


@pytest.mark.parametrize("has_notes", [True, False])
def test_repeated_insert_fails_only_the_rows_whose_key_was_taken(db: Database, client: Client, has_notes: bool) -> None:
    """The job stops after the table's commit. Release 0.16.0 has left no notes, so equal values must decide."""

    class Crashing(Table):
        def write(self, output: Output) -> None:
            super().write(output)
            if has_notes:
                db("UPDATE t SET n = 5 WHERE id = 0")
            raise RuntimeError("crash")

    db("CREATE TABLE t (id INTEGER PRIMARY KEY, n NUMERIC(5, 1), doc JSON)")
    db("INSERT INTO t VALUES (1, 999, NULL)")
    rows = [{"id": id, "n": id, "doc": {"a": 1}} for id in range(3)]
    run = partial(client.run, "job", rows, "letters.echo", max_failures=None)
    with mock.patch.object(InsertedResults, "save", InsertedResults.save if has_notes else lambda *_: None):
        with pytest.raises(RuntimeError, match="crash"):
            run(into=Crashing("t", url=db.url))
    assert [one.sequence for one in run(into=Table("t", url=db.url)).failures()] == [1]
    assert sorted(db("SELECT id, n FROM t")) == [(0, 5 * has_notes), (1, 999), (2, 2)]


def test_a_table_without_a_key_stops_the_job_until_it_has_one(db: Database, client: Client) -> None:
    db("CREATE TABLE log (n INTEGER)")
    with pytest.raises(BadRequest, match="needs a key .* palm_id"):
        client.run("job", [1, 2], "letters.echo", into=Table("log", url=db.url))
    db("ALTER TABLE log ADD COLUMN palm_id TEXT")
    db("CREATE UNIQUE INDEX ids ON log (palm_id)")
    client.run("job", [1, 2], "letters.echo", into=Table("log", url=db.url))
    assert sorted(db("SELECT n FROM log")) == [(1,), (2,)]


def test_results_that_do_not_fit_fail_alone(db: Database, client: Client) -> None:
    db("CREATE TABLE sales (n BIGINT NOT NULL, note TEXT, palm_id TEXT UNIQUE)")
    results = [{"n": 1}, {"n": 2, "notes": ""}, {"n": None}, {"n": 2**70}, "text", {}, {"n": 3, "N": 4}, {"n": 5.0}]
    run = client.run("job", results, "letters.echo", into=Table("sales", url=db.url), max_failures=None)
    errors = {one.sequence: str(one.error) for one in run.failures()}
    assert list(errors) == [1, 2, 3, 4, 5, 6] and "no column 'notes' (did you mean 'note'?)" in errors[1]
    assert sorted(db("SELECT n FROM sales")) == [(1,), (5,)]


def test_postgresql_types_survive_a_round_trip(postgres_url: str) -> None:
    db = Database(postgres_url)
    db("CREATE SCHEMA shop")
    db("CREATE TABLE shop.t (n INT PRIMARY KEY, ok BOOL, at DATE, price NUMERIC, doc JSONB, word JSONB, tags TEXT[])")
    row = {"n": 1, "ok": True, "at": "2024-02-01", "price": 0.1, "doc": {"a": [1]}, "word": "1", "tags": ['",\\', None]}
    write(Table("shop.t", url=db.url), row)
    assert read_with_restarts("SELECT * FROM shop.t", url=db.url) == [row]
    for bad in ({"n": 2.5}, {"n": 2, "tags": ["\0"]}):
        with pytest.raises(ResultRejected):
            write(Table("shop.t", url=db.url), bad)


def test_a_query_resumes_after_a_composite_key(db: Database) -> None:
    db("CREATE TABLE t (day DATE, n REAL)")
    rows = [{"day": f"2024-02-0{day}", "n": n / 10} for day in (1, 2) for n in range(1, 120, 5)]
    db("INSERT INTO t VALUES " + ", ".join("('{day}', {n})".format(**row) for row in reversed(rows)))
    assert read_with_restarts("SELECT * FROM t -- it's all", url=db.url, key=["day", "n"]) == rows


@pytest.mark.parametrize(
    ("sql", "key", "cause"),
    [
        ("SELECT 1 AS a UNION ALL SELECT 1", None, "several rows have 1"),
        ("SELECT 1 AS a UNION ALL SELECT NULL", None, "a row has NULL"),
        ("SELECT 1 AS id", "ids", r"no column 'ids' \(did you mean 'id'\?\)"),
        ("SELECT 1 AS a, 2 AS a", None, "several columns called 'a'"),
        ("SELECT * FROM missing", None, "the query failed: the database .*missing"),
    ],
)
def test_a_query_that_would_lose_rows_or_cannot_run_is_refused(db: Database, sql: str, key: Any, cause: str) -> None:
    db("CREATE TABLE t (n INTEGER)")
    with pytest.raises((BadRequest, ConnectorError), match=cause):
        read_with_restarts(sql, url=db.url, key=key)


def test_a_query_does_not_create_or_change_a_sqlite_file(tmp_path: Path) -> None:
    db = Database(f"sqlite:///{tmp_path}/shop.db")
    with pytest.raises(ConnectorError, match="shop.db cannot be opened"):
        read_with_restarts("SELECT 1", url=db.url)
    db("CREATE TABLE t AS SELECT x'00ff' AS id")
    before = (tmp_path / "shop.db").read_bytes()
    assert read_with_restarts("SELECT * FROM t", url=db.url) == [{"id": "AP8="}]
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [before]


def test_an_unreachable_database_is_named_without_its_password() -> None:
    table = Table("t", url=f"postgresql://ann:secret@127.0.0.1:{free_ports(1)[0]}/shop")
    with pytest.raises(ConnectorError, match="the database postgresql://ann@127.0.0.1:.* is unavailable") as raised:
        write(table, {"n": 1})
    assert "secret" not in f"{raised.value} {table}"


def test_queries_and_tables_work_in_the_simulator(sim: Simulation, simulated: Client) -> None:
    db = Database(f"sqlite:///{sim.folder}/shop.db")
    simulated.run("fill", [{"n": n} for n in range(40)], "letters.echo", into=Table("numbers"))
    simulated.run("copy", Query("SELECT n FROM numbers"), "letters.echo", into=Table("copy", url=db.url))
    run = simulated.run("read", Query("SELECT n FROM copy", url=db.url), "letters.echo", returns=dict)
    assert [one.results for one in run.outcomes()] == [[{"n": n}] for n in range(40)]


def test_copies_of_a_table_in_different_jobs_do_not_share_a_connection(tmp_path: Path) -> None:
    """`Kafka.run_partitions` gives each of its jobs a shallow copy of the sink."""
    table = Table("sales", url=f"sqlite:///{tmp_path}/shop.db")
    connections = []
    copies = [copy.copy(table), copy.copy(table)]
    for one in copies:
        one.open(mock.Mock(token="job"))
        with one._database.transaction() as tx:
            connections.append(tx)
    assert connections[0] is not connections[1]
    for one in copies:
        one.close()


@pytest.fixture(params=["journal", "elsewhere"])
def writer(request: pytest.FixtureRequest, db: Database, letters: Cluster, tmp_path: Path) -> Iterator[Client]:
    """A client whose journal is in `db`, or is not."""
    journal = db.url if request.param == "journal" else f"sqlite:///{tmp_path}/journal.db"
    with Client(letters.endpoint, journal=journal) as new_client:
        yield new_client


def test_a_retried_update_does_not_overwrite_a_later_one(db: Database, writer: Client) -> None:
    db("CREATE TABLE cities (name TEXT PRIMARY KEY)")
    db("CREATE TABLE t (id INTEGER PRIMARY KEY, city TEXT REFERENCES cities, phone TEXT)")
    db("INSERT INTO cities VALUES ('Rome')")
    updates = [{"id": 7, "city": "Oslo", "phone": "1"}, {"id": 7, "city": "Rome"}, {"id": 8, "city": "Oslo"}]
    table = Table("t", url=db.url, key="id")
    assert writer.run("job", updates, "letters.echo", into=table, max_failures=None).ledger.failed == 2
    db("INSERT INTO cities VALUES ('Oslo')")
    writer.named_jobs.retry("job")
    assert writer.run("job", updates, "letters.echo", into=table, max_failures=None).ledger.failed == 0
    assert sorted(db("SELECT * FROM t")) == [(7, "Rome", "1"), (8, "Oslo", None)]


def test_a_row_that_a_trigger_rejects_fails_alone(db: Database, writer: Client) -> None:
    db("CREATE TABLE t (n INTEGER PRIMARY KEY)")
    if db.is_postgres:
        db("CREATE FUNCTION no() RETURNS trigger AS 'BEGIN RAISE ''not this one''; END' LANGUAGE plpgsql")
        db("CREATE TRIGGER two BEFORE INSERT ON t FOR EACH ROW WHEN (NEW.n = 2) EXECUTE FUNCTION no()")
        deferred = "INITIALLY DEFERRED FOR EACH ROW WHEN (NEW.n = 4) EXECUTE FUNCTION no()"
        db(f"CREATE CONSTRAINT TRIGGER four AFTER INSERT ON t {deferred}")
    else:
        for n, action in ((2, "ABORT"), (4, "ROLLBACK")):
            db(f"CREATE TRIGGER t{n} BEFORE INSERT ON t WHEN NEW.n = {n} BEGIN SELECT RAISE({action}, 'not this'); END")
    run = writer.run(
        "job", [{"n": n} for n in range(6)], "letters.echo", into=Table("t", url=db.url), max_failures=None
    )
    assert [one.sequence for one in run.failures() if "not this" in str(one.error)] == [2, 4]
    assert sorted(db("SELECT n FROM t")) == [(0,), (1,), (3,), (5,)]


def test_a_row_that_violates_a_deferred_foreign_key_fails_alone(db: Database, writer: Client) -> None:
    db("CREATE TABLE parents (n INTEGER PRIMARY KEY)")
    db("INSERT INTO parents VALUES (0), (2)")
    db("CREATE TABLE t (n INTEGER PRIMARY KEY REFERENCES parents DEFERRABLE INITIALLY DEFERRED)")
    run = writer.run(
        "job", [{"n": n} for n in range(4)], "letters.echo", into=Table("t", url=db.url), max_failures=None
    )
    assert [one.sequence for one in run.failures() if "foreign key" in str(one.error).lower()] == [1, 3]
    assert sorted(db("SELECT n FROM t")) == [(0,), (2,)]


@pytest.mark.parametrize("parents", [[], [1], [0, 1]])
def test_other_sinks_get_only_the_rows_that_a_deferred_key_allows(letters, tmp_path: Path, parents: list[int]) -> None:
    db = Database(f"sqlite:///{tmp_path}/journal.db")
    db("CREATE TABLE parents (n INTEGER PRIMARY KEY)")
    db("CREATE TABLE t (n INTEGER REFERENCES parents DEFERRABLE INITIALLY DEFERRED)")
    for n in parents:
        db(f"INSERT INTO parents VALUES ({n})")
    with Client(letters.endpoint, journal=db.url) as client:
        sinks = [Table("t"), palm.Files(tmp_path / "out.jsonl")]
        run = client.run("job", [{"n": 0}, {"n": 1}], "letters.echo", into=sinks, max_failures=None)
    assert run.ledger.failed == 2 - len(parents)
    assert [json.loads(line)["n"] for line in (tmp_path / "out.jsonl").read_text().splitlines()] == parents


def test_times_that_python_lacks_keep_their_type_in_a_new_table(postgres_url: str, client: Client) -> None:
    db, columns = Database(postgres_url), "SELECT id, until, day, clock, term"
    db("CREATE TABLE t (id INT, until TIMESTAMPTZ, day DATE, clock TIME, term INTERVAL)")
    db("INSERT INTO t VALUES (1, 'infinity', '0044-03-15 BC', '24:00', '1 year 2 months 3 days')")
    db("INSERT INTO t VALUES (2, now(), '2024-01-02', '03:04', '2 days')")
    client.run("job", Query("SELECT * FROM t", url=db.url), "letters.echo", into=Table("copy", url=db.url))
    assert db(f"SELECT count(*) FROM ({columns} FROM t INTERSECT {columns} FROM copy) AS same") == [(2,)]


def test_an_inferred_column_is_widened_for_later_results(postgres_url: str) -> None:
    table = Table("t", url=postgres_url)
    write(table, *[{"a": 10, "b": 2**60 + 1, "c": None}] * 9, token="first")
    write(table, {"a": 10.5, "b": 0.1, "c": True}, token="second")
    assert Database(postgres_url)("SELECT DISTINCT a, b, c FROM t ORDER BY a") == [
        (10, 2**60 + 1, None),
        (10.5, Decimal("0.1"), True),
    ]


def test_a_value_that_its_column_would_change_is_rejected_with_the_name(db: Database) -> None:
    db("CREATE TABLE t (id INT PRIMARY KEY, n BIGINT, x DOUBLE PRECISION, price NUMERIC(9, 2), day DATE, at TIMESTAMP)")
    bad = [("n", 2**70), ("x", 2**60 + 1)]
    if db.is_postgres:
        db("ALTER TABLE t ADD COLUMN r REAL, ADD COLUMN took INTERVAL")
        for exact in 0.1, 0.1 + 0.2, 0.10000000149011612, 99999.99, 2**24, 2**40, 1.2345679e8, 3e38, 0, "NaN":
            write(Table("t", url=db.url, key="id"), {"id": 1, "r": exact})
        bad += [("r", 2**24 + 1), ("r", 140000.01), ("r", 1 / 3), ("r", "0.123456789"), ("r", 1e39)]
        bad += [("n", "one"), ("price", 1.234), ("price", 1e9), ("day", "2024-01-02T03:04:05")]
        bad += [("at", "2024-01-02T03:04:05+02:00"), ("at", "2024-01-02T03:04:05.123456789"), ("took", "PT0.9999999S")]
    for column, value in bad:
        with pytest.raises(ResultRejected, match=f"column '{column}'"):
            write(Table("t", url=db.url), {"id": 1, column: value})
    write(Table("t", url=db.url), {"id": 2, "price": 0.1 + 0.2, "day": "2024-01-02", "at": "2024-01-02T03:04:05Z"})


def test_a_time_column_drops_no_zone_and_an_interval_column_rounds_nothing(postgres_url: str) -> None:
    accepted = {
        "timestamp": ["2026-06-01 10:00 UTC", "2026-06-01 9:30 PM", "Mon Jun 1 10:00:00 2026", "0044-03-15 10:00 BC"],
        "timestamptz": ["2026-06-01 10:00:00 PST", "20260601T100000+0200"],
        "timestamp(0)": ["2026-06-01 10:00:00.000 +0000"],
        "time": ["9:30", "10:00:00Z"],
        "date": ["2026-06-01 0:00", "20260601"],
        "interval": ["PT0.000001S", "1 mon 00:00:01.5"],
        "interval(1)": ["PT1.50S", "PT0.25H", "1.5 seconds"],
        "interval day to minute": ["PT90M", "1 day 00:01:00"],
    }
    zones = ["PST", "America/New_York", "GMT+2", "AM +02:00", "AM PST"]
    rejected = {
        "timestamp": [f"2026-06-01 10:00:00 {zone}" for zone in zones] + ["20260601T100000+0200"],
        "timestamp(0)": ["Mon Jun 1 10:00:00 PDT 2026", "2026-06-01 9:30:00.5"],
        "time": ["9:30+02", "10:00 CET"],
        "date": ["2026-06-01 9:30", "20260601T093000"],
        "interval(0)": ["PT1.5S", "00:00:01.5", "1.5 seconds", "1 mon 00:00:01.5"],
        "interval day to minute": ["PT90S"],
        "interval day": ["PT25H"],
        "interval year to month": ["P1D"],
    }
    db, table = Database(postgres_url), Table("t", url=postgres_url, key="id")
    columns = ", ".join(f'"{name}" {name}' for name in accepted | rejected)
    db(f"CREATE TABLE t (id INT PRIMARY KEY, {columns})")
    write(table, *({"id": 1, name: value} for name, values in accepted.items() for value in values))
    for name, values in rejected.items():
        for value in values:
            with pytest.raises(ResultRejected, match="without changing it"):
                write(table, {"id": 1, name: value})
    with pytest.raises(ValueError):
        for_postgres("PT1.5S", timedelta(seconds=1.5), "interval(0)")


def test_comments_do_not_hide_or_add_parameters(db: Database) -> None:
    db("CREATE TABLE t AS SELECT 1 AS n UNION SELECT 2")
    sql = "-- which? Ann's\nSELECT n, '--?' AS s /* 100%; why? it's */ FROM t WHERE n > ?; -- that's all?"
    assert read_with_restarts(sql, [1], url=db.url) == [{"n": 2, "s": "--?"}]


def test_a_query_that_selects_other_rows_each_time_is_read_at_once_or_refused(db: Database) -> None:
    db("CREATE TABLE t AS WITH RECURSIVE r (n) AS (SELECT 1 UNION SELECT n + 1 FROM r WHERE n < 5000) SELECT n FROM r")
    for sql in ("SELECT n FROM t ORDER BY random() LIMIT 50", "SELECT n FROM t LIMIT 4500"):
        with pytest.raises(BadRequest, match="cannot be read in pages"):
            read_with_restarts(sql, url=db.url)
    with pytest.raises(BadRequest, match="one SELECT statement"):
        Query("SELECT 1; SELECT 2")
    with closing(Query("SELECT n FROM t LIMIT 100", url=db.url)) as query:
        batch = query.read(None)
        assert len(batch.payloads) == 100 and query.read(batch.position) is None


def test_the_types_of_a_source_outlive_the_run_that_read_it(simulated: Client, sim: Simulation) -> None:
    source, target = (Database(f"sqlite:///{sim.folder}/{name}.db") for name in ("source", "target"))
    source("CREATE TABLE t AS SELECT 1 AS id, x'00ff' AS data")
    target("CREATE TABLE t (id, data CHECK (false), palm_id UNIQUE)")
    job = partial(simulated.run, "job", Query("SELECT * FROM t", url=source.url), "letters.echo")
    assert job(into=Table("t", url=target.url), max_failures=1).ledger.failed == 1
    target("DROP TABLE t")
    simulated.named_jobs.retry("job")
    job(into=Table("t", url=target.url))
    assert target("SELECT data FROM t") == [(b"\0\xff",)]


@pytest.fixture(scope="module")
def pictures(letters: Cluster) -> None:
    letters.serve(script=str(Path(__file__).with_name("pictures.py")))


@pytest.mark.parametrize("function", ["copy", "forward"])
def test_a_decimal_keeps_its_trailing_zeros(
    function: str, postgres_url: str, pictures: None, client: Client, tmp_path: Path
) -> None:
    db, other = Database(postgres_url), Database(f"sqlite:///{tmp_path}/shop.db")
    other("CREATE TABLE untyped (id PRIMARY KEY, price, prices)")
    query = Query("SELECT 1 AS id, 1.50 AS price, ARRAY[100.00, 0.000000100] AS prices", url=db.url)
    tables = [Table("t", url=db.url), Table("t", url=other.url), Table("untyped", url=other.url)]
    client.run("job", query, f"pictures.{function}", into=[*tables, palm.Files(tmp_path / "out.csv")])
    assert db("SELECT price::text, prices::text FROM t") == [("1.50", "{100.00,0.000000100}")]
    assert other("SELECT t.price, untyped.price FROM t, untyped") == [("1.50", 1.5)]
    assert (tmp_path / "out.csv").read_text().startswith('id,price,prices\n1,1.50,"[100.00,')


def test_a_dict_keeps_new_bytes_and_the_digits_of_a_renamed_number(sim: Simulation) -> None:
    sim.serve(Pictures, name="pictures")
    db = Database(f"sqlite:///{sim.folder}/shop.db")
    sim.client().run("job", [b'{"id": 1, "amount": 99999999999999.99}'], "pictures.draw", into=Table("t", url=db.url))
    assert db("SELECT total, image FROM t") == [("99999999999999.99", b"\x89PNG")]


def test_text_that_replaces_bytes_in_a_dict_is_reported_once(pictures: None, client: Client, caplog: Any) -> None:
    rows = [{"id": n, "image": b"old", "preview": b"old", "secret": b"old"} for n in range(3)]
    client.run("job", rows, "pictures.redact", into=Table("t"))
    [warning] = [message for message in caplog.messages if "base64" in message]
    assert "'secret'" in warning
