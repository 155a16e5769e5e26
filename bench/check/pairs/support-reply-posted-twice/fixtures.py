import sqlite3
from contextlib import closing


def prepare(sim):
    with closing(sqlite3.connect("helpdesk.db")) as db, db:
        db.execute("CREATE TABLE tickets (id INTEGER PRIMARY KEY, subject TEXT, status TEXT)")
        db.execute(
            "CREATE TABLE comments (id INTEGER PRIMARY KEY, ticket_id INTEGER REFERENCES tickets, author TEXT,"
            " body TEXT, internal INTEGER, request_id TEXT UNIQUE)"
        )
        db.executemany(
            "INSERT INTO tickets VALUES (?, ?, ?)",
            [(1, "Cannot log in", "open"), (2, "Wrong address", "waiting"), (3, "Late delivery", "archived")],
        )
