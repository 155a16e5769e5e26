"""Servers for the scenarios about health checks and timeouts."""

import socket
import time

import palm
from palm import RegisteredServer


class Shop(RegisteredServer):
    """The instance on host `one` has no database from 3 s to 8 s after its start."""

    def on_start(self):
        self.started_at = time.monotonic()

    def _seconds_without_database(self):
        age = time.monotonic() - self.started_at
        return age - 3 if socket.gethostname() == "one" and 3 < age < 8 else 0

    @palm.health_check(interval=0.5)
    def database(self):
        return not self._seconds_without_database()

    def price(self, message):
        if self._seconds_without_database() > 1:  # a cache covers the first second
            raise ConnectionError("the database is gone")
        return message


class Front(RegisteredServer):
    def check(self, message):
        return message


class Pages(RegisteredServer):
    @palm.function(timeout=1)
    def silent(self, message):
        time.sleep(1e6)  # like a socket without a timeout

    @palm.function(timeout=1)
    def fetch(self, message):
        return message

    @palm.function(timeout=0.2, retries=2, retry_on=TimeoutError)
    def flaky(self, message):
        if int(message) % 10 == 0 and self.message.tries == 1:
            time.sleep(0.5)
        return message
