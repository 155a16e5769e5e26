"""Recognizing writes, and copying a PostgreSQL database through the connection of a test."""

from __future__ import annotations

import psycopg
import pytest

from palm.testing.suite_check.databases.postgres import PostgresReader
from palm.testing.suite_check.recording.requests import write_in


@pytest.mark.parametrize(
    ("sql", "write"),
    [
        ('INSERT OR IGNORE INTO "Tags" VALUES (1)', "INSERT tags"),
        ("/* view: take */ update public.stock SET n = 1", "UPDATE stock"),
        ("WITH old AS (SELECT 1 FROM a FOR UPDATE) DELETE FROM ONLY b", "DELETE b"),
        ("BEGIN; REPLACE INTO `t` VALUES (';')", "REPLACE t"),
        ("COPY lines (a) FROM STDIN", "COPY lines"),
        ("WITH rows AS (SELECT 1 FROM a FOR UPDATE SKIP LOCKED) SELECT * FROM rows", None),
        ("SELECT 'x; DELETE FROM t'", None),
        ("COPY lines TO STDOUT", None),
        ("INSERT INTO 'main'.'search_data' VALUES (1)", None),  # SQLite's own statement for a full-text index
    ],
)
def test_write_is_recognized_by_its_verb_and_table(sql, write):
    assert str(write_in(sql)) == str(write)


SCHEMA = """
CREATE SCHEMA "Shop";
SET search_path = "Shop", public;
CREATE EXTENSION citext;
CREATE TYPE state AS ENUM ('new', 'it''s paid');
CREATE DOMAIN cents AS bigint CHECK (VALUE >= 0);
CREATE TABLE "order" (
    id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, gone int, email citext UNIQUE, state state DEFAULT 'new',
    total cents, doubled bigint GENERATED ALWAYS AS (total * 2) STORED, data jsonb, tags text[], raw bytea
);
ALTER TABLE "order" DROP gone;
CREATE TABLE lines (id serial PRIMARY KEY, order_id int REFERENCES "order" ON DELETE CASCADE, is_main bool);
CREATE UNIQUE INDEX ON lines (order_id) WHERE is_main;
CREATE TABLE events (id serial, day date, PRIMARY KEY (id, day)) PARTITION BY RANGE (day);
CREATE TABLE all_events PARTITION OF events DEFAULT;
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN INSERT INTO events (day) VALUES ('2020-01-02'); RETURN NEW; END $$;
CREATE TRIGGER noted AFTER INSERT ON lines FOR EACH ROW EXECUTE FUNCTION note();
CREATE VIEW totals AS SELECT sum(total) FROM "order";
INSERT INTO "order" (email, state, total, data, tags, raw) VALUES
    ('Ann', 'it''s paid', 5, 'null', '{"a \\"b\\"", NULL}', '\\x00ff'), (NULL, DEFAULT, 0, NULL, '{}', '');
INSERT INTO lines (order_id, is_main) VALUES (1, true);
"""

PROBES = [
    'SELECT o::text FROM "order" o ORDER BY id',
    "SELECT * FROM totals",
    "INSERT INTO \"order\" (email) VALUES ('ANN')",
    'INSERT INTO "order" (total) VALUES (-1)',
    'INSERT INTO "order" (total) VALUES (4) RETURNING id, doubled, state',
    "INSERT INTO lines (order_id, is_main) VALUES (1, true)",
    "INSERT INTO lines (order_id) VALUES (9)",
    "INSERT INTO lines (order_id) VALUES (2) RETURNING id",
    "SELECT * FROM events ORDER BY id",
    'DELETE FROM "order" RETURNING id',
    "SELECT count(*) FROM lines",
]


def probe(connection):
    results = []
    for sql in PROBES:
        try:
            with connection.transaction():
                results.append(connection.execute(sql).fetchall())
        except psycopg.IntegrityError as error:
            results.append(type(error))
    return results


def query_with(connection):
    def query(sql):
        cursor = connection.execute(sql)
        return cursor.fetchone()[0] if cursor.description else ""

    return query


def test_copy_of_an_uncommitted_database_behaves_like_the_original_after_each_restore(postgres_url, sim):
    with psycopg.connect(postgres_url) as original:
        original.execute(SCHEMA)
        copy = PostgresReader().copy(query_with(original), is_in_transaction=True)
        expected = probe(original)

    copy.open(sim)
    for _ in range(2):
        assert copy.changes() == {}
        with psycopg.connect(sim.postgres()) as connection:
            assert probe(connection) == expected
        assert sorted(copy.changes()) == ['"order"', "all_events", "lines"]
        copy.restore()


def test_failed_copy_leaves_the_tests_transaction_usable(postgres_url):
    with psycopg.connect(postgres_url) as test, psycopg.connect(postgres_url) as other:
        other.execute("CREATE TABLE locked (n int); COMMIT; BEGIN; LOCK locked")
        test.execute("CREATE TABLE own AS SELECT 1")

        with pytest.raises(psycopg.errors.LockNotAvailable):
            PostgresReader().copy(query_with(test), is_in_transaction=True)

        assert test.execute("SELECT * FROM own, current_setting('lock_timeout')").fetchall() == [(1, "0")]
