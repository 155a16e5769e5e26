"""A server that stores its payloads, for `newcomer.yaml`."""

from palm import RegisteredServer


class Notes(RegisteredServer):
    def keep(self, message: bytes) -> bytes:
        self.store.put(message.decode(), message)
        return message

    def look(self, message: bytes) -> bytes:
        """Assert that the payload was stored."""
        assert self.store.get(message.decode()) == message
        return message
