"""A pipeline that logs its calls in the folder that its payload names, and fails until that has a file `fixed`."""

from pathlib import Path

import palm


def log(stage, payload):
    folder, _, ticket = payload.decode().partition("|")
    with Path(folder, "log").open("a") as file:
        print(stage + ticket, file=file)
    return Path(folder)


class Desk(palm.RegisteredServer):
    def book(self, payload):
        log("book", payload)
        return payload + b"|7"

    def book_two(self, payload):
        log("book", payload)
        yield payload + b"|7"
        yield payload + b"|8"

    def forward(self, payload):
        return payload

    def confirm(self, payload):
        if not (log("confirm", payload) / "fixed").exists():
            raise ValueError("cannot confirm")
        return b"confirmed"

    @palm.function(at_most_once=True)
    def confirm_once(self, payload):
        return self.confirm(payload)
