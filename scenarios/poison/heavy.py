"""A server for `no-registry.yaml`, which suspends the machine when an empty message reaches the mark."""

from palm import ButterflyServer


class Heavy(ButterflyServer):
    def measure(self, message: bytes) -> bytes:
        if not message:
            self.mark("overload")
        return b"%d" % len(message)
