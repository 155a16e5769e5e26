import os

import psycopg


def migrate(url):
    with psycopg.connect(url) as db:
        db.execute("CREATE TABLE tokens (token text PRIMARY KEY, account int, revoked timestamptz, replaced_by text)")
        db.execute("INSERT INTO tokens (token, account) VALUES ('first', 7)")


def prepare(sim):
    os.environ["DATABASE_URL"] = sim.postgres(setup=migrate)
