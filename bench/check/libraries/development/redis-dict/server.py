from redis_dict import RedisDict

import palm


class Owners(palm.RegisteredServer):
    def __init__(self):
        self.owners = RedisDict(namespace="owners")

    @palm.rpc
    def claim(self, item: str, user: str) -> str:
        return self.owners.setdefault(item, user)
