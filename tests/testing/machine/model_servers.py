"""Servers for the tests of the machines. They have their own module, so that the tests share none of its globals."""

import asyncio
import time
from collections.abc import Iterator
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
