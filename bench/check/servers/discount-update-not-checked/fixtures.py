import os

import psycopg


def migrate(url):
    with psycopg.connect(url) as db:
        db.execute("CREATE TABLE discounts (id serial PRIMARY KEY, uses int, usage_limit int)")
        db.execute("INSERT INTO discounts (uses, usage_limit) VALUES (0, 1)")
        db.execute(
            "CREATE TABLE orders (id serial PRIMARY KEY, cart bigint UNIQUE, price int, at timestamptz DEFAULT now())"
        )


def prepare(sim):
    os.environ["DATABASE_URL"] = sim.postgres(setup=migrate)
