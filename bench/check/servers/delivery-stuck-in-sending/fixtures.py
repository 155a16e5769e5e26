import sqlite3
from contextlib import closing


def prepare(sim):
    with closing(sqlite3.connect("app.db")) as db, db:
        db.execute("CREATE TABLE deliveries (id INTEGER PRIMARY KEY, status TEXT)")
        db.execute("INSERT INTO deliveries VALUES (1, 'pending'), (2, 'pending')")
