import os

from psycopg_pool import ConnectionPool
from pyrate_limiter import Duration, PostgresBucket, Rate


def migrate(url):
    with ConnectionPool(url, min_size=1) as pool:
        PostgresBucket(pool, "pages", [Rate(1, Duration.HOUR)])  # creates the table


def prepare(sim):
    os.environ["DATABASE_URL"] = sim.postgres(setup=migrate)
