import os

import psycopg


def migrate(url):
    with psycopg.connect(url) as db:
        db.execute("CREATE TABLE entry (id serial PRIMARY KEY, account text NOT NULL, amount integer NOT NULL)")


def prepare(sim):
    os.environ["DATABASE_URL"] = sim.postgres(setup=migrate)
