"""A shelf of items in Redis, which a function changes only while it holds a lease."""

import json
import time
import uuid
from contextlib import contextmanager

import redis

import palm

LEASE_MS = 2000
IF_HOLDER = "if redis.call('get', 'lease') ~= ARGV[1] then return 0 end "


class Shelf(palm.RegisteredServer):
    """A holder that is paused for longer than its lease overwrites the change of the next holder."""

    def on_start(self):
        self.redis = redis.Redis(host="cache")

    @palm.rpc
    def add(self, item: int) -> None:
        with self._lease() as token:
            shelf = self._load()
            shelf[self.message.id] = item  # so that a second run adds nothing
            self._save(json.dumps(shelf), token)

    @palm.rpc
    def items(self) -> list[int]:
        return list(self._load().values())

    @contextmanager
    def _lease(self):
        token = uuid.uuid4().hex
        while not self.redis.set("lease", token, nx=True, px=LEASE_MS):
            time.sleep(0.25)
        try:
            yield token
        finally:
            self.redis.eval(IF_HOLDER + "return redis.call('del', 'lease')", 0, token)

    def _load(self):
        return json.loads(self.redis.get("shelf") or "{}")

    def _save(self, shelf, token):
        self.redis.set("shelf", shelf)


class FixedShelf(Shelf):
    def _save(self, shelf, token):
        """Redis itself checks the lease, in the same step as the write."""
        if not self.redis.eval(IF_HOLDER + "redis.call('set', 'shelf', ARGV[2]) return 1", 0, token, shelf):
            raise TimeoutError("the lease has expired")
