"""A keyed table looks up only the keys that can have two spellings, by its index, whatever the role may name."""

from __future__ import annotations

from contextlib import closing
from itertools import permutations

import pytest

from palm import Table
from palm.connectors.sql.stored_keys import StoredKeys
from palm.journal.urls import open_journal
from tests.connectors.test_row_order import job, output_of  # noqa: F401  # a fixture
from tests.connectors.test_sql import Database, db  # noqa: F401  # a fixture

TYPES = """CREATE SCHEMA hidden; CREATE EXTENSION citext SCHEMA hidden; CREATE TYPE hidden.region AS ENUM ('north');
    CREATE DOMAIN hidden.area AS hidden.region; CREATE TYPE hidden.pair AS (a int, b numeric);
    CREATE COLLATION hidden.nocase (provider = icu, locale = 'und-u-ks-level2', deterministic = false)"""
KEYS = [
    ("bigint", [7, "007", "+7"]),
    ("hidden.citext", ["Ann", "ann", "ANN"]),
    ("text COLLATE hidden.nocase", ["Ann", "ann", "ANN"]),
    ("hidden.region", ["north"] * 3),
    ("hidden.area", ["north"] * 3),
    ("hidden.pair", ["(1,1.0)", "(1,1)", "(01,1.00)"]),
    ("numeric[]", [[1.5], ["1.50"], ["1.500"]]),
]


@pytest.mark.parametrize("may_use_schema", [True, False])
def test_last_update_wins_if_the_keys_type_is_in_another_schema(postgres_url, job, may_use_schema):  # noqa: F811  # a fixture
    database, role = Database(postgres_url), f"loader_{postgres_url.rpartition('/')[2].partition('?')[0]}"
    database(f'{TYPES}; CREATE ROLE "{role}"')
    if may_use_schema:
        database(f'GRANT USAGE ON SCHEMA hidden TO "{role}"')
    url = f"{postgres_url}{'&' if '?' in postgres_url else '?'}options=-crole%3D{role}"
    for number, (sql_type, spellings) in enumerate(KEYS):
        database(f'CREATE TABLE t{number} (k {sql_type} PRIMARY KEY, v integer); GRANT ALL ON t{number} TO "{role}"')
        with closing(Table(f"t{number}", url=url, key="k")) as table:
            table.open(job)
            for round, order in enumerate(permutations(spellings)):
                for spelling, value in zip(order, (1, 2, 0), strict=True):
                    table.write(output_of({"k": spelling, "v": value}, sequences=[10 * round + value]))
                assert database(f"DELETE FROM t{number} RETURNING v") == [(2,)], (sql_type, order)


def test_only_keys_that_can_have_another_spelling_are_looked_up(db: Database):  # noqa: F811  # a fixture
    db("CREATE TABLE t (n BIGINT, name TEXT, price NUMERIC, UNIQUE (n, name), UNIQUE (price))")
    rows = [{"n": "7" if db.is_postgres else 7, "name": "007", "price": "1"}, {"n": "07", "name": "a", "price": "2"}]
    spell = str.lower if db.is_postgres else str.upper
    with closing(open_journal(db.url)) as journal, journal.transaction() as tx:
        for key_types, doubtful in ({"n": "bigint", "name": "text"}, [1]), ({"price": "numeric"}, [0, 1]):
            key_types = {name: spell(sql_type) for name, sql_type in key_types.items()}
            assert list(StoredKeys(tx, journal.dialect, "t", "t", key_types).select_doubtful(rows)) == doubtful


def test_keys_are_looked_up_without_reading_the_whole_table(postgres_url):
    database = Database(postgres_url)
    database("CREATE TABLE t (k numeric PRIMARY KEY); INSERT INTO t SELECT generate_series(1, 20000); ANALYZE t")
    with closing(open_journal(postgres_url)) as journal, journal.transaction() as tx:
        keys = StoredKeys(tx, "postgresql", "t", "t", {"k": "numeric"})
        assert len(keys.find({number: {"k": f"{20 * number}.0"} for number in range(1024)})) == 1000
        assert tx.execute("SELECT seq_tup_read FROM pg_stat_xact_user_tables WHERE relname = 't'") == [(0,)]
