"""A server that keeps large values, for `slow-link.yaml`."""

from palm import RegisteredServer

VALUE_BYTES = 4_000_000


class Archive(RegisteredServer):
    def keep(self, message: bytes) -> bytes:
        self.store.put(message.decode(), bytes(VALUE_BYTES))
        return message

    def look(self, message: bytes) -> bytes:
        """Assert that the value stored under this key is complete."""
        value = self.store.get(message.decode())
        assert value is not None and len(value) == VALUE_BYTES
        return message
