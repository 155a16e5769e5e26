import sqlite3
from contextlib import closing


def prepare(sim):
    with closing(sqlite3.connect("app.db")) as db, db:
        db.execute("CREATE TABLE bookings (id INTEGER PRIMARY KEY, status TEXT)")
        db.execute("CREATE TABLE cancellations (id INTEGER PRIMARY KEY AUTOINCREMENT, booking INTEGER, at TEXT)")
        db.execute("INSERT INTO bookings VALUES (1, 'confirmed')")
