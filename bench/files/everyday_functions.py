"""The functions of the benchmark `everyday`, which PALM and Spark both call."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Any

import pydantic


@dataclass
class Booking:
    id: int
    guest: str
    arrival: date
    booked_at: datetime
    rate: Decimal
    nights: int
    voucher: str | None


@dataclass
class Bill:
    id: int
    guest: str
    departure: date
    booked_at: datetime
    amount: Decimal
    voucher: str | None


def bill_for(
    id: int, guest: str, arrival: date, booked_at: datetime, rate: Decimal, nights: int, voucher: str | None
) -> Bill:
    return Bill(id, guest, arrival + timedelta(nights), booked_at, rate * nights, voucher and voucher.title())


def bill_booking(row: Booking) -> Bill:
    return bill_for(row.id, row.guest, row.arrival, row.booked_at, row.rate, row.nights, row.voucher)


class Review(pydantic.BaseModel):
    id: int
    guest: str
    stars: int = pydantic.Field(ge=1, le=5)
    weight: float
    booked_at: datetime
    voucher: str | None = None

    @pydantic.field_validator("guest")
    @classmethod
    def tidy_name(cls, name: str) -> str:
        if name.isspace():
            raise ValueError("the name is blank")
        return name.title()


class Rating(pydantic.BaseModel):
    id: int
    guest: str
    is_good: bool
    points: float
    booked_at: datetime
    voucher: str | None


def rate_review(review: Review) -> Rating:
    return Rating(
        id=review.id,
        guest=review.guest,
        is_good=review.stars > 3,
        points=review.stars * review.weight,
        booked_at=review.booked_at,
        voucher=review.voucher,
    )


@dataclass
class Stay:
    id: int
    guest: str
    meals: int
    cents: int
    room: str


@dataclass
class Meal:
    id: int
    number: int
    guest: str
    cents: float


def meals_of(stay: Stay) -> Iterator[Meal]:
    for number in range(stay.meals):
        yield Meal(stay.id, number, stay.guest, stay.cents / stay.meals)


def summarize(search: dict[str, Any]) -> dict[str, Any]:
    place = search["place"]
    return {
        "id": search["id"],
        "guest": search["guest"].title(),
        "budget": search["cents"] / 100,
        "wishes": len(search["wishes"]),
        "place": {"room": place["room"], "is_abroad": place["city"] != "Porto"},
    }


def price_stays(frame: Any) -> Any:
    longer = frame.loc[frame["nights"] >= 2]
    return longer.assign(amount=longer["nights"] * longer["cents"], is_cheap=longer["cents"] < 9000)
