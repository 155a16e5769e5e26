"""The servers of the manual's Kafka examples, taken from its pages, and one for typed rows."""

import os
import re
import time
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from pathlib import Path

import palm
from palm import Kafka, KeyedServer, TimedServer, Window, WindowedServer  # noqa: F401  # the examples use them

DOCS = Path(__file__).parents[2] / "docs"

exec(re.search(r"```python\n(.*?)\nclicks = ", (DOCS / "streams.md").read_text(), re.DOTALL)[1])
exec(re.search(r"```python\n(@dataclass\nclass Trip:.*?)\nrides, ", (DOCS / "streams.md").read_text(), re.DOTALL)[1])
Trips.idle = 1000  # noqa: F821  # it is in the example. No topic may become idle on a slow machine.
exec(re.search(r"```py\n(class Relay.*?)```", (DOCS / "sources-and-sinks.md").read_text(), re.DOTALL)[1])


@dataclass
class Payment:
    account: bytes
    amount: Decimal
    count: int
    at: datetime


class Payments(KeyedServer):
    def key(self, payment: Payment) -> bytes:
        return payment.account

    def copy(self, state: None, payment: Payment) -> tuple[None, Payment]:
        return None, payment


class Totals(palm.MapReduceServer):
    def map(self, update: dict) -> list[tuple[int, int]]:
        assert os.path.exists(update["gate"])
        return [(update["key"], 1)]

    @palm.function(finish=lambda key, count: {"key": key, "n": count})
    def add(self, one: int, other: int) -> int:
        return one + other


class Updates(palm.RegisteredServer):
    @palm.function(concurrency=8)
    def row(self, update: dict) -> dict:
        """Delay the update, or fail until its gate file exists."""
        assert update["pace"] != "fails" or os.path.exists(update["gate"])
        time.sleep(0.2 if update["pace"] == "slow" else 0)
        return update

    @palm.function(concurrency=8)
    def record(self, update: dict) -> bytes:
        return palm.Kafka.record(self.row(update), key=update["key"])
