"""A server, and a program that runs a named job on it, for tests that kill both.

python named_job.py JOURNAL COUNT LIMIT_FILE MAX_FILE_BYTES --etcd ENDPOINT
"""

from __future__ import annotations

import resource
import sys
import time
from pathlib import Path

from palm import Batch, Client, Connector, PalmError, RegisteredServer


class Numbers(RegisteredServer):
    def square(self, n: int) -> str:
        if n % 100 == 7:
            raise ValueError(n)
        return f"{n * n} {self.message.id}"


class Paced:
    """Reads ten numbers at a time, up to the limit that the test writes to a file."""

    def __init__(self, count: int, limit: Path) -> None:
        self._count = count
        self._limit = limit

    def read(self, position: int | None) -> Batch | None:
        time.sleep(0.005)
        start = position or 0
        allowed = int(self._limit.read_text() or 0)
        numbers = range(start, min(start + 10, allowed, self._count))
        return None if start == self._count else Batch(numbers, start + len(numbers))

    def ack(self, position: int) -> None:
        pass


class Squares(Connector):
    """A table without a unique key, so that a repeated write would show."""

    def is_in(self, journal) -> bool:
        return True

    def write_in(self, tx, output) -> None:
        tx.executemany("INSERT INTO squares VALUES (?)", [(payload.decode(),) for payload in output.payloads])


if __name__ == "__main__":
    url, count, limit, max_file_bytes, _, etcd = sys.argv[1:]
    resource.setrlimit(resource.RLIMIT_FSIZE, (int(max_file_bytes),) * 2)
    with Client(etcd, journal=url) as client:
        print("started", flush=True)
        try:
            print(
                client.run(
                    "squares", Paced(int(count), Path(limit)), "numbers.square", into=Squares(), max_failures=None
                ).ledger
            )
        except PalmError as error:
            sys.exit(f"{type(error).__name__}: {error}")
