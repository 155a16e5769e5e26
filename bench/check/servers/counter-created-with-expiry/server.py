import redis

import palm


class Limiter(palm.RegisteredServer):
    def __init__(self):
        self.redis = redis.Redis.from_url("redis://127.0.0.1:6379", decode_responses=True)

    @palm.rpc
    def allow(self, caller: str) -> bool:
        key = f"requests:{caller}"
        _, count = self.redis.pipeline().set(key, 0, nx=True, ex=3600).incr(key).execute()
        return count <= 100
