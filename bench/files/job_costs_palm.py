"""The servers of the benchmarks `job_costs` and `shipped_small`. The previous release runs them too."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import palm


@dataclass
class Order:
    id: int
    cents: int


class Billing(palm.RegisteredServer):
    def bill(self, order: Order) -> Order:
        return Order(order.id, 2 * order.cents)

    @palm.function(retries=3)
    def bill_with_retries(self, order: Order) -> Order:
        return Order(order.id, 2 * order.cents)

    def bill_slowly(self, order: Order) -> Order:
        time.sleep(0.002)
        return self.bill(order)

    def fail(self, order: Order) -> Order:
        raise ValueError(f"order {order.id} has no address")


class GuardedBilling(Billing):
    @palm.middleware
    def guard(self, call: Any) -> Iterator[None]:
        yield
