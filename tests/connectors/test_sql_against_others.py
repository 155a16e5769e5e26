"""`Table` ends as SQL statements in source order do, and `Query` reads what PostgreSQL holds, under any settings."""

import json
import time
from contextlib import closing
from datetime import UTC, datetime, timedelta
from itertools import count
from urllib.parse import quote

import msgspec
import psycopg
import pytest
from hypothesis import given
from hypothesis import strategies as st

import palm
from palm import Client, Query, Table
from palm.connectors.sql.database import UserDatabase
from palm.errors import BadRequest, ResultRejected
from palm.journal.urls import open_journal
from palm.named_jobs.connector import JobContext, Output
from palm.testing import simulate
from tests.connectors.generation import generated
from tests.connectors.test_sql import Database, db, read_with_restarts, write  # noqa: F401  # `db` is a fixture

tokens = count()


def new_job(journal):
    """Create a job's row, to which a sink's records refer."""
    token = str(next(tokens))
    with journal.transaction() as tx:
        [(id,)] = tx.execute(
            "INSERT INTO palm_jobs (namespace, name, token, source, route, sinks, owner, state, created_at, "
            "updated_at) VALUES ('', ?, ?, '', '', '', '', '', 0, 0) RETURNING id",
            [token, token],
        )
    return JobContext(token, token, journal, is_sink=True, id=id)


UPDATES = st.fixed_dictionaries(
    {"id": st.integers(1, 3)},
    optional={"name": st.sampled_from(["Bob", "Eve"]), "city": st.sampled_from([None, "Rome", "Bern"])},
)


@generated(25)
@given(st.lists(UPDATES, min_size=1, max_size=6), st.booleans(), st.data())
def test_a_keyed_table_ends_like_updates_in_source_order(db, tmp_path, updates, is_identity, data):  # noqa: F811
    """The updates arrive in any order and grouping, and each write is repeated, as after a crash."""
    identity = "GENERATED ALWAYS AS IDENTITY" if is_identity and db.is_postgres else ""
    for name in ("t", "expected"):
        db(f"DROP TABLE IF EXISTS {name}")
        db(f"CREATE TABLE {name} (id INTEGER {identity} PRIMARY KEY, name TEXT NOT NULL, city TEXT CHECK (name > ''))")
        db(
            f"INSERT INTO {name} (name, city) VALUES ('Ann', 'Oslo')"
            if identity
            else f"INSERT INTO {name} VALUES (1, 'Ann', 'Oslo')"
        )
    rejected = set()
    for sequence, update in enumerate(updates):
        cells = {name: "NULL" if cell is None else repr(cell) for name, cell in update.items()}
        changes = ", ".join(f"{name} = {cell}" for name, cell in ({"city": "city"} | cells).items() if name != "id")
        if not db(f"UPDATE expected SET {changes} WHERE id = {update['id']} RETURNING 1"):
            if identity or "name" not in update:
                rejected.add(sequence)
            else:
                db(f"INSERT INTO expected ({', '.join(cells)}) VALUES ({', '.join(cells.values())})")

    table, failed = Table("t", url=db.url, key="id"), []

    def write_updates(sequences):
        payloads = [json.dumps(updates[sequence]).encode() for sequence in sequences]
        try:
            for _ in range(2):
                table.write(Output("1", list(map(str, sequences)), payloads, sequences=sequences))
        except ResultRejected:
            failed.extend(sequences)

    with closing(open_journal(str(tmp_path / "journal.db"))) as journal, closing(table):
        table.open(new_job(journal))
        for sequence in sorted(rejected):
            write_updates([sequence])
        assert failed == sorted(rejected)
        order, size = (
            data.draw(st.permutations(sorted({*range(len(updates))} - rejected))),
            data.draw(st.integers(1, 3)),
        )
        failed = []
        for start in range(0, len(order), size):
            write_updates(order[start : start + size])
        # An update that overtakes the insert of its row fails, and succeeds when it is retried.
        retries, failed = failed, []
        assert not retries or any(updates[sequence]["id"] > 1 for sequence in retries)
        for sequence in sorted(retries):
            write_updates([sequence])
    assert not failed and db("SELECT * FROM t ORDER BY id") == db("SELECT * FROM expected ORDER BY id")


