"""Prints the results of each kind of stream and reduction: `python stateful_kinds.py JOURNAL --etcd ENDPOINT`."""

import json
import sys
from collections.abc import Iterator

import palm


class Keyed(palm.KeyedServer):
    def key(self, number: int) -> int:
        return number % 2

    def add(self, total: int | None, number: int) -> tuple[int, int]:
        total = (total or 0) + number
        return total, total


class Timed(palm.TimedServer):
    def key(self, number: int) -> int:
        return number % 2

    def time(self, number: int) -> int:
        return number

    def add(self, total: int | None, number: int) -> tuple[int, None]:
        return (total or 0) + number, None

    def due(self, total: int) -> float:
        return 100

    def on_due(self, total: int) -> tuple[None, int]:
        return None, total


class Reduced(palm.ReduceServer):
    def key(self, number: int) -> str:
        return str(number % 2)

    def add(self, one: int, other: int) -> int:
        return one + other


class Finished(palm.MapReduceServer):
    def map(self, number: int) -> Iterator[tuple[int | str, int]]:
        yield number % 2, number

    @palm.function(finish=lambda key, total: iter([key, total]))
    def add(self, one: int, other: int) -> int:
        return one + other


SERVERS = ["Keyed", "Timed", "Reduced", "Finished"]

if __name__ == "__main__":
    journal, _, endpoint = sys.argv[1:]
    with palm.Client(endpoint, journal=journal) as client:
        runs = [client.run(name, range(4), f"{name.lower()}.add", returns=int) for name in SERVERS]
        results = [[result for outcome in run.outcomes() for result in outcome.results] for run in runs]
    print("results:", json.dumps(results), flush=True)
