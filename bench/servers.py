"""The servers of the benchmarks.

`Bench`, `ChildEcho` and `Spread` only call a helper, so that only PALM's overhead is measured. `Burn` uses CPU,
and `Nap` sleeps.
"""

from __future__ import annotations

from time import sleep

import palm
from bench.butterfly import WORK_S, work
from bench.timing import timed_calls
from palm import ButterflyServer, RegisteredServer


def same(message: bytes) -> bytes:
    """Stand in for the helpers that real functions call."""
    return message


class Bench(RegisteredServer):
    def echo(self, message: bytes) -> bytes:
        return same(message)

    def time_calls(self, request: dict[str, int]) -> list[int]:
        """Return the round-trip times (ns) of calls from this function to the server `echo`."""
        payload = b"x" * request["payload_bytes"]
        return timed_calls(lambda: self.call("echo.echo", payload), request["calls"], request["warm_up"])

    def time_writes(self, request: dict[str, int]) -> list[int]:
        """Return the times (ns) of writes from this function to its server's store."""
        payload = b"x" * request["payload_bytes"]
        return timed_calls(lambda: self.store.put("key", payload), request["calls"], request["warm_up"])

    def large(self, message: bytes) -> bytes:
        return b"x" * 100_000


class ChildEcho(RegisteredServer):
    def in_parent(self, message: bytes) -> bytes:
        return same(message)

    @palm.function(process=True)
    def in_child(self, message: bytes) -> bytes:
        return same(message)


class Burn(ButterflyServer):
    def burn(self, message: bytes) -> bytes:
        work()
        return same(message)


class Spread(ButterflyServer):
    def echo(self, message: bytes) -> bytes:
        return same(message)


class Nap(ButterflyServer):
    def nap(self, message: bytes) -> bytes:
        sleep(WORK_S)
        return same(message)
