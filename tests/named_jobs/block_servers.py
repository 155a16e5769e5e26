"""The server of the tests of blocks. Each function returns its row's id and record, so that these are compared too."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Any

import pydantic
import wrapt

import palm

RAISES, DROPPED, FLAKY, ODD, POISON, SLOW, LONGER, REQUEST = range(90, 98)
"""The numbers of nights with a special effect."""


@dataclass
class Stay:
    id: int
    guest: str
    nights: int
    rate: Decimal | None
    day: date


@dataclass
class PlainStay:
    id: int
    guest: str
    nights: int


@dataclass
class Bill:
    id: int
    guest: str
    amount: Decimal | None
    day: date
    origin: str


class StayModel(pydantic.BaseModel):
    id: int
    guest: str
    nights: int
    rate: Decimal | None
    day: date


class BillModel(pydantic.BaseModel):
    id: int
    guest: str
    amount: Decimal | None
    day: date
    origin: str


GUEST = ContextVar("guest", default="")


@wrapt.decorator
def with_guest(wrapped, instance, args, kwargs):
    """Runs before the generator exists, although `inspect` takes the method for a generator function."""
    if args[0].nights == 0:
        GUEST.set(args[0].guest)
    return wrapped(*args, **kwargs)


class Hotel(palm.RegisteredServer):
    def record(self, stay: Stay) -> Bill | None:
        return self._bill(stay)

    def plain(self, stay: PlainStay) -> Bill | None:
        return self._bill(Stay(stay.id, stay.guest, stay.nights, Decimal(2), date(2026, 1, 1)))

    @palm.rpc
    def arguments(self, id: int, guest: str, nights: int, rate: Decimal | None, day: date) -> Bill | None:
        return self._bill(Stay(id, guest, nights, rate, day))

    def model(self, stay: StayModel) -> BillModel | None:
        bill = self._bill(Stay(**vars(stay)))
        return bill and BillModel(**vars(bill))

    def generator(self, stay: Stay) -> Iterator[Bill]:
        if bill := self._bill(stay):
            yield from [bill] * (stay.nights % 3)

    def untyped(self, stay: dict[str, Any]) -> dict[str, Any]:
        self._misbehave(int(stay["nights"]))
        return stay | {"origin": self._origin()}

    def job_of(self, stay: PlainStay) -> str:
        assert palm.log_fields()["job"] == f"{self.message.client}/{self.message.job}"
        return f"{self.message.job} {self.message.sequence}"

    def text(self, stay: Stay) -> str:
        return f"{self._bill(stay)}"

    @palm.function(retries=2, backoff=0.05)
    def retried(self, stay: Stay) -> Bill | None:
        return self._bill(stay)

    @palm.function(retries=2, backoff=0.001)
    def retried_untyped(self, stay: PlainStay) -> dict[str, Any]:
        self._misbehave(stay.nights)
        return {"id": stay.id, "origin": self._origin()}

    @palm.function(retries=1, backoff=10)
    def retried_later(self, stay: Stay) -> Bill | None:
        return self._bill(stay)

    def until_cancelled(self, stay: PlainStay) -> PlainStay:
        while stay.nights == SLOW and not self.message.cancelled:
            time.sleep(0.05)
        return stay

    @with_guest
    def decorated(self, stay: Stay) -> Iterator[PlainStay]:
        yield PlainStay(stay.id, GUEST.get(), stay.nights)

    @palm.function(retries=1, backoff=0.05)
    async def coroutine(self, stay: Stay) -> Bill | None:
        return self._bill(stay)

    @palm.function(batch=8)
    def batched(self, stays: list[PlainStay]) -> list[PlainStay]:
        return stays

    @palm.function(timeout=60)
    def with_timeout(self, stay: PlainStay) -> PlainStay:
        return stay

    @palm.function(rate="1000000/s")
    def with_rate(self, stay: PlainStay) -> PlainStay:
        return stay

    def repeat_guest(self, stay: PlainStay) -> PlainStay:
        return PlainStay(stay.id, stay.guest * (2000 if stay.id > 1500 else 1), stay.nights)

    def echo(self, stay: PlainStay) -> PlainStay:
        return stay

    def ping(self, message: bytes) -> bytes:
        return message

    def _bill(self, stay: Stay) -> Bill | None:
        self._misbehave(stay.nights)
        if stay.nights == DROPPED:
            return None
        amount = Decimal("NaN") if stay.nights == ODD else stay.rate and stay.rate * stay.nights
        return Bill(stay.id, stay.guest.title(), amount, stay.day, self._origin())

    def _origin(self) -> str:
        message = self.message
        return f"{message.id.rpartition(':')[2]} {message.record.file} {message.record.line} {dict(message.headers)}"

    def _misbehave(self, nights: int) -> None:
        if nights == RAISES or nights == FLAKY and self.message.tries == 1:
            raise ValueError("no room")
        if nights == POISON:
            os._exit(1)
        if nights == SLOW:
            time.sleep(20)
        if nights == LONGER:
            time.sleep(0.0003)
        if nights == REQUEST:
            time.sleep(0.2)


class GuardedHotel(Hotel):
    @palm.middleware
    def guard(self, call: Any) -> Iterator[None]:
        yield


class KeyedHotel(palm.KeyedServer):
    def key(self, stay: PlainStay) -> str:
        return stay.guest

    def count(self, nights: int | None, stay: PlainStay) -> tuple[int, None]:
        return (nights or 0) + stay.nights, None


@dataclass
class TextStay:
    id: int
    guest: str
    nights: str | None


class TextHotel(palm.RegisteredServer):
    """A later version of `Hotel`, whose results have other types."""

    def echo(self, stay: PlainStay) -> TextStay:
        return TextStay(stay.id, stay.guest, "007" if stay.id == 1999 else None)
