"""The server for the tests of tasks on real processes. It appends the id of each run to a file that outlives it."""

import os
import time
from datetime import datetime
from pathlib import Path

import palm


class Ledger(palm.RegisteredServer):
    def square(self, number: int) -> int:
        """Wait while the ledger has as many lines as the number in the file `limit` beside it, if there is one.

        Meanwhile, keep creating the file `waiting-PID`.
        """
        ledger = Path(os.environ["LEDGER"])
        limit = ledger.with_name("limit")
        while limit.exists() and len(ledger.read_text().split()) >= int(limit.read_text() or 0):
            ledger.with_name(f"waiting-{os.getpid()}").touch()
            time.sleep(0.05)
        with ledger.open("a") as file:
            file.write(f"{self.message.id}\n")
        return number * number

    @palm.function(retries=1, backoff=0.01)
    def read(self, path: str) -> str:
        return Path(path).read_text()

    def later(self, number: int) -> str:
        return self.enqueue("ledger.square", number).id

    def isoformat(self, at: datetime) -> str:
        return at.isoformat()

    def header(self, name: str) -> str | None:
        return self.message.headers.get(name)
