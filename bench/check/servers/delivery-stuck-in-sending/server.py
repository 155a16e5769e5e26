import sqlite3
from contextlib import closing

import httpx

import palm


def connect():
    return closing(sqlite3.connect("app.db", timeout=30))


class Deliveries(palm.RegisteredServer):
    @palm.rpc
    def deliver_pending(self) -> None:
        with connect() as db:
            with db:
                rows = db.execute(
                    "UPDATE deliveries SET status = 'sending' WHERE status = 'pending' RETURNING id"
                ).fetchall()
            for (number,) in rows:
                httpx.post("https://127.0.0.1:8443/events", json={"delivery": number}, timeout=5).raise_for_status()
                with db:
                    db.execute("UPDATE deliveries SET status = 'done' WHERE id = ?", [number])
