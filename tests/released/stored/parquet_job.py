"""A server, and a client whose job copies CSV files to Parquet files and a table. Both work with 0.4.0 and later."""

import os
import sys
import time
from dataclasses import dataclass
from decimal import Decimal

from palm import Client, Files, RegisteredServer, Table

EARLY_ROWS = 3000


@dataclass
class Order:
    id: int
    price: Decimal
    note: str


@dataclass
class Sale:
    id: int
    customer: int
    price: Decimal
    note: str
    words: dict[str, int]


def sale_of(order: Order) -> Sale:
    return Sale(order.id, order.id % 7, order.price, order.note, {f"word {order.id % 2}": 1})


class Shop(RegisteredServer):
    def sell(self, order: Order) -> Sale:
        """Until the file that the job's header names exists, one row fails and all but the early rows wait."""
        gate = self.message.headers["gate"]
        while order.id >= EARLY_ROWS and not os.path.exists(gate):
            time.sleep(0.05)
        assert order.id != 5 or os.path.exists(gate)
        return sale_of(order)


if __name__ == "__main__":
    folder, _, etcd = sys.argv[1:]
    sinks = [Files(f"{folder}/out/{{id}}.parquet"), Files(f"{folder}/one.parquet"), Table("sales", key="customer")]
    with Client(etcd, journal=f"{folder}/journal.db") as client:
        client.run("sales", Files(f"{folder}/in*.csv"), "shop.sell", into=sinks, headers={"gate": f"{folder}/gate"})
