"""A stream for every release since 0.3.0: `python sliding_stream.py JOURNAL --etcd ENDPOINT`.

Its last event is too late for the window that starts at 0, and counts in the one that starts at 5.
"""

import sys

import palm

NAME, EVENTS, ROUTE = "sliding", [[12], [7]], "lists.add"
NO_LIMIT = {"max_failures": None} if hasattr(palm, "TooManyFailures") else {}


class Lists(palm.WindowedServer):
    window = palm.Window(10, step=5)

    def time(self, event: list[int]) -> int:
        return event[0]

    def add(self, one: list[int], other: list[int]) -> list[int]:
        return one + other


if __name__ == "__main__":
    journal, _, endpoint = sys.argv[1:]
    with palm.Client(endpoint, journal=journal) as client:
        client.run(NAME, EVENTS, ROUTE, **NO_LIMIT)
    print("finished", flush=True)
