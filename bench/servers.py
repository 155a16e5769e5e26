"""The servers of the benchmarks.

`Bench`, `Apart` and `Spread` do no work, so that only PALM's overhead is measured. `Burn` uses CPU, and `Nap` sleeps.
"""

from __future__ import annotations

from time import sleep

import palm
from bench.butterfly import WORK_S, work
from palm import ButterflyServer, RegisteredServer


class Bench(RegisteredServer):
    def echo(self, message: bytes) -> bytes:
        return message

    def large(self, message: bytes) -> bytes:
        return b"x" * 100_000


class Apart(RegisteredServer):
    def here(self, message: bytes) -> bytes:
        return message

    @palm.function(process=True)
    def there(self, message: bytes) -> bytes:
        return message


class Burn(ButterflyServer):
    def burn(self, message: bytes) -> bytes:
        work()
        return message


class Spread(ButterflyServer):
    def echo(self, message: bytes) -> bytes:
        return message


class Nap(ButterflyServer):
    def nap(self, message: bytes) -> bytes:
        sleep(WORK_S)
        return message
