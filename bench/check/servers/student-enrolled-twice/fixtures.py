import os

import psycopg


def migrate(url):
    with psycopg.connect(url) as db:
        db.execute(
            "CREATE TABLE registrations (id serial PRIMARY KEY, student bigint, course bigint, ended timestamptz)"
        )


def prepare(sim):
    os.environ["DATABASE_URL"] = sim.postgres(setup=migrate)
