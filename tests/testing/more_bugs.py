"""Ten servers with one bug each, and a correct version of each. They were written without looking at the explorer."""

from __future__ import annotations

import asyncio
import json
import os
import sqlite3
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import aiohttp
import httpx
import redis
import requests

from palm import RegisteredServer, function


class WithRedis(RegisteredServer):
    def __init__(self):
        self.redis = redis.Redis(host="redis", decode_responses=True)


class TornFile(RegisteredServer):
    """Rewrites a JSON file in place, so a crash can leave it empty."""

    def save(self, name: str) -> str:
        self._write(Path(os.environ["FOLDER"], f"{name}.json"), name)
        return name

    def _write(self, path, name):
        if not path.exists():
            path.write_text(json.dumps({"name": name}))


class AtomicFile(TornFile):
    def _write(self, path, name):
        draft = path.with_suffix(f".{os.getpid()}")
        draft.write_text(json.dumps({"name": name}))
        draft.replace(path)


class MarksBeforeWork(WithRedis):
    """Records a message as handled before it sends the mail."""

    def notify(self, user: str) -> str:
        if self.redis.sadd("notified", user):
            httpx.put(f"http://mail/mails/{user}").raise_for_status()
        return user


class MarksAfterWork(WithRedis):
    def notify(self, user: str) -> str:
        if not self.redis.sismember("notified", user):
            httpx.put(f"http://mail/mails/{user}").raise_for_status()
            self.redis.sadd("notified", user)
        return user


class ExpiresSeparately(WithRedis):
    """Creates a session and sets its expiry in a second command, so the session may live forever."""

    def log_in(self, user: str) -> str:
        if self.redis.setnx(f"session:{user}", "token"):
            self.redis.expire(f"session:{user}", 3600)
        return user


class ExpiresAtomically(WithRedis):
    def log_in(self, user: str) -> str:
        self.redis.set(f"session:{user}", "token", nx=True, ex=3600)
        return user


class TransfersInTwoCommits(RegisteredServer):
    """Debits and credits in separate transactions."""

    def __init__(self):
        self.sql = sqlite3.connect(Path(os.environ["FOLDER"], "bank.db"), timeout=30)
        self.sql.execute("CREATE TABLE IF NOT EXISTS entries (transfer, amount, PRIMARY KEY (transfer, amount))")

    def transfer(self, name: str) -> str:
        with self.sql:
            if self.sql.execute("INSERT OR IGNORE INTO entries VALUES (?, -10)", [name]).rowcount:
                self._between()
                self.sql.execute("INSERT INTO entries VALUES (?, 10)", [name])
        return name

    def _between(self):
        self.sql.commit()


class TransfersInOneCommit(TransfersInTwoCommits):
    def _between(self):
        pass


class AnswersBeforeFlush(RegisteredServer):
    """Confirms an audit record that is still in Python's buffer."""

    def __init__(self):
        self.file = open(Path(os.environ["FOLDER"], "audit"), "a")  # noqa: SIM115  # it stays open
        self.unflushed = 0

    def record(self, line: str) -> str:
        self.file.write(f"{line}\n")
        self._flush()
        return line

    def _flush(self):
        self.unflushed += 1
        if self.unflushed % 2 == 0:
            self.file.flush()

    def close(self, _: str) -> str:
        self.file.flush()
        return ""


class FlushesFirst(AnswersBeforeFlush):
    def _flush(self):
        self.file.flush()


class UnfencedLease(WithRedis):
    """Keeps writing after its lock has expired, and overwrites the next holder's update."""

    def join(self, member: str) -> str:
        while not self.redis.set("lock", member, nx=True, ex=3):
            time.sleep(0.2)
        members = json.loads(self.redis.get("members") or "[]")
        self.redis.set("members", json.dumps(sorted({*members, member})))
        self.redis.delete("lock")
        return member


class WatchesTheKey(WithRedis):
    def join(self, member: str) -> str:
        def add(pipeline):
            members = json.loads(pipeline.get("members") or "[]")
            pipeline.multi()
            pipeline.set("members", json.dumps(sorted({*members, member})))

        self.redis.transaction(add, "members")
        return member


class FiresAndForgets(RegisteredServer):
    """Answers while its webhook is still being sent by a background task."""

    def __init__(self):
        self.tasks = set()

    async def ship(self, order: str) -> str:
        self.tasks.add(asyncio.create_task(self._webhook(order)))
        return order

    async def _webhook(self, order):
        async with aiohttp.ClientSession(raise_for_status=True) as session:
            while True:
                try:
                    await session.put(f"http://mail/mails/{order}", timeout=aiohttp.ClientTimeout(2))
                    return
                except (aiohttp.ClientError, TimeoutError):
                    await asyncio.sleep(0.1)


class AwaitsTheWebhook(FiresAndForgets):
    async def ship(self, order: str) -> str:
        await self._webhook(order)
        return order


class IgnoresFutures(RegisteredServer):
    """Uploads in a thread pool and never looks at the results, so a failed upload goes unnoticed."""

    def upload(self, name: str) -> str:
        with ThreadPoolExecutor(2) as pool:
            urls = [f"http://mail/mails/{name}-{part}" for part in "ab"]
            self._check([pool.submit(requests.put, url, timeout=2) for url in urls])
        return name

    def _check(self, futures):
        pass


class ChecksFutures(IgnoresFutures):
    def _check(self, futures):
        for future in futures:
            future.result().raise_for_status()


class KeepsRequestInSelf(WithRedis):
    """Keeps the current user in an attribute, although several threads handle messages."""

    def __init__(self):
        super().__init__()
        self.request = self

    @function(concurrency=4)
    def greet(self, user: str) -> str:
        self.request.user = user
        return f"{self.redis.get('greeting')} {self.request.user}"


class KeepsRequestInThread(KeepsRequestInSelf):
    def __init__(self):
        super().__init__()
        self.request = threading.local()


class CachesTheFallback(RegisteredServer):
    """Caches the default that it uses when the lookup fails, and never asks again."""

    def __init__(self):
        self.rates = {}

    def rate(self, currency: str) -> float:
        if currency not in self.rates:
            try:
                self.rates[currency] = float(requests.get(f"http://rates/{currency}", timeout=1).text)
            except requests.RequestException:
                return self._fallback(currency)
        return self.rates[currency]

    def _fallback(self, currency):
        return self.rates.setdefault(currency, 1.0)


class ForgetsTheFallback(CachesTheFallback):
    def _fallback(self, currency):
        return 1.0
