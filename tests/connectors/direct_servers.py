"""The servers of the tests of direct jobs. An order's quantity selects what its function does."""

from __future__ import annotations

import asyncio
import csv
import io
import os
import time
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

import palm

RAISES, DROPPED, ODD, FLAKY = 13, 14, 15, 16
POISON = 666


@dataclass
class Order:
    id: int
    customer: str
    quantity: int
    price: float
    note: str


@dataclass
class Invoice:
    id: int
    total: float
    note: str | None
    place: str


@dataclass
class Entry:
    id: int
    amount: Decimal
    at: datetime | None
    tags: list[str]


@dataclass
class Total:
    customer: str
    ids: str


class Shop(palm.RegisteredServer):
    def bill(self, order: Order) -> Invoice | None:
        if order.quantity == POISON:
            os._exit(1)
        if order.quantity == RAISES and not os.path.exists(self.message.headers.get("fixed", "")):
            raise ValueError(f"order {order.id} is unlucky")
        place = f"{self.message.record.file}:{self.message.record.line}"
        if order.quantity == ODD:
            odd = [(float("nan"), "a"), (1.0, "\ud800"), (3, None), ("text", "a"), (True, "a"), (0.5, 7)]
            return Invoice(order.id, *odd[order.id % len(odd)], place)
        return None if order.quantity == DROPPED else Invoice(order.id, order.quantity * order.price, order.note, place)

    def items(self, order: Order) -> Iterator[Order]:
        for number in range(order.id % 3):
            yield Order(order.id, order.customer, order.quantity, order.price, f"{order.note}{number}")

    def book(self, order: Order) -> Entry:
        at = datetime(2024, 1, 1, tzinfo=UTC) if order.quantity == ODD else None
        return Entry(order.id, Decimal(order.quantity) / 4, at, order.note.split())

    @palm.function(retries=2, backoff=0.01, concurrency=4)
    async def flaky(self, order: Order) -> Invoice:
        await asyncio.sleep(0.01 * (order.id % 3))
        if order.quantity == RAISES or order.quantity == FLAKY and self.message.tries == 1:
            raise ValueError(f"order {order.id} is unlucky")
        return Invoice(order.id, order.price, order.note, self.message.headers["shop"])

    @palm.function(batch=5)
    def several(self, orders: list[Order]) -> list[Invoice | Exception]:
        return [KeyError(one.id) if one.quantity == RAISES else Invoice(one.id, 0.0, one.note, "") for one in orders]

    def count(self, chunk: bytes) -> dict[str, int]:
        return {"lines": len(list(csv.reader(io.StringIO(chunk.decode("latin-1").replace("\0", ""), newline=""))))}

    def echo(self, payload: bytes) -> bytes:
        return payload

    def slow(self, order: Order) -> Invoice:
        time.sleep(0.005)
        return Invoice(order.id, 0.0, None, self.message.id)


def total_of(customer: str, ids: str) -> Total | None:
    if customer == "broken":
        raise ValueError("no total")
    return None if customer == "c0" else Total(customer, ids)


class Totals(palm.MapReduceServer):
    def map(self, order: Order) -> Iterator[tuple[str, str]]:
        if order.quantity == POISON:
            os._exit(1)
        yield order.customer, f"{order.id},"
        if order.quantity == RAISES:
            raise ValueError(f"order {order.id} is unlucky")
        if order.quantity == ODD:
            yield [("\ud800", ""), ("c1", 1), ["c2", "list,"], ("c3",)][order.id % 4]

    def join(self, one: str, other: str) -> str:
        return one + other  # shows the order of the values

    @palm.function(finish=total_of)
    def finished(self, one: str, other: str) -> str:
        return one + other


class Lists(palm.MapReduceServer):
    def map(self, order: Order) -> list[tuple[tuple[str, bool], list[int]]]:
        return [((order.customer, order.id % 2 == 0), [order.id])]

    def join(self, one: list[int], other: list[int]) -> list[int]:
        return one + other


@dataclass
class Payment:
    id: int
    quantity: int
    day: date
    amount: Decimal | None


class Payments(palm.RegisteredServer):
    """Its rows need decoding, and its results are flat."""

    def settle(self, payment: Payment) -> Payment | None:
        return self._settle(payment.id, payment.quantity, payment.day, payment.amount)

    @palm.rpc
    def arguments(self, id: int, quantity: int, day: date, amount: Decimal | None = None) -> Payment | None:
        return self._settle(id, quantity, day, amount)

    def instalments(self, payment: Payment) -> Iterator[Payment]:
        for number in range(payment.id % 3):
            quantity = payment.quantity if number else 0  # so that an ordinary result comes before an odd one
            if instalment := self._settle(payment.id, quantity, payment.day, payment.amount):
                yield instalment

    def _settle(self, id: int, quantity: int, day: date, amount: Decimal | None) -> Payment | None:
        if quantity == RAISES and not os.path.exists(self.message.headers.get("fixed", "")):
            raise ValueError(f"payment {id} is unlucky")
        if quantity == DROPPED:
            return None
        if quantity == ODD:
            odd = [(day, Decimal("NaN")), (day, 3), ("2024-01-02", amount), ("soon", amount), (None, amount)]
            return Payment(id, quantity, *odd[id % len(odd)])
        return Payment(id, quantity, day + timedelta(quantity), amount and amount * quantity)
