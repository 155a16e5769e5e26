from limits import parse
from limits.storage import RedisStorage
from limits.strategies import FixedWindowRateLimiter

import palm


class Limiter(palm.RegisteredServer):
    def __init__(self):
        self.storage = RedisStorage("redis://localhost:6379")
        self.limiter = FixedWindowRateLimiter(self.storage)

    @palm.rpc
    def hit(self, user: str) -> bool:
        return self.limiter.hit(parse("2/hour"), user)
