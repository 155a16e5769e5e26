import sqlite3
from contextlib import closing


def prepare(sim):
    with closing(sqlite3.connect("app.db")) as db, db:
        db.execute("CREATE TABLE groups (id INTEGER PRIMARY KEY, key TEXT UNIQUE)")
