"""Functions on Redis with locks, batches, streams, stages and nested calls."""

import time
from collections.abc import Iterator

import redis

import palm

SEEN = set()
_settings = {}


def configure(url):
    _settings["url"] = url


def forget_messages():
    SEEN.clear()


class Depot(palm.RegisteredServer):
    def __init__(self):
        self.redis = redis.Redis.from_url(_settings["url"])

    def skip_if_locked(self, item: str) -> None:
        if self.redis.set(f"lock:{item}", 1, nx=True, ex=60):
            self.redis.sadd("done", item)
            self.redis.delete(f"lock:{item}")

    def wait_for_lock(self, item: str) -> None:
        with self.redis.lock(f"lock:{item}", sleep=5):
            self.redis.sadd("done", item)

    @palm.function(retries=9, backoff=20, max_backoff=20)
    def retry_if_locked(self, item: str) -> None:
        if not self.redis.set(f"lock:{item}", 1, nx=True, ex=60):
            raise RuntimeError("locked")
        self.redis.sadd("done", item)
        self.redis.delete(f"lock:{item}")

    def remember_in_global(self, item: str) -> None:
        if item not in SEEN:
            SEEN.add(item)
            self.redis.rpush("list", item)

    def push(self, item: str) -> None:
        self.redis.rpush("list", item)

    @palm.function(batch=4)
    def add_many(self, items: list[str]) -> list[str]:
        self.redis.sadd("done", *items)
        return items

    def spell(self, word: str) -> Iterator[str]:
        self.redis.sadd("words", word)
        yield from word

    def add(self, item: str) -> str:
        self.redis.sadd("done", item)
        return item

    def delegate(self, item: str) -> None:
        self.call("other.add", item)

    def take_last_seat(self, name: str) -> None:
        time.sleep(0.01)
        self.redis.sadd("asked", name)
        self.redis.set("seat", name, nx=True)

    @palm.function(process=True)
    def add_in_child(self, item: str) -> None:
        self.redis.sadd("done", item)
