"""A keyed server, and a client that runs its job up to a given event. Both work with release 0.3.0 and later."""

import json
import os
import sys
from contextlib import suppress

import palm
from palm import Batch, Client, KeyedServer

NO_LIMIT = {"max_failures": None} if hasattr(palm, "TooManyFailures") else {}
"""The options with which every release accepts failed rows."""

EVENTS, KEYS = 4000, 7


class Totals(KeyedServer):
    def key(self, number: int) -> int:
        return number % KEYS

    def update(self, total: int | None, number: int) -> tuple[int, dict]:
        if number % 500 == 250:
            raise ValueError(number)
        total = (total or 0) + number
        return total, {"total": total, "id": self.message.id, "pid": os.getpid()}


class Numbers:
    """A source without ids that fails at the position `stop`, unless that is its end."""

    def __init__(self, stop: int) -> None:
        self.stop = stop

    def read(self, position: int | None) -> Batch | None:
        first = position or 0
        if first == self.stop < EVENTS:
            raise EOFError
        return Batch(list(range(first, first + 500)), first + 500) if first < EVENTS else None

    def ack(self, position: int) -> None:
        pass


if __name__ == "__main__":
    journal, stop, _, etcd = sys.argv[1:]
    with Client(etcd, journal=journal) as client, suppress(EOFError):
        run = client.run("totals", Numbers(int(stop)), "totals.update", returns=dict, **NO_LIMIT)
        print(json.dumps([[outcome.id, outcome.results] for outcome in run.outcomes()]))
