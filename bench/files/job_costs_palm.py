"""The server of the benchmark `job_costs`. The previous release runs it too."""

from __future__ import annotations

import time
from dataclasses import dataclass

import palm


@dataclass
class Order:
    id: int
    cents: int


class Billing(palm.RegisteredServer):
    def bill(self, order: Order) -> Order:
        return Order(order.id, 2 * order.cents)

    def bill_slowly(self, order: Order) -> Order:
        time.sleep(0.002)
        return self.bill(order)

    def fail(self, order: Order) -> Order:
        raise ValueError(f"order {order.id} has no address")
