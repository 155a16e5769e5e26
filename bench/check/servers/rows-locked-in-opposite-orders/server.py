import os

import psycopg

import palm


def connect():
    return psycopg.connect(os.environ["DATABASE_URL"])


class Maintenance(palm.RegisteredServer):
    @palm.rpc
    def schedule(self, units: list[int]) -> None:
        with connect() as db:
            for unit in units:
                db.execute("INSERT INTO maintenance (unit) VALUES (%s) ON CONFLICT DO NOTHING", [unit])
