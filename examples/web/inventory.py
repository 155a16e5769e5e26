"""A server with typed functions, authorization, a database transaction for each message, and tracing.

OTEL_TRACES_EXPORTER=console palm run examples/web/inventory.py
"""

import os
import sqlite3
from collections.abc import Iterator
from dataclasses import dataclass

import palm
import palm.otel


@dataclass
class Order:
    item: str
    count: int


class OutOfStock(Exception):
    pass


class Inventory(palm.RegisteredServer):
    def __init__(self) -> None:
        self.database = sqlite3.connect(os.environ.get("INVENTORY_DB", ":memory:"))
        self.database.executescript(
            """
            CREATE TABLE IF NOT EXISTS stock (item TEXT PRIMARY KEY, count INTEGER);
            CREATE TABLE IF NOT EXISTS orders (id TEXT PRIMARY KEY, user TEXT, item TEXT, count INTEGER);
            INSERT OR IGNORE INTO stock VALUES ('rope', 5), ('tar', 2);
            """
        )

    @palm.middleware
    def require_user(self, call: palm.ServerCall) -> None:
        if "user" not in call.headers:
            raise palm.Forbidden("sign in first")

    @palm.middleware
    def transaction(self, call: palm.ServerCall) -> Iterator[None]:
        with self.database:  # commits, or rolls back if the function raises
            yield

    @palm.rpc
    def order(self, item: str, count: int = 1) -> Order:
        # A message can be delivered twice. Its id stays the same, so the second delivery changes nothing.
        row = (self.message.id, self.message.headers["user"], item, count)
        if self.database.execute("INSERT OR IGNORE INTO orders VALUES (?, ?, ?, ?)", row).rowcount:
            take = "UPDATE stock SET count = count - :count WHERE item = :item AND count >= :count"
            if not self.database.execute(take, {"item": item, "count": count}).rowcount:
                raise OutOfStock(f"not enough {item}")
        return Order(item, count)

    @palm.rpc
    def orders(self) -> list[Order]:
        rows = self.database.execute("SELECT item, count FROM orders WHERE user = ?", [self.message.headers["user"]])
        return [Order(item, count) for item, count in rows]


if __name__ == "__main__":
    palm.otel.configure("inventory")
    palm.run_server(Inventory, "inventory")
