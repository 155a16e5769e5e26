"""Non-blocking stdout and stderr for a server process.

Writing output can go wrong in three ways: the reading program has exited (`| head`), the reading program lets the pipe
fill up, or the stream was closed from the start (`2>&-`). The server must not block in any of these cases, because it
has to keep sending heartbeats to its peers.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
from queue import SimpleQueue
from typing import Any, Final

from palm.core.text.printable import log_text
from palm.process.json_lines import JsonLines

MAX_PENDING_TEXTS: Final = 10_000
"""The maximum number of writes to the terminal that may wait in the queue while nothing reads this process's output.
Further writes are dropped.
"""

FLUSH_TIMEOUT_S: Final = 0.5


class BackgroundStream:
    """An output stream whose `write` method never blocks once `begin` has been called, because a background thread does
    the writing.
    """

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._pid = 0
        """The PID of the process in which the background writer thread runs, or 0 if the thread has not been
        started.
        """
        self._pending: SimpleQueue[str | threading.Event] = SimpleQueue()
        self._dropped = 0
        """The number of writes that were dropped."""

    def begin(self) -> None:
        self._pid = os.getpid()
        threading.Thread(target=self._write_pending, name="palm-output", daemon=True).start()

    def write(self, text: str) -> None:
        if os.getpid() != self._pid:
            self._write(text)  # before `begin`, or in a forked child, there is no writer thread
        elif self._pending.qsize() < MAX_PENDING_TEXTS:
            self._pending.put(text)
        else:
            self._dropped += 1

    def flush(self) -> None:
        """Do nothing, because flushing could block."""

    def flush_output(self) -> None:
        """Wait briefly for pending output to be written. Call this before the process exits."""
        if os.getpid() == self._pid:
            done = threading.Event()
            self._pending.put(done)
            done.wait(FLUSH_TIMEOUT_S)

    def _write_pending(self) -> None:
        while True:
            text = self._pending.get()
            if isinstance(text, threading.Event):
                text.set()
                continue
            self._write(text)
            if self._dropped and self._pending.empty():
                dropped, self._dropped = self._dropped, 0
                self._write(
                    _format_line(
                        f"palm: {dropped} lines were dropped because the output was not being read", logging.WARNING
                    )
                )

    def _write(self, text: str) -> None:
        remaining = memoryview(text.encode(errors="backslashreplace"))
        try:
            while remaining:
                remaining = remaining[os.write(self._fd, remaining) :]
        except OSError:
            pass  # the reader has gone


_STDOUT, _STDERR = BackgroundStream(1), BackgroundStream(2)

_JSON = JsonLines()
_is_json = False


def say(line: str, level: int = logging.INFO) -> None:
    """Print a status line on stderr, with control characters escaped. stdout is reserved for machine-readable
    output.
    """
    _STDERR.write(_format_line(line, level))


def announce(line: str) -> None:
    """Print a line on stdout, for another program that may be waiting to read it."""
    _STDOUT.write(_format_line(line, logging.INFO))


def print_json(*, has_extras: bool = False) -> None:
    """Print and log everything as JSON from now on. With `has_extras`, that includes the records' `extra=` fields."""
    global _is_json
    _is_json = True
    _JSON.has_extras = has_extras
    for handler in _terminal_handlers():
        handler.setFormatter(_JSON)


def identify(server: str, instance: str = "") -> None:
    """Set the server name and instance ID that JSON log lines include."""
    _JSON.server, _JSON.instance = server, instance


def _format_line(line: str, level: int) -> str:
    if not _is_json:
        return f"{log_text(line)}\n"
    message = line.removeprefix("palm: ")
    return f"{_JSON.format(logging.LogRecord('palm', level, '', 0, message, None, None))}\n"


def print_in_background() -> None:
    """Move terminal output to background threads, so that printing status lines and logging no longer block the
    process.
    """
    _STDOUT.begin()
    _STDERR.begin()
    for handler in _terminal_handlers():
        handler.setStream(_STDOUT if handler.stream is sys.stdout else _STDERR)


def _terminal_handlers() -> list[logging.StreamHandler[Any]]:
    return [
        handler
        for handler in logging.getLogger().handlers
        if type(handler) is logging.StreamHandler and handler.stream in (sys.stdout, sys.stderr)
    ]


def flush_output() -> None:
    for stream in (_STDOUT, _STDERR):
        stream.flush_output()
