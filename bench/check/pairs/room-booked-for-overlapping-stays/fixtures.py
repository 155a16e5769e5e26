import os

import psycopg


def migrate(url):
    with psycopg.connect(url) as db:
        db.execute("CREATE TABLE rooms (number int PRIMARY KEY, beds int NOT NULL, rate_cents int NOT NULL)")
        db.execute(
            "CREATE TABLE bookings (id text PRIMARY KEY, room int NOT NULL REFERENCES rooms, guest text NOT NULL,"
            " arrival date NOT NULL, departure date NOT NULL, price_cents int NOT NULL,"
            " cancelled boolean NOT NULL DEFAULT false)"
        )
        db.execute("INSERT INTO rooms VALUES (101, 2, 8900), (102, 4, 13900)")


def prepare(sim):
    os.environ["DATABASE_URL"] = sim.postgres(setup=migrate)
