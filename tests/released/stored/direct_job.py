"""Two servers, and a client that runs a direct job on one of them. They work with release 0.7.0 and later.

Every result names the process that computed it. Flag files in the folder `JOB_FOLDER` control the run:

- `slow rows`: the rows from `SLOW_FROM` on are slow, and create the file `reached`;
- `held keys`: a worker finishes only `HELD_FROM` keys;
- `large`: the tables of the map-reduce are so large that 0.7.0 merges them in two splits;
- `repaired`: no order is refused;
- `shipped`: the job is shipped, which needs 0.15.0;
- `crash`: the client exits before it publishes a file.
"""

import os
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import palm

NO_LIMIT = {"max_failures": None} if hasattr(palm, "TooManyFailures") else {}
"""The options with which every release accepts failed rows."""

ROWS, CUSTOMERS = 3000, 500
SLOW_FROM = 1000
"""The first row that can be slow."""
HELD_FROM = 400
"""The number of keys that a worker finishes before it can be held."""
CRASHED = 7
"""The exit status of a client that has crashed before publishing a file."""


@dataclass
class Order:
    id: int
    note: str
    cents: int


@dataclass
class Invoice:
    id: int
    note: str
    euros: float
    pid: int


@dataclass
class Total:
    customer: int
    orders: str


def is_refused(id: int) -> bool:
    return id % 700 == 100


def flag(name: str) -> Path:
    return Path(os.environ["JOB_FOLDER"], name)


def check(order: Order) -> None:
    if order.id >= SLOW_FROM and flag("slow rows").exists():
        flag("reached").touch()
        time.sleep(0.02)
    if is_refused(order.id) and not flag("repaired").exists():
        raise ValueError(f"order {order.id} is refused")


class Billing(palm.RegisteredServer):
    def run(self, order: Order) -> Invoice:
        check(order)
        return Invoice(order.id, order.note, order.cents / 100, os.getpid())


finished_keys = count()


def finish(customer: int, orders: str) -> Total:
    is_held = next(finished_keys) >= HELD_FROM
    while is_held and flag("held keys").exists():
        time.sleep(0.02)
    return Total(customer, orders)


class Totals(palm.MapReduceServer):
    def map(self, order: Order) -> Iterator[tuple[int, str]]:
        check(order)
        padding = " " * 3000 if flag("large").exists() else ""
        yield order.id % CUSTOMERS, f"{order.id}:{os.getpid()}{padding}"

    @palm.function(finish=finish)
    def run(self, earlier: str, later: str) -> str:
        return f"{earlier} {later}"


def crash_before_publishing(event: str, arguments: tuple) -> None:
    """Exit when a file is about to leave a sink's hidden directory, which is after its commit."""
    if event == "os.rename" and "/.palm-" in str(arguments[0]) and "/.palm-" not in str(arguments[1]):
        os._exit(CRASHED)


if __name__ == "__main__":
    *outputs, _, etcd = sys.argv[1:]
    folder = Path(os.environ["JOB_FOLDER"])
    if flag("crash").exists():
        sys.addaudithook(crash_before_publishing)
    with palm.Client(etcd, journal=str(folder / "journal.db")) as client:
        sinks = [palm.Files(folder / output) for output in outputs]
        direct = "shipped" if flag("shipped").exists() else True
        client.run("job", palm.Files(folder / "in/*.csv"), "shop.run", into=sinks, direct=direct, **NO_LIMIT)
