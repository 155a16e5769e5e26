import sqlite3
from contextlib import closing


def prepare(sim):
    with closing(sqlite3.connect("shop.db")) as db, db:
        db.execute("CREATE TABLE products (sku TEXT PRIMARY KEY, price_cents INTEGER NOT NULL)")
        db.execute(
            "CREATE TABLE orders (id INTEGER PRIMARY KEY, request_id TEXT UNIQUE, customer TEXT, total_cents INTEGER)"
        )
        db.execute(
            "CREATE TABLE order_items (order_id INTEGER REFERENCES orders, sku TEXT REFERENCES products,"
            " quantity INTEGER, price_cents INTEGER)"
        )
        db.executemany("INSERT INTO products VALUES (?, ?)", [("shirt", 2400), ("scarf", 1500), ("coat", 9900)])
