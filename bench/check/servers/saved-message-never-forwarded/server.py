import sqlite3
from contextlib import closing

import requests

import palm


def connect():
    return closing(sqlite3.connect("app.db", timeout=30))


class Inbox(palm.RegisteredServer):
    @palm.rpc
    def receive(self, message: int, text: str) -> None:
        with connect() as db, db:
            is_new = db.execute("INSERT OR IGNORE INTO messages VALUES (?, ?, 0)", [message, text]).rowcount
        if is_new:
            requests.post("https://127.0.0.1:8443/messages", json={"id": message, "text": text}, timeout=5)
