from django.conf import settings

import palm

settings.configure()

from django_redis.cache import RedisCache
from django_redis.client import DefaultClient


class TextKeyClient(DefaultClient):
    # Current releases of redis-py refuse the library's key objects.
    def make_key(self, *args, **kwargs):
        return str(super().make_key(*args, **kwargs))


class Counters(palm.RegisteredServer):
    def __init__(self):
        options = {"CLIENT_CLASS": f"{__name__}.TextKeyClient"}
        self.cache = RedisCache("redis://localhost:6379/0", {"OPTIONS": options})

    @palm.rpc
    def start(self, name: str) -> None:
        self.cache.add(name, 0, timeout=3600)

    @palm.rpc
    def count(self, name: str) -> int | None:
        try:
            return self.cache.incr(name)
        except ValueError:
            return None

    @palm.rpc
    def discard(self, name: str) -> None:
        self.cache.delete(name)
