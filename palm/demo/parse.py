"""The demo's server that parses Python source files. You can also start it on its own with `palm run`."""

from palm import RegisteredServer, run_server
from palm.demo.work import outline


class Parser(RegisteredServer):
    """Extracts the functions and branches from Python source code."""

    def outline(self, message: bytes) -> bytes:
        return outline(message)


if __name__ == "__main__":
    run_server(Parser, "parse", ["outline"])
