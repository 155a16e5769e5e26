"""A server that returns a row with every column type, once for each way to hint a function."""

from collections.abc import Iterator
from dataclasses import make_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from uuid import UUID

import pydantic

from palm import RegisteredServer

COLUMNS = {
    "flag": bool,
    "count": int,
    "ratio": float,
    "amount": Decimal,
    "name": str,
    "data": bytes,
    "day": date,
    "clock": time,
    "local": datetime,
    "instant": datetime,
    "span": timedelta,
    "token": UUID,
    "prices": list[Decimal],
    "document": dict,
    "documents": list[dict],
}

Record = make_dataclass("Record", [("id", int), *((name, hint | None) for name, hint in COLUMNS.items())])
Model = pydantic.create_model("Model", id=int, **{name: hint | None for name, hint in COLUMNS.items()})


class Rows(RegisteredServer):
    def unhinted(self, row):
        return row

    def mapping(self, row: dict) -> dict:
        return row

    def each(self, rows: list[dict]) -> Iterator[dict]:
        yield from rows

    def record(self, row: Record) -> Record:
        return row

    def model(self, row: Model) -> Model:
        return row
