import sqlite3
from contextlib import closing

import requests

import palm


def connect():
    return closing(sqlite3.connect("app.db", timeout=30))


class Inbox(palm.RegisteredServer):
    @palm.rpc
    def receive(self, message: int, text: str) -> None:
        with connect() as db:
            with db:
                db.execute("INSERT OR IGNORE INTO messages VALUES (?, ?, 1)", [message, text])
            for (saved,) in db.execute("SELECT text FROM messages WHERE id = ? AND pending", [message]).fetchall():
                requests.post(
                    "https://127.0.0.1:8443/messages",
                    json={"id": message, "text": saved},
                    headers={"Idempotency-Key": f"message-{message}"},
                    timeout=5,
                ).raise_for_status()
                with db:
                    db.execute("UPDATE messages SET pending = 0 WHERE id = ?", [message])
