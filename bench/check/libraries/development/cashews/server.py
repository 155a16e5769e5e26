import os

from cashews import RateLimitError, cache

import palm


@cache.rate_limit(limit=10, period="1h", key="search:{user}")
async def search_as(user: str) -> bool:
    return True


class Search(palm.RegisteredServer):
    async def on_start(self):
        # By default, cashews hides errors of Redis and lets the call through uncounted.
        cache.setup(os.environ.get("REDIS_URL", "redis://localhost:6379/0"), safe=False)

    @palm.rpc
    async def search(self, user: str) -> bool:
        try:
            return await search_as(user)
        except RateLimitError:
            return False
