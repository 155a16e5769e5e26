"""The rows and the Python functions that every system runs in the benchmarks of file jobs.

Spark's workers import this module, so it does not import PALM.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass
class Order:
    id: int
    customer: str
    quantity: int
    cents: int
    note: str


@dataclass
class Invoice:
    id: int
    customer: str
    total: int
    note: str


def invoice_for(order: Order) -> Invoice:
    return Invoice(order.id, order.customer, order.quantity * order.cents, order.note.upper())


def amounts_of(order: Order) -> list[tuple[str, int]]:
    return [(order.customer, order.quantity * order.cents)]


def add(first: int, second: int) -> int:
    return first + second
