"""Which races `explore` finds, and how it explains them."""

from __future__ import annotations

import asyncio
import re
import sqlite3
from functools import partial
from itertools import product

import pytest

from palm import RegisteredServer
from palm.sim.timeline.explain import location
from palm.sim.timeline.model import Step
from palm.sim.timeline.targets import targets_of
from palm.sim.user_code.origin import SourceLine
from palm.testing import explore

COLUMNS = ", ".join(f'"shop_user"."column_{number}"' for number in range(20))


class Profiles(RegisteredServer):
    def __init__(self, path):
        self.sql = sqlite3.connect(path, isolation_level=None)

    def city(self, user: str) -> bytes:
        if (city := self.store.get(user)) is None:
            [city] = self.sql.execute("SELECT city FROM users WHERE name = ?", [user]).fetchone()
            self.store.put(user, city := city.encode())
        return city

    def move(self, user: str) -> str:
        self.sql.execute("UPDATE users SET city = 'Rome' WHERE name = ?", [user])
        self.store.delete(user)
        return user

    def visit(self, user: str) -> str:
        self.sql.execute("SELECT city FROM users WHERE name = 'bob'").fetchall()
        city, visits = self.sql.execute("SELECT city, visits FROM users WHERE name = ?", [user]).fetchone()
        self.sql.execute("SELECT name FROM users WHERE name = 'cy'").fetchall()
        self.sql.execute("INSERT INTO log VALUES (?)", [user])
        self.sql.execute("UPDATE users SET city = ?, visits = ? WHERE name = ?", [city, visits + 1, user])
        return user


def report_of(*routes, **options):
    def test(sim):
        sql = sqlite3.connect(sim.folder / "db")
        sql.executescript("CREATE TABLE log (name); CREATE TABLE users AS SELECT 'ann' name, 'Oslo' city, 0 visits")
        sim.serve(partial(Profiles, sim.folder / "db"), name="profiles", instances=2)

        async def together(client):
            await asyncio.gather(*(client.call(f"profiles.{route}", "ann") for route in routes))

        sim.complete(together(sim.async_client()))
        assert sim.client().call("profiles.city", "ann") == b"Rome"

    with pytest.raises(AssertionError) as caught:
        explore(budget_s=60, pairs=False, **options)(test)()
    return caught.value.__notes__[0].strip()


@pytest.mark.parametrize("routes", [("city", "move"), pytest.param(("move", "city"), marks=pytest.mark.long)])
def test_a_stale_value_that_is_cached_after_its_invalidation_is_found(routes):
    report = report_of(*routes, faults=["delay"])
    assert re.search(r"read at .*SELECT city.* and wrote at .*store.put.* In between, .* did `UPDATE users", report)


@pytest.mark.long
def test_saving_a_stale_row_is_blamed_on_the_read_of_that_row_and_not_on_a_fault():
    lead, race, *rest = report_of("visit", "move", faults=["pause", "delay"]).splitlines()
    assert lead.startswith("This race needs no fault")
    assert re.search(r"read at .*SELECT city, visits.* wrote at .*UPDATE users SET city = \?.* did `UPDATE users", race)
    assert not any("paused" in line for line in rest)


def step(sql, parameters=()):
    return Step(0, 0, "", "sqlite", 1, sql[:50], not sql.startswith("SELECT"), statements=[(sql, parameters)])


def test_statements_overlap_if_and_only_if_the_write_changes_what_the_read_returns():
    """SQLite is the judge, for each way to pass a value and for statements as long as an ORM's."""
    styles = [lambda key: (str(key), ()), lambda key: ("?", (key,)), lambda key: (":key", {"key": key})]
    reads = [
        f'SELECT {COLUMNS} FROM "shop_user" WHERE "shop_user"."id" = {{}} LIMIT 21',
        "SELECT count(*), sum(column_0) FROM shop_user WHERE id = {} OR id = 1 OR id = 2",
    ]
    writes = [
        'UPDATE "{table}" SET "column_0" = 7 WHERE "{table}"."id" = {}',
        "DELETE FROM {table} WHERE id = {}",
        "INSERT OR REPLACE INTO {table} (id) VALUES ({})",
    ]
    columns = COLUMNS.replace('"shop_user".', "")
    for read, write, table, key, style in product(reads, writes, ["shop_user", "other"], [1, 2], styles):
        database = sqlite3.connect(":memory:")
        for name in ("shop_user", "other"):
            database.execute(f"CREATE TABLE {name} (id PRIMARY KEY, {columns})")
            database.execute(f"INSERT INTO {name} (id, column_0) VALUES (1, 5), (2, 5)")
        reading = read.format(style(1)[0]), style(1)[1]
        writing = write.format(style(key)[0], table=table), style(key)[1]
        before = database.execute(*reading).fetchall()
        database.execute(*writing)
        [mine], [theirs] = targets_of(step(*reading)), targets_of(step(*writing))
        assert mine.overlaps(theirs) == (database.execute(*reading).fetchall() != before), (reading, writing)
        database.close()


def test_location_names_the_package_of_an_init_file():
    assert location(SourceLine("/site/shop/orders.py", 7)) == "orders.py:7"
    assert location(SourceLine("/site/shop/__init__.py", 7)) == "shop/__init__.py:7"
