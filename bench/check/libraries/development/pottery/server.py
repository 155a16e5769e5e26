import os

import redis
from pottery import RedisList

import palm


class Playlist(palm.RegisteredServer):
    def __init__(self):
        client = redis.Redis.from_url(os.environ.get("REDIS_URL", "redis://localhost:6379/0"))
        self.songs = RedisList(redis=client, key="playlist")

    @palm.rpc
    def insert(self, position: int, song: str) -> bool:
        for _ in range(10):
            try:
                self.songs.insert(position, song)
            except redis.WatchError:
                continue
            return True
        return False
