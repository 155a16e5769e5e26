"""The set-up that the tests, `palm check` and the scenario share: one migration, one user and one rule."""

import os
from collections.abc import Iterator
from pathlib import Path
from random import Random

import psycopg
from alembic import command
from alembic.config import Config

from palm.testing import Simulation

PROJECT = Path(__file__).parents[2]
ANN = {"x-user-token": "ann-token"}


def migrate(url: str) -> None:
    command.upgrade(Config(PROJECT / "alembic.ini", attributes={"url": url}), "head")
    with psycopg.connect(url) as db:
        db.execute("INSERT INTO users VALUES ('ann', '1$no$password', 'ann-token')")


def prepare(sim: Simulation) -> None:
    os.environ["DATABASE_URL"] = sim.postgres(setup=migrate)
    os.environ["PASSWORD_ITERATIONS"] = "1"


def rope_orders(random: Random) -> Iterator[dict]:
    while True:
        yield {"item": "rope", "count": random.randint(1, 3)}


def stock_adds_up(history: object = None) -> None:
    """Assert that each item is either in stock or in an order. A scenario passes its history."""
    places = "SELECT item, count FROM stock UNION ALL SELECT item, count FROM orders WHERE NOT is_cancelled"
    with psycopg.connect(os.environ["DATABASE_URL"]) as db:
        totals = dict(db.execute(f"SELECT item, sum(count) FROM ({places}) AS places GROUP BY item").fetchall())
    assert totals == {"rope": 1000, "tar": 2}, totals
