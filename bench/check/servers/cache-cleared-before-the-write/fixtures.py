import sqlite3
from contextlib import closing


def prepare(sim):
    with closing(sqlite3.connect("app.db")) as db, db:
        db.execute("CREATE TABLE catalogs (id INTEGER PRIMARY KEY, comment TEXT)")
        db.execute("INSERT INTO catalogs VALUES (1, 'sales')")
