"""The crashing server of fragile.py without a leader, for use as a later stage of a route."""

import os

import palm
from palm import RegisteredServer, run_server


class Frail(RegisteredServer):
    def measure(self, message: bytes) -> bytes:
        """Return the message's length. An empty message kills the process."""
        if not message:
            os._exit(70)
        return b"%d" % len(message)


class Sturdy(Frail):
    """The same function in a child process. A crash then kills only the child, and the instance keeps running."""

    @palm.function(process=True)
    def measure(self, message: bytes) -> bytes:
        return super().measure(message)


if __name__ == "__main__":
    run_server(Frail, "frail")