class Customers(palm.RegisteredServer):
    @palm.function(concurrency=8)
    def wait(self, update: dict) -> dict:
        time.sleep(update.pop("seconds"))
        return update


@generated(8)
@given(st.lists(st.tuples(UPDATES, st.integers(0, 2)), min_size=3, max_size=8), st.booleans(), st.floats(0, 3))
def test_a_partial_update_waits_for_the_message_that_creates_its_row(updates, is_in_journal, crash_at_s):
    updates = [({"id": 1, "name": "Ann"}, 2), ({"id": 1, "city": "Oslo"}, 0), *updates]
    created, may_fail = set(), set()
    for sequence, (update, _) in enumerate(updates):
        if "name" in update:
            created.add(update["id"])
        elif update["id"] not in created:
            may_fail.add(sequence)
    with simulate(Customers, name="customers") as sim:
        url, client = None if is_in_journal else f"sqlite:///{sim.folder}/shop.db", sim.client()
        database = UserDatabase(url) if url else sim.journal
        with database.transaction() as tx:
            tx.execute("CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT NOT NULL, city TEXT)")
        sim.at(crash_at_s, lambda: sim.crash(client))
        rows = [update | {"seconds": seconds} for update, seconds in updates]
        run = client.run("job", rows, "customers.wait", into=Table("t", url=url, key="id"), max_failures=None)
        failed = {outcome.sequence for outcome in run.failures()}
        with database.transaction() as tx:
            stored = tx.execute("SELECT id, name, city FROM t ORDER BY id")
    # A partial update that precedes its row's creation succeeds if it is slow enough, and then adds its city.
    assert failed <= may_fail
    expected = {}
    for sequence, (update, _) in enumerate(updates):
        if sequence not in failed:
            expected[update["id"]] = expected.get(update["id"], {"city": None}) | update
    assert stored == [(id, row["name"], row["city"]) for id, row in sorted(expected.items())]


@pytest.mark.parametrize(("name", "fits"), [("x" * 63, True), ("x" * 64, False), ("é" * 32, False)])
def test_a_long_column_name_works_or_is_refused_by_the_limit(postgres_url, name, fits):
    try:
        write(Table("t", url=postgres_url), {name: 1})
    except ResultRejected as error:
        assert not fits and "63 bytes" in str(error)
    else:
        assert Database(postgres_url)(f'SELECT "{name}" FROM t') == [(1,)]


@pytest.mark.parametrize("name", ["x" * 64, "é" * 32, "x" * 64 + ".t", "public." + "x" * 64])
def test_a_long_table_name_is_refused_unless_its_job_has_begun(postgres_url, tmp_path, name):
    with closing(open_journal(f"sqlite:///{tmp_path}/journal.db")) as journal:
        job = new_job(journal)
        with pytest.raises(BadRequest, match="63 bytes"):
            Table(name, url=postgres_url).open(job)
        with journal.transaction() as tx:
            tx.execute("UPDATE palm_jobs SET sent = 1")
        Table(name, url=postgres_url).open(job)


def test_names_of_63_bytes_work_and_a_longer_key_is_refused(postgres_url):
    name = "x" * 63
    write(Table(f"public.{name}", url=postgres_url), {name: 1})
    assert read_with_restarts(f"SELECT {name} FROM {name}", url=postgres_url, key=name) == [{name: 1}]
    with pytest.raises(BadRequest, match="63 bytes"):
        read_with_restarts(f"SELECT 1 AS {name}y", url=postgres_url, key=f"{name}y")


class Reading(msgspec.Struct):
    at: datetime
    x: float
    took: timedelta
    data: bytes
    times: list[datetime | None]


