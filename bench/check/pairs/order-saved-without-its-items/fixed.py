import sqlite3
from contextlib import closing
from dataclasses import dataclass

import palm

SHIPPING_CENTS = 490
EXPRESS_CENTS = 1290
FREE_SHIPPING_FROM = 5000


@dataclass
class Item:
    sku: str
    quantity: int = 1


def connect() -> closing[sqlite3.Connection]:
    return closing(sqlite3.connect("shop.db", timeout=30))


class Orders(palm.RegisteredServer):
    @palm.rpc
    def place(self, customer: str, items: list[Item], express: bool = False) -> int:
        """Place an order and return its id."""
        if not items:
            raise ValueError("an order needs at least one item")
        if any(not 1 <= item.quantity <= 99 for item in items):
            raise ValueError("quantities must be between 1 and 99")
        with connect() as db:
            prices = dict(db.execute("SELECT sku, price_cents FROM products"))
            if unknown := [item.sku for item in items if item.sku not in prices]:
                raise LookupError(f"unknown products: {unknown}")
            total = sum(prices[item.sku] * item.quantity for item in items)
            if express:
                total += EXPRESS_CENTS
            elif total < FREE_SHIPPING_FROM:
                total += SHIPPING_CENTS
            created = db.execute(
                "INSERT INTO orders (request_id, customer, total_cents) VALUES (?, ?, ?)"
                " ON CONFLICT (request_id) DO NOTHING",
                [self.message.id, customer, total],
            ).rowcount
            (order_id,) = db.execute("SELECT id FROM orders WHERE request_id = ?", [self.message.id]).fetchone()
            if created:
                db.executemany(
                    "INSERT INTO order_items VALUES (?, ?, ?, ?)",
                    [(order_id, item.sku, item.quantity, prices[item.sku]) for item in items],
                )
            db.commit()
        return order_id

    @palm.rpc
    def details(self, order_id: int) -> dict:
        with connect() as db:
            order = db.execute("SELECT customer, total_cents FROM orders WHERE id = ?", [order_id]).fetchone()
            if order is None:
                raise LookupError(f"no order {order_id}")
            items = db.execute("SELECT sku, quantity FROM order_items WHERE order_id = ?", [order_id]).fetchall()
        return {"customer": order[0], "total_cents": order[1], "items": items}
