"""The last update wins in a keyed sink: for every spelling of a key, after a retry in a stream, and in a takeover."""

from __future__ import annotations

import json
from contextlib import closing
from itertools import permutations

import pytest

from palm import JobTakenOver, Table
from palm.journal.urls import open_journal
from palm.named_jobs.connector import JobContext, Output
from tests.connectors.test_sql import Database, db  # noqa: F401  # a fixture
from tests.connectors.topics import Topics

IGNORE_CASE = "CREATE COLLATION nocase (provider = icu, locale = 'und-u-ks-level2', deterministic = false)"
KEYS = [
    ("k integer UNIQUE", [7, "7", 7.0]),
    ("k numeric UNIQUE", ["1.5", "1.50", 1.5]),
    ("k text COLLATE nocase UNIQUE", ["Ann", "ann", "ANN"]),
    ("k text); CREATE UNIQUE INDEX one ON t (k COLLATE nocase", ["Ann", "ann", "ANN"]),
]
POSTGRES_KEYS = [
    ("k timestamptz UNIQUE", ["2024-01-02T03:00:00Z", "2024-01-02T04:00:00+01:00", "2024-01-02 03:00+00"]),
    ("k uuid UNIQUE", ["a" * 32, "A" * 32, "aaaaaaaa-aaaa-aaaa-aaaa-aaaaaaaaaaaa"]),
    ("k char(3) UNIQUE", ["a", "a ", "a  "]),
]


@pytest.fixture
def job(tmp_path):
    with closing(open_journal(f"{tmp_path}/journal.db")) as journal:
        with journal.transaction() as tx:
            columns = "id, namespace, name, token, source, route, sinks, owner, state, created_at, updated_at"
            tx.execute(f"INSERT INTO palm_jobs ({columns}) VALUES (1, '', '', '', '', '', '', '', 'running', 0, 0)")
        yield JobContext("job", "token", journal, is_sink=True, id=1)


def output_of(row: dict, **order) -> Output:
    return Output("1", [f"id {row['v']}"], [json.dumps(row).encode()], **order)


def test_the_database_decides_which_spellings_are_one_key(db: Database, job):  # noqa: F811  # a fixture
    if db.is_postgres:
        db(IGNORE_CASE)
    for number, (definition, spellings) in enumerate(KEYS + POSTGRES_KEYS * db.is_postgres):
        for statement in f"DROP TABLE IF EXISTS t; CREATE TABLE t (v integer, {definition})".split(";"):
            db(statement)
        with closing(Table("t", url=db.url, key="k")) as table:
            table.open(job)
            for spelling, sequence in zip(spellings, (1, 2, 0), strict=True):
                table.write(output_of({"k": spelling, "v": sequence}, sequences=[10 * number + sequence]))
        assert db("SELECT v FROM t") == [(2,)], definition


@pytest.mark.parametrize("extra_column", ["", ", w integer"])
def test_trigger_decides_which_spellings_are_one_key(db: Database, job, extra_column):  # noqa: F811  # a fixture
    """The trigger changes some keys and skips others. With another column, each result is a partial update."""
    if not db.is_postgres:
        pytest.skip("a trigger in SQLite cannot change a new row")
    db(f"CREATE TABLE t (k text UNIQUE, v integer{extra_column})")
    body = "BEGIN NEW.k = lower(NEW.k); RETURN CASE WHEN NEW.k <> 'skip' THEN NEW END; END"
    db(f"CREATE FUNCTION tidy() RETURNS trigger AS $${body}$$ LANGUAGE plpgsql")
    db("CREATE TRIGGER tidy BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION tidy()")
    with closing(Table("t", url=db.url, key="k")) as table:
        table.open(job)
        for number, sequences in enumerate(permutations(range(3))):
            for spelling, sequence in zip(["Ann", "ann", "ANN"], sequences, strict=True):
                rows = [json.dumps({"k": key, "v": sequence}).encode() for key in (f"{spelling}{number}", "skip")]
                table.write(Output("1", ["a", "b"], rows, sequences=[sequence, sequence]))
    assert db("SELECT k, v FROM t ORDER BY k") == [(f"ann{number}", 2) for number in range(6)]


def test_process_that_has_lost_its_job_writes_no_row(db: Database, job):  # noqa: F811  # a fixture
    def check_owner(tx):
        raise JobTakenOver("taken over")

    db("CREATE TABLE t (k integer UNIQUE, v integer)")
    with closing(Table("t", url=db.url, key="k")) as table, pytest.raises(JobTakenOver):
        table.open(job._replace(check_owner=check_owner))
        table.write(output_of({"k": 1, "v": 1}))
    assert db("SELECT v FROM t") == []


def test_keyed_topic_ends_on_the_newest_result_of_a_stream(job):
    topics = Topics()
    with closing(topics.sink("totals", key="k")) as sink:
        sink.open(job)
        for rank in (2, 1, 3):
            sink.write(output_of({"k": "tea", "v": rank}, ranks=[rank]))
    assert [json.loads(value)["v"] for value in topics.read("totals")] == [2, 1, 2, 3]


def test_process_that_has_lost_its_stream_does_not_record_a_newest_result(job):
    """A former owner must not replace a newer result, or a retry would write the older one again."""

    def check_owner(tx):
        raise JobTakenOver("taken over")

    topics = Topics()
    with closing(topics.sink("totals", key="k")) as sink, pytest.raises(JobTakenOver):
        sink.open(job._replace(check_owner=check_owner))
        sink.write(output_of({"k": "tea", "v": 1}, ranks=[1]))


@pytest.mark.parametrize("order", [{}, {"ranks": [1]}, {"sequences": [1]}], ids=["in order", "ranks", "sequences"])
@pytest.mark.parametrize("key", [None, "k"])
def test_process_that_has_lost_its_job_produces_no_record(job, key, order):
    def check_owner(tx):
        raise JobTakenOver("taken over")

    topics = Topics()
    with closing(topics.sink("totals", key=key, config={"enable.idempotence": False})) as sink:
        sink.open(job._replace(check_owner=check_owner))
        with pytest.raises(JobTakenOver):
            sink.write(Output("1", ["a"], [b'{"k": "tea"}'], **order))
    assert topics.read("totals") == []
