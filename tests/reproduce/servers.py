"""Servers with bugs. A test copies this file, and fixes a bug by replacing its text."""

import asyncio
import ctypes
import datetime
import os
import smtplib
import sqlite3
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import closing, suppress

import palm

RATES = {"ES": 21}
IS_IN_CLUSTER = "PALM_JOURNAL" in os.environ or "PALM_ETCD" in os.environ


class Orders(palm.RegisteredServer):
    def place(self, country: str) -> dict:
        return {"country": country}

    def label(self, order: dict) -> dict:
        return order | {"label": "bought" if IS_IN_CLUSTER else "bought again"}

    def split(self, country: str) -> Iterator[dict]:
        yield {"country": "ES"}
        yield {"country": country}


class Billing(palm.RegisteredServer):
    def tax(self, order: dict) -> int:
        return RATES[order["country"]]

    @palm.function(retries=1, backoff=0.01)
    async def renew(self, customer: str) -> str:
        await asyncio.sleep(0)
        today = datetime.datetime.now(datetime.UTC).date()
        return str(today.replace(year=today.year + 1))

    @palm.function(process=True)
    def scan(self, image):
        print("scanning", self.message.id, self.message.headers, flush=True)
        return ctypes.string_at(0)

    def audit(self, payload):
        if "token" in self.message.headers:
            raise ValueError(f"{self.message.id} {len(self.message.headers['token'])} {payload.hex()}")

    def notify(self, address: str) -> None:
        with closing(sqlite3.connect(os.environ["DATABASE"])) as database, database:
            database.execute("CREATE TABLE IF NOT EXISTS blocked (address)")
            if database.execute("SELECT 1 FROM blocked").fetchall():
                raise ValueError("blocked")
            database.execute("INSERT INTO blocked VALUES (?)", [address])
        urllib.request.urlopen(f"http://127.0.0.1:{os.environ['API_PORT']}/labels", b"{}").close()
        with smtplib.SMTP("127.0.0.1", int(os.environ["MAIL_PORT"])) as mail:
            mail.sendmail(address, address, "sent")

    def archive(self, url: str) -> None:
        import psycopg

        with psycopg.connect(url, autocommit=True) as database:
            database.execute("CREATE TABLE IF NOT EXISTS archive (day date)")
            database.execute("INSERT INTO archive VALUES (current_date)")
        raise ValueError("full")

    async def count(self, url: str) -> None:
        import asyncpg

        async with asyncpg.create_pool(url, min_size=1) as pool:
            await pool.execute("CREATE TABLE IF NOT EXISTS counted (n int); INSERT INTO counted VALUES (1)")
            raise ValueError(f"{await pool.fetchval('SELECT COUNT(*) FROM counted')} row")

    def misbehave(self, how: str) -> None:
        if IS_IN_CLUSTER:
            raise ValueError("in production")
        while how == "spin":
            pass
        if how == "exit":
            os._exit(1)
        with suppress(Exception):
            subprocess.run(["true"])
