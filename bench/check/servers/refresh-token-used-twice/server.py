import secrets

import redis

import palm


class Tokens(palm.RegisteredServer):
    def __init__(self):
        self.redis = redis.Redis.from_url("redis://127.0.0.1:6379", decode_responses=True)

    @palm.rpc
    def log_in(self, user: str) -> str:
        token = secrets.token_urlsafe(16)
        self.redis.set(f"token:{token}", user, ex=86400)
        return token

    @palm.rpc
    def refresh(self, token: str) -> str | None:
        if (user := self.redis.get(f"token:{token}")) is None:
            return None
        successor = secrets.token_urlsafe(16)
        self.redis.pipeline().set(f"token:{successor}", user, ex=86400).delete(f"token:{token}").execute()
        return successor
