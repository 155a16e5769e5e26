"""Servers with a classic bug each, and their fixes. Three more kinds are in examples/testing/shop.py."""

import asyncio
import json
import sqlite3
import time
import urllib.request

from palm import ReduceServer, RegisteredServer


class Balance(RegisteredServer):
    """Read, modify, write."""

    def deposit(self, amount: int) -> int:
        self.store.put("balance", b"%d" % (int(self.store.get("balance") or 0) + amount))
        return amount

    def balance(self, _: str) -> int:
        return int(self.store.get("balance"))


class FixedBalance(RegisteredServer):
    def deposit(self, amount: int) -> int:
        self.store.put(f"deposits/{self.message.job}/{self.message.sequence}", b"%d" % amount)
        return amount

    def balance(self, _: str) -> int:
        return sum(int(self.store.get(key)) for key in self.store.list("deposits/"))


class Seats(RegisteredServer):
    """Check, await, act."""

    def __init__(self, path):
        self.sql = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
        self.sql.execute("CREATE TABLE IF NOT EXISTS bookings (seat, guest)")

    async def book(self, guest: str) -> bool:
        if not self.sql.execute("SELECT 1 FROM bookings WHERE seat = 1").fetchall():
            await asyncio.sleep(0.01)
            self.sql.execute("INSERT INTO bookings VALUES (1, ?)", [guest])
        return bool(self.sql.execute("SELECT 1 FROM bookings WHERE guest = ?", [guest]).fetchall())


class FixedSeats(Seats):
    async def book(self, guest: str) -> bool:
        await asyncio.sleep(0.01)
        self.sql.execute("INSERT INTO bookings SELECT 1, ? WHERE NOT EXISTS (SELECT 1 FROM bookings)", [guest])
        return bool(self.sql.execute("SELECT 1 FROM bookings WHERE guest = ?", [guest]).fetchall())


class Guests(Seats):
    """Like `Seats`, but each message has a row of its own."""

    async def book(self, guest: str) -> bool:
        if not self.sql.execute("SELECT 1 FROM bookings WHERE guest = ?", [guest]).fetchall():
            await asyncio.sleep(0.01)
            self.sql.execute("INSERT INTO bookings VALUES (NULL, ?)", [guest])
        return True


CACHE = {}


class Settings(RegisteredServer):
    """A cache in a global variable, which only the writing process invalidates."""

    max_age_s = float("inf")

    def change(self, colour: str) -> str:
        self.store.put("colour", colour.encode())
        CACHE.clear()
        return colour

    def read(self, key: str) -> bytes:
        if key not in CACHE or time.monotonic() - CACHE[key][0] > self.max_age_s:
            CACHE[key] = time.monotonic(), self.store.get(key)
        return CACHE[key][1]


class FixedSettings(Settings):
    max_age_s = 1


class Tracking(RegisteredServer):
    """The last write wins, whichever event that is."""

    def update(self, event: tuple[int, str]) -> int:
        self.store.put("status", event[1].encode())
        return event[0]

    def status(self, _: str) -> bytes:
        return self.store.get("status")


class FixedTracking(RegisteredServer):
    def update(self, event: tuple[int, str]) -> int:
        self.store.put(f"status/{event[0]:04}", event[1].encode())
        return event[0]

    def status(self, _: str) -> bytes:
        return self.store.get(self.store.list("status/")[-1])


class Shipping(RegisteredServer):
    """A timeout is taken for a failure."""

    def ship(self, parcel: str) -> bool:
        try:
            self._book_courier(parcel)
        except TimeoutError:
            return False
        return True

    def _book_courier(self, parcel):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        opener.open(urllib.request.Request(f"http://courier/{parcel}", method="PUT"), timeout=3).close()


class FixedShipping(Shipping):
    def ship(self, parcel: str) -> bool:
        while not super().ship(parcel):
            pass
        return True


class Spread(ReduceServer):
    """Subtracts each later value from the first, which depends on the grouping."""

    def combine(self, left: int, right: int) -> int:
        return left - right


class FixedSpread(ReduceServer):
    def combine(self, left: int, right: int) -> int:
        return left + right


class OldProfiles(RegisteredServer):
    def save(self, user: str) -> str:
        self.store.put(user, json.dumps(self._record(user)).encode())
        return user

    def name(self, user: str) -> str:
        return json.loads(self.store.get(user))["name"]

    def _record(self, user):
        return {"name": user}


class Profiles(OldProfiles):
    """Reads both formats, but writes one that the old version cannot read."""

    def name(self, user: str) -> str:
        record = json.loads(self.store.get(user))
        return record.get("display_name") or record["name"]

    def _record(self, user):
        return {"display_name": user}


class FixedProfiles(Profiles):
    def _record(self, user):
        return {"display_name": user, "name": user}
