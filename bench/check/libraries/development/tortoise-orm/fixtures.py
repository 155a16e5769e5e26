import os

import psycopg


def migrate(url):
    with psycopg.connect(url) as db:
        db.execute("CREATE TABLE tag (id serial PRIMARY KEY, name varchar(50) NOT NULL UNIQUE)")


def prepare(sim):
    os.environ["DATABASE_URL"] = sim.postgres(setup=migrate)
