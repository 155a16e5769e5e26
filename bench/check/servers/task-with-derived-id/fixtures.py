import sqlite3
from contextlib import closing


def prepare(sim):
    with closing(sqlite3.connect("app.db")) as db, db:
        db.execute("CREATE TABLE emails (id INTEGER PRIMARY KEY, status TEXT)")
        db.execute("INSERT INTO emails VALUES (1, 'queued'), (2, 'queued')")
