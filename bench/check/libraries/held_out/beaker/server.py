import os

from beaker.cache import Cache
from beaker.ext.redisnm import RedisSynchronizer

import palm

RedisSynchronizer.LOCK_EXPIRATION = 30  # seconds; by default a crash blocks a page for 15 minutes


class Pages(palm.RegisteredServer):
    def __init__(self):
        self.cache = Cache("pages", type="ext:redis", url=os.environ.get("REDIS_URL", "redis://localhost:6379/0"))

    @palm.rpc
    def render(self, title: str) -> str:
        return self.cache.get(title, createfunc=lambda: f"<h1>{title}</h1>")
