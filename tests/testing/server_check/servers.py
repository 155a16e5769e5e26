"""Pairs of buggy and correct servers, one for each rule of `palm check`. The services' address is in SERVICE_PORT."""

import gzip
import io
import json
import os
import random
import secrets
import smtplib
import sqlite3
import threading
import time
import uuid
import zipfile
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import datetime
from importlib import import_module
from urllib.request import Request, urlopen

import palm

PORT = int(os.environ["SERVICE_PORT"])


class Sql(palm.RegisteredServer):
    schema = ""

    def __init__(self):
        self.db = sqlite3.connect("app.db", isolation_level=None)
        self.db.executescript(self.schema)

    def _rows(self, sql, *values):
        return self.db.execute(sql, values).fetchall()

    def _changes(self, sql, *values):
        return self.db.execute(sql, values).rowcount > 0


class Redis(palm.RegisteredServer):
    def __init__(self):
        self.redis = import_module("redis").Redis("127.0.0.1", PORT, decode_responses=True)


def send_mail(to):
    with smtplib.SMTP("127.0.0.1", PORT) as server:
        server.sendmail("shop@example.com", to, "Subject: Welcome\r\n\r\nHello")


class Mailer(palm.RegisteredServer):
    """Correct, but a redelivery sends a second mail."""

    @palm.rpc
    def welcome(self, email: str) -> None:
        send_mail(email)


class LostMail(Sql):
    schema = "CREATE TABLE IF NOT EXISTS users (email TEXT PRIMARY KEY)"

    @palm.rpc
    def register(self, email: str) -> None:
        if self._changes("INSERT OR IGNORE INTO users VALUES (?)", email):
            send_mail(email)


class RaisesWhenRedelivered(LostMail):
    def register(self, email: str) -> None:
        self._changes("INSERT INTO users VALUES (?)", email)


class StuckLock(palm.RegisteredServer):
    @palm.rpc
    def build(self) -> None:
        while not self.store.put_if_absent("lock", b""):
            time.sleep(5)
        self.store.delete("lock")


class IdsAndTimes(Sql):
    """Correct, although no two runs leave the same rows."""

    schema = """CREATE TABLE IF NOT EXISTS notes (message TEXT PRIMARY KEY, text TEXT, token TEXT, at TEXT, die INT);
        CREATE TABLE IF NOT EXISTS audit (id INTEGER PRIMARY KEY, message TEXT UNIQUE, text TEXT)"""

    @palm.rpc
    def add(self, text: str) -> dict:
        began, id = time.time(), self.message.id
        row = id, text, secrets.token_urlsafe(), str(datetime.now()), random.randrange(1000)
        self._changes("INSERT OR IGNORE INTO notes VALUES (?, ?, ?, ?, ?)", *row)
        self._changes("INSERT OR IGNORE INTO audit (message, text) VALUES (?, ?)", id, text)
        return {"token": self._rows("SELECT token FROM notes WHERE message = ?", id), "took": time.time() - began}


class BrokenReference(Sql):
    """The loser of a race returns a key that was never stored. Only the links between the ids show it."""

    schema = "CREATE TABLE IF NOT EXISTS keys (user TEXT PRIMARY KEY, key TEXT)"

    @palm.rpc
    def key_of(self, user: str) -> str:
        for (key,) in self._rows("SELECT key FROM keys WHERE user = ?", user):
            return key
        self._changes("INSERT OR IGNORE INTO keys VALUES (?, ?)", user, key := str(uuid.uuid4()))
        return key


class TokenUsedTwice(Redis):
    @palm.rpc
    def issue(self, user: str) -> str:
        self.redis.set(f"reset:{(token := secrets.token_hex())}", user, ex=900)
        return token

    @palm.rpc
    def redeem(self, code: str) -> bool:
        is_valid = self.redis.get(f"reset:{code}") is not None
        self.redis.delete(f"reset:{code}") if is_valid else None
        return is_valid


class TokenUsedOnce(TokenUsedTwice):
    def redeem(self, code: str) -> bool:
        return self.redis.getdel(f"reset:{code}") is not None


class Busy(Redis):
    """Correct: a caller that is told "busy" tries again."""

    lock_s = 120

    @palm.rpc
    def add(self, item: str) -> str:
        if not self.redis.set("lock", "", nx=True, ex=self.lock_s):
            return "busy"
        self.redis.set("cart", json.dumps(sorted({item, *json.loads(self.redis.get("cart") or "[]")})))
        self.redis.delete("lock")
        return "added"


class BusyForever(Busy):
    lock_s = None


class OverLimit(Sql):
    schema = "CREATE TABLE IF NOT EXISTS members (user TEXT PRIMARY KEY)"

    @palm.rpc
    def join(self, user: str) -> bool:
        has_room = len(self._rows("SELECT * FROM members WHERE user != ?", user)) < 5
        if has_room:
            self._changes("INSERT OR IGNORE INTO members VALUES (?)", user)
        return has_room


@dataclass
class Order:
    email: str
    items: list[str]


class LostTask(LostMail):
    def register(self, order: Order) -> None:
        if self._changes("INSERT OR IGNORE INTO users VALUES (?)", order.email):
            self.enqueue("lost_task.welcome", order.email)

    @palm.function(retries=3)
    def welcome(self, email: str) -> None:
        send_mail(email)


