import os

import psycopg


def migrate(url):
    with psycopg.connect(url) as db:
        db.execute("CREATE TABLE maintenance (unit bigint PRIMARY KEY, queued timestamptz DEFAULT clock_timestamp())")


def prepare(sim):
    os.environ["DATABASE_URL"] = sim.postgres(setup=migrate)
