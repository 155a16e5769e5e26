import sqlite3
from contextlib import closing


def prepare(sim):
    with closing(sqlite3.connect("app.db")) as db, db:
        db.execute("CREATE TABLE vouchers (code TEXT PRIMARY KEY, used INTEGER, allowed INTEGER)")
        db.execute("CREATE TABLE orders (id INTEGER PRIMARY KEY, total INTEGER, placed REAL)")
        db.execute("INSERT INTO vouchers VALUES ('SPRING', 0, 1)")
