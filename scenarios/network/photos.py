"""A server of large messages, for the scenarios about slow links."""

from palm import RegisteredServer


class Photos(RegisteredServer):
    def turn(self, message: bytes) -> bytes:
        return message[::-1]

    async def render(self, message: bytes) -> bytes:
        """A coroutine, so that no send window slows it down to the pace of the link."""
        return message[:1] * 1_000_000
