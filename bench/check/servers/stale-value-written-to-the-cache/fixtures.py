import sqlite3
from contextlib import closing


def prepare(sim):
    with closing(sqlite3.connect("app.db")) as db, db:
        db.execute("CREATE TABLE settings (theme TEXT)")
        db.execute("INSERT INTO settings VALUES ('light')")
