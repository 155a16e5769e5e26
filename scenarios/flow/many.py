"""A server that yields thousands of results per message, for `many-results.yaml`."""

from collections.abc import Iterator

from palm import RegisteredServer


class Many(RegisteredServer):
    def split(self, message: bytes) -> Iterator[bytes]:
        for number in range(40_000):
            yield b"%d" % number

    def take(self, message: bytes) -> bytes:
        return message