MOMENTS = st.datetimes(timezones=st.just(UTC)) | st.sampled_from([1, 1850, 9999]).map(
    lambda year: datetime(year, 1 if year == 1 else 12, 1 if year == 1 else 31, 0 if year == 1 else 23, tzinfo=UTC)
)
READINGS = st.builds(
    Reading,
    MOMENTS,
    st.floats(allow_nan=False, allow_infinity=False),
    st.timedeltas(timedelta(-400), timedelta(400)),
    st.binary(max_size=3),
    st.lists(MOMENTS, min_size=1, max_size=1).map(lambda times: [*times, None]),
)
SETTINGS = st.fixed_dictionaries(
    {
        "extra_float_digits": st.sampled_from(["0", "-3", "1"]),
        "DateStyle": st.sampled_from(["SQL,DMY", "German", "Postgres,MDY", "ISO"]),
        "IntervalStyle": st.sampled_from(["sql_standard", "iso_8601", "postgres_verbose", "postgres"]),
        "array_nulls": st.sampled_from(["off", "on"]),
        "bytea_output": st.sampled_from(["escape", "hex"]),
        "TimeZone": st.sampled_from(["Asia/Kolkata", "America/New_York", "UTC"]),
    }
)


def with_settings(url, settings):
    return f"{url}?options=" + quote(" ".join(f"-c {name}={value}" for name, value in settings.items()))


@generated(8)
@given(st.lists(READINGS, min_size=1, max_size=3), SETTINGS, st.sampled_from(["at", "x", "took", "data"]))
def test_values_do_not_depend_on_postgresql_settings(postgres_url, letters, tmp_path, readings, settings, key):
    url, keys = with_settings(postgres_url, settings), [key, "id"]
    with psycopg.connect(postgres_url, autocommit=True) as connection:
        connection.execute("DROP TABLE IF EXISTS t, copy")
        connection.execute(
            "CREATE TABLE t (at timestamptz, x float8, took interval, data bytea, times timestamptz[], id serial)"
        )
        rows = list(map(msgspec.structs.astuple, readings)) * 17  # more than one page
        connection.cursor().executemany("INSERT INTO t VALUES (%s, %s, %s, %s, %s)", rows)
        expected = read_with_restarts("SELECT * FROM t", url=postgres_url, key=keys)
        assert read_with_restarts("SELECT * FROM t", url=url, key=keys) == expected
        with Client(letters.endpoint, journal=f"sqlite:///{tmp_path}/journal.db") as client:
            source = Query("SELECT * FROM t", url=url, key=keys)
            client.run(f"job-{next(tokens)}", source, "letters.echo", into=Table("copy", url=url))
        copied = connection.execute("SELECT at, x, took, data, times FROM copy ORDER BY id").fetchall()
    assert copied == rows


def test_a_query_runs_under_the_sessions_settings_and_leaves_them(postgres_url):
    url = with_settings(postgres_url, {"TimeZone": "Asia/Tokyo", "DateStyle": "SQL,DMY"})
    sql = "SELECT n, '02/01/2024'::timestamptz AS at, current_setting('TimeZone') AS zone FROM generate_series(1, 20) n"
    with closing(Query(sql, url=url)) as query:
        first = query.read(None)
        rows = list(map(json.loads, [*first.payloads, *query.read(first.position).payloads]))
    assert rows == [{"n": n, "at": "2024-01-01T15:00:00+00:00", "zone": "Asia/Tokyo"} for n in range(1, 21)]


def test_a_float_that_postgresql_writes_with_17_digits_stays_a_float(postgres_url, letters, tmp_path):
    floats = [-6.545406693005477e16, -3.631329168567226e16, 1.29356635344447e16]
    with Client(letters.endpoint, journal=f"sqlite:///{tmp_path}/journal.db") as client:
        source = Query("SELECT unnest(?::float8[]) AS x", [floats], url=postgres_url)
        client.run("job", source, "letters.echo", into=Table("t", url=postgres_url))
    assert Database(postgres_url)("SELECT x FROM t ORDER BY x") == [(x,) for x in floats]


def test_a_widened_column_keeps_its_floats_under_any_settings(postgres_url):
    table = Table("t", url=with_settings(postgres_url, {"extra_float_digits": "0"}))
    write(table, {"x": 0.1 + 0.2}, token="first")
    write(table, {"x": 2**70 + 1}, token="second")
    assert Database(postgres_url)("SELECT min(x)::text FROM t") == [(repr(0.1 + 0.2),)]
