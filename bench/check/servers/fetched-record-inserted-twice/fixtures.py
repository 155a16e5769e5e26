import sqlite3
from contextlib import closing


def prepare(sim):
    with closing(sqlite3.connect("app.db")) as db, db:
        db.execute("CREATE TABLE alleles (id INTEGER PRIMARY KEY, response TEXT, fetched TEXT)")
