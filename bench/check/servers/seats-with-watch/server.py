import redis

import palm

SEATS = 1


class Tickets(palm.RegisteredServer):
    def __init__(self):
        self.redis = redis.Redis.from_url("redis://127.0.0.1:6379", decode_responses=True)

    @palm.rpc
    def reserve(self, event: str, guest: str) -> bool:
        key = f"guests:{event}"

        def attempt(pipe):
            guests = pipe.smembers(key)
            if guest in guests or len(guests) >= SEATS:
                return guest in guests
            pipe.multi()
            pipe.sadd(key, guest)
            return True

        return self.redis.transaction(attempt, key, value_from_callable=True)
