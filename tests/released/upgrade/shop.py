"""Two servers and two clients for a rolling upgrade. They work with the previous release and the working tree.

Each result is a number and the release that computed it. The files are in the folder `SHOP_FOLDER`. As a script, this
is one of the clients, which continue until a file tells them to stop:

    shop.py orders FIRST --etcd ENDPOINT    places the orders FIRST, FIRST + 2, ..., until `stop-FIRST` exists
    shop.py job --etcd ENDPOINT             runs the named job, or waits to take it over, until `stop-job` exists
"""

import json
import os
import sys
import time
from itertools import count
from pathlib import Path

import palm

WORK_S = 0.03
"""The duration of a function, which is long enough for a stop to find some of them running."""
BATCH = 4


def file(name: str) -> Path:
    return Path(os.environ["SHOP_FOLDER"], name)


def append(name: str, value: object) -> None:
    with file(name).open("a") as lines:
        lines.write(f"{json.dumps(value)}\n")


def result(number: int) -> dict:
    time.sleep(WORK_S)
    return {"number": number, "release": palm.__version__}


class Accounts(palm.RegisteredServer):
    def book(self, order: int) -> dict:
        self.store.increment("booked", order)
        self.store.put(f"order/{order}", b"%d" % (order * 7))
        return result(order * 7)

    @palm.function(at_most_once=True)
    def charge(self, order: int) -> dict:
        append("charges", order)
        return result(-order)

    def ship(self, order: int) -> dict:
        append("shipments", order)
        return result(order + 1)

    def negate(self, square: dict) -> dict:
        return result(-square["number"])


class Squares(palm.ButterflyServer):
    def square(self, number: int) -> dict:
        return result(number * number)


class Numbers:
    """A source that counts until it is told to stop, and then writes its length to `length`."""

    def read(self, position: int | None) -> palm.Batch | None:
        first = position or 0
        if file("stop-job").exists():
            file("length").write_text(str(first))
            return None
        time.sleep(WORK_S * BATCH)
        return palm.Batch(list(range(first, first + BATCH)), first + BATCH)

    def ack(self, position: int) -> None:
        pass


def place_orders(client: palm.Client, first: int) -> None:
    """Append each order's results to `orders-FIRST`. Any error ends the process."""
    for order in count(first, 2):
        if file(f"stop-{first}").exists():
            return
        client.enqueue("accounts.ship", order, id=f"ship-{order}")
        routes = "accounts.book", "accounts.charge", "squares.square"
        results = {route: client.call(route, order, returns=dict) for route in routes}
        assert client.store("accounts").get(f"order/{order}") == b"%d" % (order * 7)
        append(f"orders-{first}", results)


if __name__ == "__main__":
    with palm.Client(sys.argv[-1], journal=str(file("journal.db")), timeout=120) as client:
        if sys.argv[1] == "orders":
            place_orders(client, int(sys.argv[2]))
        else:
            sink = palm.Files(file("out/{id}.jsonl"))
            client.run("job", Numbers(), ["squares.square", "accounts.negate"], into=sink, standby=True)
