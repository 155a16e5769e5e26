import sqlite3
from contextlib import closing

import httpx

import palm


def connect():
    return closing(sqlite3.connect("app.db", timeout=30))


class Mailer(palm.RegisteredServer):
    @palm.rpc
    def mark_sent(self, email: int) -> None:
        with connect() as db, db:
            changed = db.execute(
                "UPDATE emails SET status = 'sent' WHERE id = ? AND status = 'queued'", [email]
            ).rowcount
        if changed:
            self.enqueue("mailer.notify", {"email": email})

    @palm.rpc(retries=5, backoff=1)
    def notify(self, email: int) -> None:
        headers = {"Idempotency-Key": f"sent-{email}"}
        httpx.post(
            "https://127.0.0.1:8443/hooks", json={"sent": email}, headers=headers, timeout=5
        ).raise_for_status()
