"""Drives the clients in Caller.java and caller.mjs."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager


class Caller:
    """One Java or JavaScript client, which takes payloads and reports outcomes as lines."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self.output = connection.makefile(encoding="utf-8")

    def send(self, lines: list[str]) -> None:
        self._connection.sendall("".join(f"{line}\n" for line in lines).encode())

    def end_input(self) -> None:
        self._connection.shutdown(socket.SHUT_WR)

    def next(self) -> str:
        return self.output.readline().rstrip("\n")

    def rest(self) -> list[str]:
        self.end_input()
        return self.output.read().splitlines()


class CallerProcess:
    """A process that runs any number of clients."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        self.kill = process.kill
        self._port = int(process.stdout.readline())

    @contextmanager
    def start(self, urls: str, mode: str, route: str, *options: str, token: str = "") -> Iterator[Caller]:
        """Start a client. `mode` is "job", "calls" or "stream"."""
        with socket.create_connection(("127.0.0.1", self._port), timeout=120) as connection:
            caller = Caller(connection)
            with caller.output:
                caller.send(["\t".join((urls, token, mode, route, *options))])
                yield caller

    def run(self, urls: str, *words: str, lines: list[str], token: str = "") -> list[str]:
        """Run a client with these payloads, and return its output."""
        with self.start(urls, *words, token=token) as caller:
            caller.send(lines)
            return caller.rest()


@contextmanager
def caller_process(command: list[str]) -> Iterator[CallerProcess]:
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield CallerProcess(process)
        finally:
            process.kill()
