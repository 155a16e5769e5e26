import os
import time

from psycopg_pool import ConnectionPool
from pyrate_limiter import Duration, PostgresBucket, Rate, RateItem

import palm


class Pager(palm.RegisteredServer):
    def on_start(self):
        pool = ConnectionPool(os.environ["DATABASE_URL"], min_size=1, open=True)
        self.bucket = PostgresBucket(pool, "pages", [Rate(1, Duration.HOUR)])

    @palm.rpc
    def may_page(self, reason: str) -> bool:
        """Allow one page an hour."""
        item = RateItem(reason, int(time.time() * 1000))
        while not self.bucket.put(item):
            if self.bucket.waiting(item) > 0:
                return False
            time.sleep(0.1)  # the bucket was busy, not full
        return True
