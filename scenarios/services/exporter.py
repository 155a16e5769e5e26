"""An export that only one instance may write at a time, which a lease in Redis is meant to ensure."""

import os
import time
import urllib.error
import urllib.request

import redis

from palm import RegisteredServer

LEASE_S = 2
PARTS = 40


class Exporter(RegisteredServer):
    def on_start(self):
        self.cache = redis.Redis.from_url(os.environ["REDIS_URL"], socket_timeout=1, retry=None)

    def export(self, payload):
        lease = self.cache.lock("export", timeout=LEASE_S)
        while not lease.acquire(blocking=False, token=str(token := self.cache.incr("tokens"))):
            time.sleep(0.2)
        self.cache.set("started", 1)
        self.mark("acquired")
        for _ in range(PARTS):
            if not write_part(token):
                return b"fenced off"
            time.sleep(0.2)
            try:
                lease.reacquire()
            except redis.exceptions.LockNotOwnedError:
                return b"lost the lease"
            except redis.TimeoutError:
                pass  # the mistake: the lease may have expired meanwhile
        return b"done"

    def take_over(self, payload):
        while not self.cache.exists("started"):
            time.sleep(0.1)
        return self.export(payload)


def write_part(token):
    """Return whether the storage has accepted the write."""
    try:
        urllib.request.urlopen(f"{os.environ['STORAGE_URL']}/export?{token}", b"part", timeout=10).close()
    except urllib.error.HTTPError as error:
        error.close()
        return False
    return True
