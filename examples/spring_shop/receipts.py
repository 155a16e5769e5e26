"""The Python server that runs the tasks which the Spring application enqueues."""

from dataclasses import dataclass
from datetime import datetime

from palm import RegisteredServer


@dataclass
class Order:
    item: str
    count: int
    pickup: datetime


class Receipts(RegisteredServer):
    def write(self, order: Order) -> str:
        return f"{order.count} x {order.item}, ready on {order.pickup:%Y-%m-%d at %H:%M}"
