"""A generator that can raise partway through. The message then fails, and its earlier results are discarded."""

from palm import RegisteredServer, run_server


class Torn(RegisteredServer):
    def words(self, message: bytes):
        """Yield each word of the line, then raise if the line does not end with a full stop."""
        yield from message.split()
        if not message.rstrip().endswith(b"."):
            raise ValueError(f"the line ends with {message[-20:]!r}")


if __name__ == "__main__":
    run_server(Torn, "torn")
