"""A shop on PostgreSQL that gives a loyalty point for each large order, with a bug and without it."""

import os
import time

import psycopg

import palm

INSERT = "INSERT INTO orders VALUES (%s, %s) ON CONFLICT DO NOTHING"


def connect():
    return psycopg.connect(os.environ["DATABASE_URL"])


def migrate(url):
    with psycopg.connect(url) as db:
        db.execute("CREATE TABLE orders (id text PRIMARY KEY, amount int)")
        db.execute("CREATE TABLE account AS SELECT 0 AS points")


def points():
    with connect() as db:
        return db.execute("SELECT points FROM account").fetchone()[0]


class Shop(palm.RegisteredServer):
    """A redelivered order is stored once, but earns a second point."""

    def order(self, amount: int) -> None:
        with connect() as db:
            db.execute(INSERT, [self.message.id, amount])
            if amount >= 100:
                db.execute("UPDATE account SET points = points + 1")
        time.sleep(1)  # stands in for mailing the confirmation


class FixedShop(palm.RegisteredServer):
    def order(self, amount: int) -> None:
        with connect() as db:
            is_new = db.execute(INSERT, [self.message.id, amount]).rowcount
            if is_new and amount >= 100:
                db.execute("UPDATE account SET points = points + 1")
        time.sleep(1)  # stands in for mailing the confirmation
