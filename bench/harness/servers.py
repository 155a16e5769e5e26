"""The servers of the benchmarks.

`Bench` only calls a helper, so that only PALM's overhead is measured. `Burn` uses CPU.
"""

from __future__ import annotations

from bench.messages.butterfly import work
from palm import ButterflyServer, RegisteredServer


def same(message: bytes) -> bytes:
    """Stand in for the helpers that real functions call."""
    return message


class Bench(RegisteredServer):
    def echo(self, message: bytes) -> bytes:
        return same(message)

    def large(self, message: bytes) -> bytes:
        return b"x" * 100_000


class Burn(ButterflyServer):
    def burn(self, message: bytes) -> bytes:
        work()
        return same(message)
