"""Orders are checked by any free instance, and then recorded in the order sent."""

from __future__ import annotations

from palm import RegisteredServer, SinkServer


class Check(RegisteredServer):
    def order(self, order: bytes) -> bytes:
        return order


class Ledger(SinkServer):
    join = "order"

    def write(self, order: bytes) -> bytes:
        return order
