"""Generates values for the types of Records.java and Values.java, and corrupts them."""

from __future__ import annotations

import copy
import json
import math
import struct
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from random import Random
from typing import Any
from uuid import UUID

Path = tuple[str | int, ...]


class Generator(Random):
    def all(self) -> dict[str, Any]:
        return {
            "numbers": {
                "flag": self.random() < 0.5,
                **{name: self.integer(bits) for name, bits in (("small", 16), ("medium", 32), ("large", 64))},
                "huge": self.integer(200),
                "single": self.randint(-9999, 9999) / 100,
                "real": self.real(),
                "boxed": self.real(),
                "amount": Decimal(self.integer(80)).scaleb(self.randint(-12, 3)),
            },
            "texts": {
                "text": self.text(),
                "raw": self.randbytes(self.randrange(9)),
                "id": self.uuid(),
                "day": self.time().date(),
                "at": self.time().replace(tzinfo=UTC),
                "size": self.choice(["SMALL", "LARGE"]),
            },
            "names": {"isOpen": True, "getCount": 1, "xAxis": 2, "URL": 3},
            "single": {"value": self.text()},
            "empty": {},
            "list": self.several(self.text),
            "set": list(dict.fromkeys(self.several(lambda: self.integer(64)))),
            "reals": self.several(self.real),
            "rows": self.several(lambda: self.several(lambda: self.integer(32))),
            "words": self.several(self.text),
            "gaps": self.several(lambda: self.choice([None, 7])),
            "byText": dict(self.several(lambda: (self.text(), self.randbytes(3)))),
            "byNumber": dict(self.several(lambda: (self.integer(32), "SMALL"))),
            "byId": dict(self.several(lambda: (self.uuid(), self.time().replace(tzinfo=UTC)))),
            "anything": self.untyped(),
            "note": self.choice([None, self.text()]),
            "next": self.all() if self.random() < 0.2 else None,
        }

    def bean(self) -> dict[str, Any]:
        zone = timezone(timedelta(minutes=self.choice([0, self.randint(-720, 720)])))
        return {
            "id": self.uuid(),
            "count": self.integer(32),
            "times": {
                "local": self.time(),
                "offset": self.time().replace(tzinfo=zone),
                "zoned": self.time().replace(tzinfo=zone),
                "time": self.time().time(),
                "duration": self.duration(),
                "keyed": dict(self.several(lambda: (self.time(), self.duration()))),
                "date": self.time().replace(microsecond=self.randrange(1000) * 1000, tzinfo=UTC),
                "timestamp": self.time().replace(tzinfo=UTC),
                "sqlDate": self.time().date(),
                "sqlTime": self.time().time().replace(microsecond=0),
            },
            "days": {"items": self.several(lambda: self.time().date()), "first": self.time().date()},
            "next": self.bean() if self.random() < 0.2 else None,
        }

    def with_repeated_keys(self, value: Any) -> str:
        """Write a JSON value so that some keys first appear with another value, which the later one replaces."""
        if isinstance(value, list):
            return f"[{','.join(map(self.with_repeated_keys, value))}]"
        if not isinstance(value, dict):
            return json.dumps(value)
        repeated = [key for key in value if self.random() < 0.1]
        first = {key: self.choice([part, self.untyped()]) if key in repeated else part for key, part in value.items()}
        members = [*first.items(), *((key, value[key]) for key in repeated)]
        return "{" + ",".join(f"{json.dumps(key)}:{self.with_repeated_keys(part)}" for key, part in members) + "}"

    def several(self, generate: Any) -> list[Any]:
        return [generate() for _ in range(self.randrange(3))]

    def integer(self, bits: int) -> int:
        limit = 2 ** (bits - 1)
        return self.choice([0, -limit, limit - 1, self.randrange(-limit, limit), self.randint(-99, 99)])

    def real(self) -> float:
        [anything] = struct.unpack("d", self.randbytes(8))
        rounded = round(self.uniform(-9, 9), self.randrange(4)) * 10.0 ** self.randint(-8, 20)
        return self.choice([-0.0, rounded, rounded, anything if math.isfinite(anything) else 0.0])

    def text(self) -> str:
        return "".join(self.choices('ab 1"\\/\n\t\b\x00\x1f\x7fñ\u2028😀', k=self.randrange(6)))

    def uuid(self) -> UUID:
        return UUID(int=self.getrandbits(128))

    def duration(self) -> timedelta:
        unit = self.choice(["days", "minutes", "seconds", "milliseconds", "microseconds"])
        return timedelta(**{unit: self.choice([0, self.randint(-99, 99), self.randint(-(10**6), 10**6)])})

    def time(self) -> datetime:
        return datetime(self.choice([3000, 2030, 4000]), 1, 1) + self.duration() / 2

    def untyped(self) -> Any:
        if self.random() < 0.3:
            return self.choice([self.several(self.untyped), dict(self.several(lambda: (self.text(), self.untyped())))])
        return self.choice([None, True, self.integer(32), self.integer(70), self.real(), self.text()])


def paths_in(value: Any, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield the location of every part of a value, with that part."""
    for step, part in value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ():
        yield (*path, step), part
        yield from paths_in(part, (*path, step))


def replaced(value: Any, path: Path, replacement: Any) -> Any:
    """Return a copy of a value with one part replaced, or deleted if the replacement is `...`."""
    container = result = copy.deepcopy(value)
    for step in path[:-1]:
        container = container[step]
    if replacement is ...:
        del container[path[-1]]
    else:
        container[path[-1]] = replacement
    return result
