import os

import redis
from redis_collections import Set, SyncableSet

import palm


class Rota(palm.RegisteredServer):
    def __init__(self):
        self.redis = redis.Redis.from_url(os.environ.get("REDIS_URL", "redis://localhost:6379/0"))

    @palm.rpc
    def assign(self, primary: str, backup: str) -> bool:
        with SyncableSet(redis=self.redis, key="on-call") as people:
            people.clear()
            people.update([primary, backup])
        return True

    @palm.rpc
    def is_on_call(self, name: str) -> bool:
        return name in Set(redis=self.redis, key="on-call")