class Outbox(Sql):
    """Correct: a thread sends each event until it is acknowledged, with an idempotency key."""

    schema = "CREATE TABLE IF NOT EXISTS outbox (key TEXT PRIMARY KEY, is_sent INT DEFAULT 0)"

    def on_start(self):
        threading.Thread(target=self._relay, daemon=True).start()

    def _relay(self):
        sql = Sql()
        while True:
            time.sleep(2)
            with suppress(OSError, sqlite3.Error):
                for (key,) in sql._rows("SELECT key FROM outbox WHERE NOT is_sent"):
                    urlopen(Request(f"http://127.0.0.1:{PORT}/events", b"{}", {"Idempotency-Key": key})).close()
                    sql._changes("UPDATE outbox SET is_sent = 1 WHERE key = ?", key)

    @palm.rpc
    def publish(self, key: str) -> None:
        self._changes("INSERT OR IGNORE INTO outbox (key) VALUES (?)", key)


class Upsert(palm.RegisteredServer):
    """Correct, although a conflict leaves a gap in the sequence."""

    driver = "psycopg2"

    def on_start(self):
        self._run("SELECT pg_advisory_xact_lock(1)", "CREATE TABLE IF NOT EXISTS users (id SERIAL, email TEXT UNIQUE)")

    def _run(self, *statements, values=None):
        dsn = f"postgresql://shop@127.0.0.1:{PORT}/production"
        with closing(import_module(self.driver).connect(dsn)) as db, db.cursor() as cursor:
            for sql in statements:
                cursor.execute(sql, values)
            db.commit()
            return cursor.description and cursor.fetchall()

    @palm.rpc
    def register(self, email: str) -> int:
        insert = "INSERT INTO users (email) VALUES (%s) ON CONFLICT DO NOTHING"
        return self._run(insert, "SELECT id FROM users WHERE email = %s", values=[email])[0][0]


class GetOrCreate(Upsert):
    driver = "psycopg"

    def register(self, email: str) -> int:
        rows = self._run("SELECT id FROM users WHERE email = %s", values=[email])
        return (rows or self._run("INSERT INTO users (email) VALUES (%s) RETURNING id", values=[email]))[0][0]


def migrate(sim):
    def create_table(url):
        with import_module("psycopg").connect(url) as db:
            db.execute("CREATE TABLE users (id SERIAL, email TEXT UNIQUE)")

    sim.postgres(setup=create_table)


class Declines(palm.RegisteredServer):
    @palm.rpc
    def redeem(self, code: str) -> str:
        if not code.startswith("GIFT-"):
            return "unknown code"
        return str(self.store.increment(code))


class Archives(palm.RegisteredServer):
    """Correct, although it stores the time in binary forms and to the minute."""

    @palm.rpc
    def pack(self) -> None:
        with zipfile.ZipFile(data := io.BytesIO(), "w") as archive:
            archive.writestr("report.txt", "total")
        self.store.put("zip", data.getvalue())
        self.store.put("gzip", gzip.compress(b"total"))
        self.store.put("minute", time.strftime("%H.%M").encode())


class LostMailInSetOrder(palm.RegisteredServer):
    """The number of the step that loses the mail depends on the order of a set."""

    @palm.rpc
    def notify(self) -> None:
        for name in set("abcdefgh"):
            if self.store.put_if_absent(name, b"") and name == "a":
                send_mail(name)


class Exits(palm.RegisteredServer):
    @palm.rpc
    def stop(self) -> None:
        os._exit(1)


class ExitsWhenBusy(palm.RegisteredServer):
    @palm.rpc
    def build(self) -> None:
        if not self.store.put_if_absent("lock", b"", ttl=1):
            os._exit(1)
        self.store.delete("lock")


class ExitsWhenRedelivered(palm.RegisteredServer):
    @palm.rpc
    def build(self) -> None:
        if not self.store.put_if_absent("built", b""):
            os._exit(1)


class ExitsWithoutRedis(Redis):
    """Correct: the instance is restarted, and the message is redelivered."""

    @palm.rpc
    def save(self) -> None:
        try:
            self.redis.set("saved", "yes")
        except import_module("redis").RedisError:
            os._exit(1)


class PartlyBroken(palm.RegisteredServer):
    @palm.rpc
    def double(self, number: int) -> int:
        print("noise")
        return 2 * number

    @palm.rpc
    def look_up(self, currency: str) -> float:
        return {"EUR": 1.0}[currency]


class HttpClients(palm.RegisteredServer):
    """Correct. The port is not one of HTTP's usual ports, and the asynchronous clients connect from another task."""

    url = f"https://127.0.0.1:{PORT}/rates"

    @palm.rpc
    def with_requests(self) -> dict:
        return import_module("requests").get(self.url).json()

    @palm.rpc
    def with_httpx(self) -> dict:
        return import_module("httpx").get(self.url).json()

    @palm.rpc
    async def with_async_httpx(self) -> dict:
        async with import_module("httpx").AsyncClient() as client:
            return (await client.get(self.url)).json()

    @palm.rpc
    async def with_aiohttp(self) -> dict:
        async with import_module("aiohttp").ClientSession() as session, session.get(self.url) as response:
            return await response.json()
