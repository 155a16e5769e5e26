"""The server for the tests of tasks on real processes. It appends the id of each run to a file that outlives it."""

import os
import time
from pathlib import Path

import palm


class Ledger(palm.RegisteredServer):
    def square(self, number: int) -> int:
        time.sleep(0.02)
        with open(os.environ["LEDGER"], "a") as file:
            file.write(f"{self.message.id}\n")
        return number * number

    @palm.function(retries=1, backoff=0.01)
    def read(self, path: str) -> str:
        return Path(path).read_text()

    def later(self, number: int) -> str:
        return self.enqueue("ledger.square", number).id

    def header(self, name: str) -> str | None:
        return self.message.headers.get(name)
