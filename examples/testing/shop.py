"""Three servers with a classic bug each, and their fixes. test_shop.py finds the bugs without a fault script.

Each buggy version passes every test that runs without faults.
"""

import os
import sqlite3
import time
import uuid

import httpx
import redis

from palm import RegisteredServer


class Payments(RegisteredServer):
    """Charges twice if a message is redelivered, because each attempt has a new idempotency key."""

    def __init__(self):
        self.bank = httpx.Client(base_url=os.environ["BANK_URL"], timeout=5, trust_env=False)

    def charge(self, order: str) -> str:
        headers = {"Idempotency-Key": self._key(order)}
        self.bank.post("/charges", json={"order": order}, headers=headers).raise_for_status()
        return order

    def _key(self, order):
        return str(uuid.uuid4())


class FixedPayments(Payments):
    def _key(self, order):
        return f"charge-{order}"


class Orders(RegisteredServer):
    """Loses an event if the process dies between the commit and the push: the next attempt sees the row and stops."""

    def __init__(self):
        self.sql = sqlite3.connect(os.environ["ORDERS_DB"], check_same_thread=False)
        self.sql.execute("CREATE TABLE IF NOT EXISTS orders (id TEXT PRIMARY KEY, published INTEGER DEFAULT 0)")
        self.bus = redis.Redis.from_url(os.environ["REDIS_URL"])

    def place(self, order: str) -> str:
        with self.sql:
            is_new = self.sql.execute("INSERT OR IGNORE INTO orders (id) VALUES (?)", [order]).rowcount
        if is_new:
            self.bus.rpush("placed", order)
        return order


class FixedOrders(Orders):
    """Records that the event was published. An event can now be published twice, but is never lost."""

    def place(self, order: str) -> str:
        with self.sql:
            self.sql.execute("INSERT OR IGNORE INTO orders (id) VALUES (?)", [order])
        [(is_published,)] = self.sql.execute("SELECT published FROM orders WHERE id = ?", [order])
        if not is_published:
            self.bus.rpush("placed", order)
            with self.sql:
                self.sql.execute("UPDATE orders SET published = 1 WHERE id = ?", [order])
        return order


class Reports(RegisteredServer):
    """Takes a lock that never expires. If the holder is killed, nobody can build that report again."""

    lock_expiry_s = None

    def __init__(self):
        self.redis = redis.Redis.from_url(os.environ["REDIS_URL"])

    def build(self, report: str) -> str:
        with self.redis.lock(f"lock:{report}", timeout=self.lock_expiry_s, sleep=0.5, blocking_timeout=15):
            time.sleep(1)  # the work
        return report


class FixedReports(Reports):
    lock_expiry_s = 12
