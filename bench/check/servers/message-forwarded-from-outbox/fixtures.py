import sqlite3
from contextlib import closing


def prepare(sim):
    with closing(sqlite3.connect("app.db")) as db, db:
        db.execute("CREATE TABLE messages (id INTEGER PRIMARY KEY, text TEXT, pending INTEGER)")
