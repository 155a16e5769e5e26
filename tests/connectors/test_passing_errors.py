"""A job repeats a write that PostgreSQL has failed with a passing error, in whichever database it writes."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from random import Random

import psycopg
import pytest

from palm import Client, ConnectorError, JournalError, Table
from palm.core.backoff import Backoff
from palm.journal.sqlstates import is_about_value, is_passing
from tests.connectors import typed_rows
from tests.support.cluster import cluster, wait_until

PASSING = ["40001", "40P01", "55P03", "57014", "25P03", "25P04", "57P05", "53300", "08006"]
"""Serialization failure, deadlock, the five timeouts, too many connections, and a failed connection."""

FAIL_ONCE = """CREATE SEQUENCE tries; CREATE TABLE rows (id int PRIMARY KEY);
CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ DECLARE code text := TG_ARGV[nextval('tries')::int - 1];
BEGIN IF code IS NOT NULL THEN RAISE 'the row does not exist' USING ERRCODE = code; END IF; RETURN NEW; END $$;
CREATE TRIGGER fail BEFORE INSERT ON {table} FOR EACH ROW EXECUTE FUNCTION fail({codes})"""


@pytest.fixture(scope="module")
def endpoint():
    with cluster() as running:
        running.serve(script=typed_rows.__file__)
        yield running.endpoint


@pytest.fixture
def database(postgres_url):
    with psycopg.connect(postgres_url, autocommit=True) as connection:
        yield connection


@pytest.mark.parametrize("sqlstate", ["40002", "53100", "53400", "55000", "54011", "42P01", "23505", "28P01", ""])
def test_lasting_error_is_not_passing(sqlstate):
    assert not is_passing(sqlstate)


@pytest.mark.parametrize("source_file", ["varsup.c", "multixact.c", "async.c", "md.c"])
def test_limit_of_the_server_is_not_about_a_value_in_any_language(source_file):
    assert not is_about_value("54000", "Datenbank nimmt keine Befehle an", source_file, is_raised_by_trigger=False)


@pytest.mark.parametrize("is_in_journal", [True, False])
def test_outage_stops_the_job_and_fails_no_row(is_in_journal, endpoint, database, postgres_url, tmp_path):
    """Only the value that is too large for the index fails, although a wraparound has the same code."""
    outages = ["54000", "25006", "XX001", "53400"]
    trigger = FAIL_ONCE.replace("the row does not exist", "database is not accepting commands")
    database.execute(trigger.format(table="rows", codes=", ".join(map(repr, outages))))
    database.execute("CREATE SEQUENCE used_up")
    database.execute("ALTER TABLE rows ADD name text UNIQUE, ADD number int DEFAULT nextval('used_up')")
    rows = [{"id": 1, "name": "a"}, {"id": 2, "name": Random(1).randbytes(4000).hex()}]
    with Client(endpoint, journal=postgres_url if is_in_journal else f"{tmp_path}/journal.db") as client:
        run = partial(client.run, "job", rows, "rows.mapping", into=Table("rows", url=postgres_url))
        for _ in range(len(outages) - 1):  # a read-only server is retried within the run
            with pytest.raises((ConnectorError, JournalError), match="not accepting commands"):
                run()
        database.execute("ALTER SEQUENCE used_up MAXVALUE 100; SELECT setval('used_up', 100)")
        with pytest.raises((ConnectorError, JournalError), match="reached maximum value"):
            run()
        assert client.named_jobs.info("job").ledger.failed == 0
        database.execute("ALTER SEQUENCE used_up NO MAXVALUE")
        run(max_failures=1)
        assert [failure.sequence for failure in client.named_jobs.failures("job")] == [1]
    assert database.execute("SELECT id FROM rows").fetchall() == [(1,)]


@pytest.mark.parametrize("place", ["another database", "the journal's database", "the journal's record of the row"])
def test_write_is_repeated_after_each_passing_error(place, endpoint, database, postgres_url, tmp_path, monkeypatch):
    monkeypatch.setattr("palm.named_jobs.job_journal.JOURNAL_BACKOFF", Backoff(first_ns=1000, max_ns=1000))
    journal = tmp_path / "journal.db" if place == "another database" else postgres_url
    url = f"sqlite:///{tmp_path}/shop.db" if "record" in place else postgres_url
    with Client(endpoint, journal=str(journal)) as client:
        client.named_jobs.list()  # creates the journal's tables
        codes = ", ".join(map(repr, PASSING))
        database.execute(FAIL_ONCE.format(table="palm_stream_states" if "record" in place else "rows", codes=codes))
        run = client.run("job", [b'{"id": 1}'], "rows.mapping", into=Table("rows", url=url, key="id"))
    assert run.ledger.delivered == 1
    assert database.execute("SELECT last_value FROM tries").fetchone() == (len(PASSING) + 1,)


def test_deadlock_with_a_second_writer_is_retried(endpoint, database, postgres_url, tmp_path):
    def is_waiting():
        return database.execute(
            "SELECT 1 FROM pg_locks WHERE pg_backend_pid() = ANY (pg_blocking_pids(pid))"
        ).fetchone()

    database.execute("CREATE TABLE rows (id int PRIMARY KEY, name text); INSERT INTO rows VALUES (1), (2)")
    database.execute("SET deadlock_timeout = '1min'")  # so that the job is the victim
    rows, table = [{"id": 1, "name": "job"}, {"id": 2, "name": "job"}], Table("rows", url=postgres_url, key="id")
    with Client(endpoint, journal=f"{tmp_path}/journal.db") as client, ThreadPoolExecutor() as pool:
        with database.transaction():
            database.execute("UPDATE rows SET name = 'other' WHERE id = 2")
            job = pool.submit(client.run, "job", [rows], "rows.each", into=table)
            wait_until(is_waiting, 60, lambda: "the job does not wait for the lock")
            database.execute("UPDATE rows SET name = 'other' WHERE id = 1")
        assert job.result().ledger.delivered == 1
    assert database.execute("SELECT name FROM rows").fetchall() == [("job",), ("job",)]


def test_error_that_does_not_pass_in_time_stops_the_job(endpoint, database, postgres_url, tmp_path):
    database.execute(FAIL_ONCE.format(table="rows", codes=", ".join(["'40P01'"] * 50)))
    with Client(endpoint, journal=f"{tmp_path}/journal.db", timeout=2) as client:
        with pytest.raises(ConnectorError, match="the table 'rows' cannot be written") as raised:
            client.run("job", [{"id": 1}], "rows.mapping", into=Table("rows", url=postgres_url))
    assert isinstance(raised.value.__cause__, JournalError)
