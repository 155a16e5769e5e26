"""Servers whose races need earlier calls, or are in a server that they call."""

import json
import time
from contextlib import contextmanager

import palm


class Refused(palm.ApplicationError):
    status = 409


class Locking(palm.RegisteredServer):
    """A lock that is named after an argument protects nothing that calls with other arguments share."""

    has_one_lock = False

    @contextmanager
    def _locked(self, name):
        key = "lock" if self.has_one_lock else f"lock/{name}"
        while not self.store.put_if_absent(key, b""):
            time.sleep(0.25)
        try:
            yield
        finally:
            self.store.delete(key)


class Hall(Locking):
    @palm.rpc
    def buy(self, buyer: str) -> None:
        with self._locked(buyer):
            sold = self.store.list("seat/")
            if len(sold) >= 3 or f"seat/{buyer}" in sold:
                raise Refused
            self.store.put(f"seat/{buyer}", b"")


class OpenHall(palm.RegisteredServer):
    @palm.rpc
    def buy(self, buyer: str) -> None:
        self.store.put(f"seat/{buyer}", b"")


class Users(Locking):
    @palm.rpc
    def register(self, user: str, request: str = "") -> None:
        self.store.put_if_absent(f"user/{user}", b"")

    @palm.rpc
    def rename(self, user: str, name: str, request: str = "") -> None:
        with self._locked(user):
            names = {key: self.store.get(key) for key in self.store.list("user/")}
            if f"user/{user}" not in names or name.encode() in names.values():
                raise Refused
            self.store.put(f"user/{user}", name.encode())


class Numbers(palm.RegisteredServer):
    is_atomic = False

    @palm.rpc
    def assign(self, document: str) -> int:
        while True:
            old = self.store.get("series")
            series = json.loads(old or "[]")
            if document in series:
                return series.index(document) + 1
            new = json.dumps([*series, document]).encode()
            if not self.is_atomic:
                self.store.put("series", new)
            elif not self.store.compare_and_set("series", old, new):
                continue
            return len(series) + 1


class Invoices(palm.RegisteredServer):
    @palm.rpc
    def issue(self, name: str) -> int:
        return self.call("numbers.assign", {"document": name}, returns=int)
