"""A file job whose function is quick. It takes a folder, one of `run`, `outcomes` or `retry`, and `--etcd`."""

import os
import sys
from dataclasses import dataclass

import palm

ROWS, REFUSED = 20_000, 15_000
NO_LIMIT = {"max_failures": None} if hasattr(palm, "TooManyFailures") else {}


@dataclass
class Order:
    id: int
    cents: int


@dataclass
class Invoice:
    id: int
    euros: float


class Shop(palm.RegisteredServer):
    def bill(self, order: Order) -> Invoice:
        if order.id == REFUSED:
            raise ValueError("refused")
        return Invoice(order.id, order.cents / 100)


class StoppingSink:
    """Stops the job in the middle if the file `stop` exists."""

    linger_s = 0

    def __init__(self, folder):
        self._flag = f"{folder}/stop"

    def write(self, output):
        if os.path.exists(self._flag):
            os.remove(self._flag)
            raise OSError("stopped")


def main(folder, action, _, etcd):
    with palm.Client(etcd, journal=f"{folder}/journal.db") as client:
        if action == "run":
            into = [palm.Files(f"{folder}/out/{{id}}.jsonl"), StoppingSink(folder)]
            client.run("job", palm.Files(f"{folder}/in.csv"), "shop.bill", into=into, **NO_LIMIT)
        elif action == "retry":
            client.named_jobs.retry("job")
        else:
            for outcome in client.named_jobs.outcomes("job"):
                print("row", outcome.sequence, outcome.payload.decode(), *map(bytes.decode, outcome.results))


if __name__ == "__main__":
    main(*sys.argv[1:])
