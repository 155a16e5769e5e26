"""Servers for the scenarios about health checks and timeouts."""

import socket
import time

from palm import RegisteredServer
from palm.runtime.user_code.health_checks import health_check


class Shop(RegisteredServer):
    """The instance on host `one` has no database from 3 s to 8 s after its start."""

    def on_start(self):
        self.started_at = time.monotonic()

    def _seconds_without_database(self):
        age = time.monotonic() - self.started_at
        return age - 3 if socket.gethostname() == "one" and 3 < age < 8 else 0

    @health_check(interval=0.5)
    def database(self):
        return not self._seconds_without_database()

    def price(self, message):
        if self._seconds_without_database() > 1:  # a cache covers the first second
            raise ConnectionError("the database is gone")
        return message
