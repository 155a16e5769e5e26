"""A stream that stays behind, for every release since 0.7.0: `python behind_stream.py JOURNAL COUNT --etcd ENDPOINT`.

Its source has `COUNT` events, one for each second from `START`, and then waits. The second event is late instead.
"""

import sys
import time

import palm

NAME, START, LATE_S = "<b>held", 1_700_000_000, 10


class Sorter(palm.TimedServer):
    late = LATE_S

    def key(self, at: int) -> int:
        return at

    def time(self, at: int) -> int:
        return at

    def keep(self, state: None, at: int) -> tuple[None, int]:
        return None, at


class Seconds:
    def __init__(self, count: int) -> None:
        self._count = count

    def read(self, position: int | None) -> list[tuple[int, int]]:
        numbers = range(0 if position is None else position + 1, self._count)
        if not numbers:
            time.sleep(0.2)
        return [(number, START + (-100 if number == 1 else number)) for number in numbers]

    def ack(self, position: int) -> None:
        pass


if __name__ == "__main__":
    journal, count, _, endpoint = sys.argv[1:]
    with palm.Client(endpoint, journal=journal, name="feeder") as client:
        client.run(NAME, Seconds(int(count)), "sorter.keep")
