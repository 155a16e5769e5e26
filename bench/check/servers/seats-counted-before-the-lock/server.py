import redis

import palm

SEATS = 1


class Tickets(palm.RegisteredServer):
    def __init__(self):
        self.redis = redis.Redis.from_url("redis://127.0.0.1:6379", decode_responses=True)

    @palm.rpc
    def reserve(self, event: str, guest: str) -> bool:
        if self.redis.sismember(f"guests:{event}", guest):
            return True
        if self.redis.scard(f"guests:{event}") >= SEATS:
            return False
        with self.redis.lock(f"lock:{event}", timeout=30, blocking_timeout=60):
            self.redis.sadd(f"guests:{event}", guest)
        return True
