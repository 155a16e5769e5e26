import redis

import palm


class Limiter(palm.RegisteredServer):
    def __init__(self):
        self.redis = redis.Redis.from_url("redis://127.0.0.1:6379", decode_responses=True)

    @palm.rpc
    def allow(self, caller: str) -> bool:
        count = self.redis.incr(f"requests:{caller}")
        if count == 1:
            self.redis.expire(f"requests:{caller}", 3600)
        return count <= 100
