"""A server that runs on every release, and appends the trace id and the user that it sees to each payload."""

from palm import RegisteredServer


class Stamp(RegisteredServer):
    def stamp(self, payload: bytes) -> bytes:
        user = getattr(self.message, "headers", {}).get("user", "-")
        return payload + f"{self.message.trace.hex()} {user},".encode()
