import os

import psycopg

import palm


def connect():
    return psycopg.connect(os.environ["DATABASE_URL"])


class Orders(palm.RegisteredServer):
    @palm.rpc
    def create(self, cart: int) -> None:
        with connect() as db:
            [is_valid] = db.execute("SELECT uses < usage_limit FROM discounts").fetchone()
            created = db.execute(
                "INSERT INTO orders (cart, price) VALUES (%s, %s) ON CONFLICT DO NOTHING",
                [cart, 45 if is_valid else 50],
            )
            if created.rowcount and is_valid:
                db.execute("UPDATE discounts SET uses = uses + 1 WHERE uses < usage_limit")
