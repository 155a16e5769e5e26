"""A live generator that records its progress in a file, for the tests of its readers."""

from __future__ import annotations

import asyncio
import itertools
import time
from pathlib import Path

import palm


class Ticker(palm.RegisteredServer):
    floods = flooded_bytes = 0

    @palm.function(live=True)
    async def numbers(self, message):
        """Yield COUNT numbers, padded to SIZE bytes, and then `return`, `raise`, `answer` with a 409, or `wait`."""
        count, size, ending, path = message.decode().split(maxsplit=3)
        with open(path, "ab", buffering=0) as log:
            log.write(b"(")
            try:
                for number in range(int(count)):
                    log.write(b".")
                    yield (b"%d" % number).ljust(int(size))
                if ending == "raise":
                    raise ValueError("as asked")
                if ending == "answer":
                    raise palm.ApplicationError("as asked", status=409)
                if ending == "wait":
                    await asyncio.Event().wait()
            finally:
                log.write(b")")

    @palm.function(live=True, concurrency=2_000)
    async def flood(self, message):
        """Yield numbers forever, padded to the given size."""
        self.floods += 1
        for number in itertools.count():
            self.flooded_bytes += int(message)
            yield (b"%d" % number).ljust(int(message))

    @palm.function(live=True)
    async def greet(self, message):
        yield b"hello"

    async def progress(self, message):
        return b"%d %d" % (self.floods, self.flooded_bytes)

    def ordinary(self, message):
        yield b"0"
        time.sleep(float(message))


class Feed:
    """One request to `ticker.numbers`, and its generator's progress."""

    def __init__(self, folder: Path, count: int, size: int = 0, ending: str = "return") -> None:
        self._log = folder / "progress"
        self._log.write_bytes(b"")
        self.request = f"{count} {size} {ending} {self._log}"

    @property
    def runs(self) -> int:
        return self._log.read_bytes().count(b"(")

    @property
    def is_closed(self) -> bool:
        return self._log.read_bytes().endswith(b")")

    def results_when_stalled(self) -> int:
        """Return the number of results, once the generator has yielded some and then none for a second."""
        before = None
        while (count := self._log.read_bytes().count(b".")) != before or not count:
            before = count
            time.sleep(1)
        return count
