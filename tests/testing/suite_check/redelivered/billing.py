"""Functions that can or cannot run twice. `test_reruns.py` has the verdict for each."""

import asyncio
import os
import smtplib
import sqlite3
import threading
import time
import uuid
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.request import Request, urlopen

import palm

LOCK = threading.Lock()


@contextmanager
def transaction():
    with closing(sqlite3.connect(os.environ["DB"])) as db, db:
        yield db


def sql(text, *values):
    with transaction() as db:
        return db.execute(text, values).fetchall()


def send_mail():
    with smtplib.SMTP("localhost") as server:
        server.sendmail("shop@example.com", ["ann@example.com"], "Subject: Invoice\n\nPlease pay")


def post(headers):
    with urlopen(Request("http://bank/charges", b"{}", headers)) as response:
        return response.read().decode()


def claim():
    return sql("UPDATE invoice SET state = 'claimed' WHERE state = 'new' RETURNING 1")


class Billing(palm.RegisteredServer):
    def __init__(self):
        self.cart = []

    def send_invoice(self, _) -> None:
        with transaction() as db:  # the cited line
            is_new = db.execute("UPDATE invoice SET state = 'sent' WHERE state = 'new'").rowcount
        if is_new:
            send_mail()

    def enqueue_late(self, _) -> None:
        if claim():
            self.enqueue("archive.keep", b"")

    def stay_claimed(self, _) -> None:
        sql("UPDATE invoice SET attempts = attempts + 1")
        if claim():
            sql("UPDATE invoice SET state = 'sent'")

    def be_polled(self, _) -> None:
        if claim():
            sql("UPDATE invoice SET state = 'sent'")

    def lose_file(self, path: str) -> None:
        if claim():
            Path(path).write_text("receipt")

    def deposit(self, _) -> int:
        return sql("UPDATE invoice SET attempts = attempts + 1 RETURNING attempts")[0][0]

    def charge_with_new_key(self, _) -> None:
        post({"Idempotency-Key": str(uuid.uuid4())})

    def check_then_insert(self, _) -> None:
        if not sql("SELECT 1 FROM entry"):
            sql("INSERT INTO entry (text) VALUES ('paid')")

    def register(self, user: dict[str, str]) -> str:
        if claim():
            sql("INSERT INTO entry (text) VALUES (?)", user["password"])
            self.store.put(f"sessions/{user['token']}", user["password"].encode())
        return user["password"]

    def remind(self, _) -> None:
        send_mail()

    def delete(self, text: str) -> bool:
        return bool(sql("DELETE FROM entry WHERE text = ? RETURNING 1", text))

    async def delete_async(self, text: str) -> bool:
        await asyncio.sleep(0.1)
        return self.delete(text)

    def insert_once(self, _) -> None:
        sql("INSERT INTO entry (name) VALUES ('only')")

    def count_attempts(self, _) -> None:
        if sql("UPDATE invoice SET attempts = attempts + 1 WHERE state = 'new' RETURNING 1"):
            sql("UPDATE invoice SET state = 'sent'")

    def buy_label(self, _) -> None:
        if sql("SELECT 1 FROM invoice WHERE state = 'new'"):
            sql("UPDATE invoice SET state = ?", post({}))

    @palm.function(at_most_once=True)
    def call_once(self, _) -> None:
        self.send_invoice(_)

    @palm.function(at_most_once=True)
    def task_once(self, _) -> None:
        self.send_invoice(_)

    def stamp(self, _) -> None:
        with LOCK:
            sql("REPLACE INTO entry (name, text) VALUES (?, ?)", self.message.id, f"{time.time()} {uuid.uuid4()}")
        post({"Idempotency-Key": self.message.id})
        self.store.increment("stamps")

    def charge_under_lock(self, name: str) -> None:
        with transaction() as db:
            db.execute("REPLACE INTO entry (name) VALUES (?)", [name])
            post({"Idempotency-Key": name})

    def add_to_cart(self, item: str) -> None:
        self.cart.append(item)

    def check_out(self, _) -> None:
        sql("UPDATE invoice SET attempts = ?", len(self.cart))

    def hurry(self, _) -> None:
        sql("UPDATE invoice SET state = 'sent'")

    def survive(self, _) -> None:
        sql("UPDATE invoice SET state = 'sent'")
