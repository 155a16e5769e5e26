"""Servers for the tests of the machines. They have their own module, so that the tests share none of its globals."""

import _socket
import asyncio
import os
import time
import uuid
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass

import palm

issued = 0


class Kv(palm.RegisteredServer):
    @palm.rpc
    def write(self, value: int) -> None:
        self.store.put("value", b"%d" % value)

    @palm.rpc
    def read(self) -> int | None:
        value = self.store.get("value")
        return None if value is None else int(value)

    @palm.rpc
    def watch(self) -> Iterator[int]:
        yield 1


class AsyncKv(Kv):
    async def write(self, value: int) -> None:
        await asyncio.sleep(0.01)
        await self.astore.put("value", b"%d" % value)


class BatchedKv(Kv):
    @palm.rpc(batch=4)
    def write(self, value: list[int]) -> list[None]:
        for one in value:
            self.store.put("value", b"%d" % one)
        return [None] * len(value)


class ChildKv(Kv):
    @palm.rpc(process=True)
    def write(self, value: int) -> None:
        super().write(value)


class CachingKv(Kv):
    value = None

    def write(self, value: int) -> None:
        super().write(value)
        self.value = value

    def read(self) -> int | None:
        return super().read() if self.value is None else self.value


class Deadlock(OSError):
    pass


class RaisingKv(Kv):
    """Writes a negative number, and then raises."""

    def write(self, value: int) -> None:
        super().write(value)
        if value < 0:
            raise Deadlock


class HandlingKv(RaisingKv):
    """Wraps the exception for -1, and has a bug in its handler for other negative numbers."""

    def write(self, value: int) -> None:
        try:
            super().write(value)
        except Deadlock as error:
            if value == -1:
                raise RuntimeError("try again") from error
            self.rolback()


class LateKv(Kv):
    @palm.rpc(timeout=1)
    def write(self, value: int) -> None:
        super().write(value)
        time.sleep(2)


class AsyncLateKv(Kv):
    @palm.rpc(timeout=1)
    async def write(self, value: int) -> None:
        await self.astore.put("value", b"%d" % value)
        await asyncio.sleep(2)


class CollidingKv(Kv):
    """Raises if two writes overlap."""

    def write(self, value: int) -> None:
        if not self.store.put_if_absent("busy", b"", ttl=5):
            raise Deadlock
        super().write(value)
        self.store.delete("busy")


class PoisonedKv(Kv):
    """A write that is interrupted leaves a mark, after which reads fail."""

    def write(self, value: int) -> None:
        if self.store.put_if_absent("busy", b""):
            super().write(value)
            self.store.delete("busy")

    def read(self) -> int | None:
        if self.store.get("busy") is not None:
            raise Deadlock
        return super().read()


class Locked(palm.ApplicationError):
    status = 423


class LockedKv(Kv):
    def write(self, value: int) -> None:
        if self.message.headers.get("user") != "ann":
            raise Locked
        super().write(value)


@dataclass
class Item:
    name: str


class Shapes(palm.RegisteredServer):
    def untyped(self, payload):
        return payload or None

    def text(self, line: str) -> str:
        return line

    def typed(self, item: Item) -> Item:
        return Item(item.name.upper())

    @palm.rpc
    def binary(self, data: bytes):
        return {"size": len(data)}


class Ids(palm.RegisteredServer):
    seen = 0

    @palm.rpc
    def by_global(self) -> int:
        global issued
        issued += 1
        return issued

    @palm.rpc
    def by_class(self) -> int:
        Ids.seen += 1
        return Ids.seen

    @palm.rpc
    def by_clock(self) -> int:
        return time.time_ns()


class RedisKv(Kv):
    """Drops a write that times out, although it may still arrive."""

    def on_start(self):
        import redis
        from redis.backoff import NoBackoff
        from redis.retry import Retry

        self.redis = redis.Redis(host="cache", socket_timeout=1, socket_connect_timeout=1, retry=Retry(NoBackoff(), 0))

    def write(self, value: int) -> None:
        try:
            self.redis.set("value", value)
        except Exception:  # the bug
            return

    def read(self) -> int | None:
        value = self.redis.get("value")
        return None if value is None else int(value)


class Numbers(palm.RegisteredServer):
    @palm.function(batch=8)
    def mixed_up(self, items: list[int]) -> list[int]:
        return [10 * item for item in sorted(items)]

    def forgetful(self, item: int) -> int | None:
        return 10 * item if item else None

    def fragile(self, item: int) -> int:
        return 10 * item * item // item

    def right(self, item: int) -> int:
        self.store.put("last", b"%d" % item)
        return 10 * item

    def number(self, _: int) -> int:
        global issued
        issued += 1
        return issued


class Total(palm.ReduceServer):
    def add(self, total: int, item: int) -> int:
        return total + item


class Checkout(palm.RegisteredServer):
    """Pays an order that has been approved `approvals` times. Its send number `unsafe` has no idempotency key."""

    approvals, unsafe = 0, None

    def create(self, name: str) -> dict[str, str]:
        return {"order": self.message.id, "name": name}

    def approve(self, order: str) -> int:
        return self.store.increment(f"approvals/{order}")

    def pay(self, order: str) -> bool:
        if int(self.store.get(f"approvals/{order}") or 0) < self.approvals:
            return False
        self._send(order, 0)
        self._send(order, 1)
        self._send(order, 2)
        return True

    def _send(self, order, number):
        if self.store.get(f"done/{order}/{number}") is None:
            key = uuid.uuid4().hex if number == self.unsafe else ""
            with open(f"sent {order.replace('/', '')} {number}.{key}", "w"):
                self.store.put(f"done/{order}/{number}", b"")


class Accounts(palm.RegisteredServer):
    """A deposit is atomic, but interest overwrites one that comes between its read and its write."""

    @palm.rpc
    def deposit(self, account: str, amount: int) -> None:
        self.store.increment(account, amount)

    @palm.rpc
    def double(self, name: str) -> None:
        self.store.put(name, b"%d" % (2 * self.balance(name)))

    @palm.rpc
    def balance(self, account: str) -> int:
        return int(self.store.get(account) or 0)


class Requests(palm.RegisteredServer):
    """Counts each request of a tenant once."""

    @palm.rpc
    def add(self, tenant: int, request: str) -> None:
        self.store.put(f"{tenant}/{request}", b"")

    @palm.rpc
    def count(self, tenant: int) -> int:
        return len(list(self.store.list(f"{tenant}/")))


class RetryingKv(Kv):
    @palm.rpc(retries=2)
    def write(self, value: int) -> None:
        super().write(value)
        raise Deadlock


class DoublingKv(Kv):
    """Adds twice in a second attempt, although the first has done nothing."""

    def write(self, value: int) -> None:
        self.store.put("value", b"%d" % ((self.read() or 0) + value * self.message.attempt))


class UnstartableKv(Kv):
    def on_start(self):
        raise Deadlock("no schema")


class RealSocketKv(Kv):
    def read(self) -> int | None:
        with closing(_socket.socket()) as connection:  # as a driver in C would
            connection.connect(("127.0.0.1", int(os.environ["REAL_PORT"])))
        return super().read()


class Notes(palm.RegisteredServer):
    """Keeps its text in each instance's memory."""

    text = ""

    def save(self, text: str) -> Item:
        self.text = text
        return Item(text)

    def load(self, _: str) -> Item:
        return Item(self.text)
