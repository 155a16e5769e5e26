import os

import psycopg

import palm


def connect():
    return psycopg.connect(os.environ["DATABASE_URL"])


class Orders(palm.RegisteredServer):
    @palm.rpc
    def create(self, cart: int) -> None:
        with connect() as db:
            created = db.execute("INSERT INTO orders (cart, price) VALUES (%s, 50) ON CONFLICT DO NOTHING", [cart])
            if (
                created.rowcount
                and db.execute("UPDATE discounts SET uses = uses + 1 WHERE uses < usage_limit").rowcount
            ):
                db.execute("UPDATE orders SET price = 45 WHERE cart = %s", [cart])
