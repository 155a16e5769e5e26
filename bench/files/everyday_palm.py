"""The server of the benchmark `everyday`, with a function for each workload."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import date, datetime
from decimal import Decimal
from typing import Any

import pandas

import palm
from bench.files import everyday_functions as functions
from bench.files.everyday_functions import Bill, Booking, Meal, Rating, Review, Stay


class Hotel(palm.RegisteredServer):
    @palm.rpc
    def rpc(
        self, id: int, guest: str, arrival: date, booked_at: datetime, rate: Decimal, nights: int, voucher: str | None
    ) -> Bill:
        return functions.bill_for(id, guest, arrival, booked_at, rate, nights, voucher)

    def record(self, booking: Booking) -> Bill:
        return functions.bill_booking(booking)

    def model(self, review: Review) -> Rating:
        return functions.rate_review(review)

    def generator(self, stay: Stay) -> Iterator[Meal]:
        yield from functions.meals_of(stay)

    def dicts(self, search: dict[str, Any]) -> dict[str, Any]:
        return functions.summarize(search)

    def frames(self, stays: pandas.DataFrame) -> pandas.DataFrame:
        return functions.price_stays(stays)
