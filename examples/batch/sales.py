"""Two servers that check sales records and convert their amounts to euros.

palm run examples/batch/sales.py:Parse examples/batch/sales.py:Enrich
"""

from __future__ import annotations

from dataclasses import dataclass

from palm import RegisteredServer

EUROS_PER_UNIT = {"EUR": 1.0, "USD": 0.9, "GBP": 1.2, "NOK": 0.085}


@dataclass
class Sale:
    order: int
    customer: str
    amount: float
    currency: str


class Parse(RegisteredServer):
    def row(self, row: dict[str, str]) -> Sale:
        """Convert a CSV row, in which every value is a string. An exception fails only this row."""
        return Sale(int(row["order"]), row["customer"].strip(), float(row["amount"]), row["currency"].upper())


class Enrich(RegisteredServer):
    def euros(self, sale: Sale) -> Sale:
        return Sale(sale.order, sale.customer, round(sale.amount * EUROS_PER_UNIT[sale.currency], 2), "EUR")
