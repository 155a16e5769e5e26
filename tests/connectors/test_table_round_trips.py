"""The cost of rejected rows and rows of different shapes, for a `Table` whose PostgreSQL is on another machine."""

from __future__ import annotations

import threading
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import count
from random import Random
from typing import Any, NamedTuple

import pytest

from palm import Client, Table
from palm.journal.pipeline import Pipeline
from palm.journal.postgres import PostgresConnection, PostgresDatabase
from palm.named_jobs import commit, outbox
from palm.ports.journal import journal_timeout
from tests.connectors.test_sql import Database
from tests.support.cluster import Cluster

MAX_ROUND_TRIPS_PER_REJECTION = 25
ROWS = 300

DEFAULTS = {"cents": 1, "note": "none", "shop": 1}
FAULTS = {
    "check": {"cents": -1},
    "null": {"note": None},
    "unreadable value": {"cents": "many"},
    "unreadable key": {"id": "first"},
    "rounded": {"note": "far too long"},
    "unknown field": {"colour": "red"},
    "deferred constraint": {"shop": 2},
}


class Layout(NamedTuple):
    is_external: bool
    key: str | None
    id_type: str
    round_trips: int
    """The cost of one write in which nothing is rejected, including its requests to the journal."""


LAYOUTS = {
    "plain": Layout(False, None, "bigint", 4),
    "keyed": Layout(False, "id", "bigint", 5),
    "looked-up": Layout(False, "id", "uuid", 7),
    "external": Layout(True, None, "bigint", 10),
    "external-looked-up": Layout(True, "id", "uuid", 11),
}


class Shop:
    """Runs jobs into new tables, and counts the round trips of each write.

    They are counted by thread, because a relay would include those of the job's other threads, which depend on timing.
    """

    def __init__(self, client: Client, url: str, database: Database, patch: pytest.MonkeyPatch) -> None:
        self.client, self.url, self.database = client, url, database
        self.names = map("orders{}".format, count())
        self.costs: list[int] = []
        self._requests = Counter[int]()
        patch.setattr(Pipeline, "run", self._adding(1, Pipeline.run))
        patch.setattr(PostgresConnection, "_run_text", self._adding(1, PostgresConnection._run_text))
        patch.setattr(PostgresConnection, "__init__", self._adding(-1, PostgresConnection.__init__))  # its first query
        for module in commit, outbox:
            patch.setattr(module, "write_isolating_rejections", self._counted(module.write_isolating_rejections))
        database("CREATE TABLE shops (id int PRIMARY KEY); INSERT INTO shops VALUES (1)")

    def _adding(self, requests: int, method: Callable) -> Callable:
        def call(*arguments: Any) -> Any:
            self._requests[threading.get_ident()] += requests
            return method(*arguments)

        return call

    def _counted(self, write: Callable) -> Callable:
        def call(*arguments: Any) -> Any:
            before = self._requests[threading.get_ident()]
            rejections = write(*arguments)
            self.costs.append(self._requests[threading.get_ident()] - before)
            return rejections

        return call

    def check(self, layout: Layout, rng: Random, faults: list[str]) -> None:
        name = next(self.names)
        self.database(
            f"CREATE TABLE {name} (id {layout.id_type} PRIMARY KEY, cents int DEFAULT 1 CHECK (cents > 0), "
            "note varchar(4) NOT NULL DEFAULT 'none', shop int DEFAULT 1 REFERENCES shops INITIALLY DEFERRED)"
        )
        rows = [generate_row(rng, layout, number) for number in range(ROWS)]
        rejected = rng.sample(range(ROWS), len(faults))
        for number, fault in zip(rejected, faults, strict=True):
            rows[number] |= FAULTS[fault]
        expected: dict[str, dict[str, Any]] = {}
        for number, row in enumerate(rows):
            if number not in rejected:
                expected[row["id"]] = expected.get(row["id"], DEFAULTS) | row

        self.costs.clear()
        url = self.url.replace("127.0.0.1", "localhost") if layout.is_external else None
        run = self.client.run(name, rows, "letters.echo", into=Table(name, url=url, key=layout.key), max_failures=None)

        assert [failure.sequence for failure in run.failures()] == sorted(rejected)
        stored = self.database(f"SELECT cents, note, shop, id::text FROM {name}")
        assert Counter(stored) == Counter(tuple(row.values()) for row in expected.values())
        extra = sum(self.costs) - len(self.costs) * layout.round_trips
        assert extra <= MAX_ROUND_TRIPS_PER_REJECTION * len(faults), faults


def generate_row(rng: Random, layout: Layout, number: int) -> dict[str, Any]:
    """Generate a row with some of the fields, in any order. With a key, it may update an earlier row."""
    id = rng.randrange(ROWS) if layout.key else number
    fields = [("cents", number + 1), ("note", str(number)), ("shop", None)]
    return dict(rng.sample(fields, rng.randint(0, 3)), id=str(uuid.UUID(int=id) if layout.id_type == "uuid" else id))


@pytest.fixture
def shop(request: pytest.FixtureRequest, letters: Cluster, postgres_url: str, monkeypatch) -> Iterator[Shop]:
    url = request.getfixturevalue(getattr(request, "param", "postgres_url"))
    with Client(letters.endpoint, journal=url) as client:
        yield Shop(client, url, Database(postgres_url), monkeypatch)


def test_rows_with_different_fields_share_their_round_trips(shop: Shop) -> None:
    """The rows keep their order and the columns' defaults."""
    for name, layout in LAYOUTS.items():
        shop.check(layout, Random(name), faults=[])


@pytest.mark.sample("plain", "external-looked-up")
@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_rejected_row_costs_few_round_trips(shop: Shop, layout: str, caplog: pytest.LogCaptureFixture) -> None:
    for fault in FAULTS:
        shop.check(LAYOUTS[layout], Random(fault), [fault])
    assert not [record for record in caplog.records if record.name.startswith("psycopg")]


@pytest.mark.parametrize("shop", ["pgbouncer_url"], indirect=True)
def test_many_kinds_of_rejection_in_one_job_through_a_pooler(shop: Shop) -> None:
    for name in "looked-up", "external":
        shop.check(LAYOUTS[name], Random(name), [*FAULTS, *FAULTS])


def test_updates_of_rows_with_an_identity_share_their_round_trips(shop: Shop) -> None:
    shop.database("CREATE TABLE t (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, n int)")
    shop.database(f"INSERT INTO t (n) SELECT 0 FROM generate_series(1, {ROWS}); DELETE FROM t WHERE id = 100")
    rows = [{"id": number + 1, "n": 1} for number in range(ROWS)]
    run = shop.client.run("job", rows, "letters.echo", into=Table("t", key="id"), max_failures=None)
    assert [failure.sequence for failure in run.failures()] == [99]
    assert shop.database("SELECT sum(n) FROM t") == [(ROWS - 1,)]
    assert sum(shop.costs) <= len(shop.costs) * LAYOUTS["keyed"].round_trips + MAX_ROUND_TRIPS_PER_REJECTION


def test_slow_statements_in_one_batch_are_not_taken_for_a_frozen_server(postgres_url: str) -> None:
    """Together they outlast the timeout, as the rows of a table with a slow trigger can."""
    with closing(PostgresDatabase(postgres_url).connect()) as connection:
        connection.execute("CREATE TEMPORARY TABLE slow (id int, pause text DEFAULT pg_sleep(0.012)::text)")
        with journal_timeout(3):
            connection.execute_batch([("INSERT INTO slow VALUES (?)", [id]) for id in range(290)])
        assert connection.execute("SELECT count(*) FROM slow") == [(290,)]
