"""The server of the model of nightly jobs. An order's `fate` selects what happens to it, and `place` its partition."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import date
from typing import Any

import palm

SOLD, FILTERED, FAILS, MISFIT = "sold", "drop", "fail", "long"
"""The fates. A `MISFIT` gives a result whose column `name` cannot be in a folder's name."""

NAMES = [
    *("tea", "Tea", "../x", "a/b", "a=b", "%20", " ", "a b", "..", ".hidden", "_SUCCESS", "café", "日本", "007"),
    *("a\\b", "a:b?", "*", "[1]", "{id}", "two\nlines", "100%", "a+b", "null", None),
]
NUMBERS = [0, -1, 7, 2**40, None]
DAYS = [date(2026, 12, 29), date(2026, 12, 30), date(1999, 1, 1), None]
TOO_LONG = "é" * 200


@dataclass
class Order:
    id: int
    place: int
    fate: str


@dataclass
class FlatSale:
    """A result that a direct job writes without JSON."""

    id: int
    writer: str
    name: str
    is_open: bool


@dataclass
class Sale:
    id: int
    writer: str
    name: str | None
    is_open: bool
    number: int | None
    day: date | None


COLUMNS = {"flat": ["name", "is_open"], "typed": ["name", "is_open", "number", "day"], "untyped": ["name", "is_open"]}
"""The columns by which each function's results can be partitioned."""


def sale_of(function: str, order: Order, writer: str) -> dict[str, Any]:
    """Return the columns that a function gives for an order that it sells."""
    name = TOO_LONG if order.fate == MISFIT else NAMES[order.place]
    if name is None and function != "typed":
        name = "unknown"
    sale = {"id": order.id, "writer": writer, "name": name, "is_open": order.place % 2 == 0}
    if function == "typed":
        sale |= {"number": NUMBERS[order.place % len(NUMBERS)], "day": DAYS[order.place % len(DAYS)]}
    return sale


class Shop(palm.RegisteredServer):
    """Each result names the job that wrote it. Orders fail until a job has the header `fixed`."""

    def flat(self, order: Order) -> FlatSale | None:
        sale = self._sell("flat", order)
        return sale and FlatSale(**sale)

    def typed(self, order: Order) -> Sale | None:
        sale = self._sell("typed", order)
        return sale and Sale(**sale)

    def untyped(self, order: Order) -> dict | None:
        return self._sell("untyped", order)

    def copy(self, row: dict) -> dict:
        return row

    def _sell(self, function: str, order: Order) -> dict[str, Any] | None:
        headers = self.message.headers
        if order.fate == FAILS and "fixed" not in headers:
            raise ValueError(f"order {order.id} is unlucky")
        if order.fate == FILTERED:
            return None
        return sale_of(function, order, headers["writer"])
