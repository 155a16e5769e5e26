"""A server that crashes on a bad message, as a native library might. PALM turns that message into a dead letter."""

import os

from palm import ButterflyServer, run_server


class Fragile(ButterflyServer):
    def measure(self, message: bytes) -> bytes:
        """Return the message's length. An empty message kills the process."""
        if not message:
            os._exit(70)
        return b"%d" % len(message)


if __name__ == "__main__":
    run_server(Fragile, "fragile")
