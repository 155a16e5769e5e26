"""A server whose errors reveal a password."""

import os
from collections.abc import Iterator

import palm

PASSWORD = "hunter2"


class Vault(palm.RegisteredServer):
    is_locked = False

    def _connect(self) -> None:
        raise ConnectionError(f"no answer from postgres://shop:{PASSWORD}@db for {self.message.id}")

    def open(self, payload: bytes) -> bytes:
        self._connect()

    def spill(self, payload: bytes) -> Iterator[bytes]:
        yield b"first"
        self._connect()

    def relay(self, payload: bytes) -> bytes:
        raise palm.errors.Overloaded(f"the queue of shop:{PASSWORD} is full")

    @palm.function(at_most_once=True)
    def relay_once(self, payload: bytes) -> bytes:
        return self.relay(payload)

    @palm.function(retries=5)
    def insist(self, payload: bytes) -> None:
        raise palm.Retry(f"shop:{PASSWORD} was refused", delay=0.01 if self.message.tries < 3 else 3600)

    def garble(self, payload: bytes) -> bytes:
        return os  # PALM's error for this result names the file

    def count(self, number: int) -> int:
        raise palm.ApplicationError("no such box", status=404, details=[number])

    def lock(self, payload: bytes) -> bytes:
        self.is_locked = True
        return b""

    @palm.health_check(interval=0.1)
    def database(self) -> None:
        if self.is_locked:
            raise ConnectionError(f"shop:{PASSWORD} is locked out")
