"""A fake that opens SQLite on import, and sets its own `Date` and `Server` headers."""

import sqlite3

db = sqlite3.connect(":memory:")
db.execute("CREATE TABLE charges (cents)")


def bank(environ, start_response):
    if environ["REQUEST_METHOD"] == "POST":
        with db:
            db.execute("INSERT INTO charges VALUES (5)")
    start_response("200 OK", [("Date", "today"), ("Server", "bank"), ("Set-Cookie", "session=1; Secure")])
    return [environ.get("HTTP_COOKIE", "").encode()]


def all_charges_are_stored(history):
    assert db.execute("SELECT COUNT(*) FROM charges").fetchall() == [(40,)]
