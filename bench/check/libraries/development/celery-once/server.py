from celery_once import AlreadyQueued
from celery_once.backends.redis import Redis

import palm


class Once(palm.RegisteredServer):
    def __init__(self):
        self.locks = Redis({"url": "redis://localhost:6379/0"})

    @palm.rpc
    def reserve(self, job: str) -> bool:
        try:
            self.locks.raise_or_lock(job, timeout=3600)
        except AlreadyQueued:
            return False
        return True
