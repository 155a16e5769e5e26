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
        script = """
            local user = redis.call('GET', KEYS[1])
            if user then
                redis.call('DEL', KEYS[1])
                redis.call('SET', KEYS[2], user, 'EX', 86400)
                redis.call('SET', KEYS[3], ARGV[1], 'EX', 300)
            end
            return redis.call('GET', KEYS[3])
        """
        successor = secrets.token_urlsafe(16)
        return self.redis.eval(script, 3, f"token:{token}", f"token:{successor}", f"successor:{token}", successor)
