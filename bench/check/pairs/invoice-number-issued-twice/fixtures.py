import sqlite3
from contextlib import closing


def prepare(sim):
    with closing(sqlite3.connect("billing.db")) as db, db:
        db.execute(
            "CREATE TABLE orders (id INTEGER PRIMARY KEY, customer TEXT, status TEXT, net_cents INTEGER,"
            " tax_percent INTEGER)"
        )
        db.execute(
            "CREATE TABLE invoices (order_id INTEGER REFERENCES orders, kind TEXT, number INTEGER NOT NULL,"
            " gross_cents INTEGER, note TEXT, PRIMARY KEY (order_id, kind))"
        )
        db.executemany(
            "INSERT INTO orders VALUES (?, ?, ?, ?, ?)",
            [(1, "ann", "paid", 4000, 20), (2, "bob", "paid", 12500, 20), (3, "ann", "pending", 900, 7)],
        )
