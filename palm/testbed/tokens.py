"""A counting semaphore that limits how often a fault is injected across all processes of a test run.

The semaphore is a pipe with one byte per token, and a process must read a token each time it injects the fault. Reading
a token needs no request to the scenario runner. A process can therefore take a token even while it is running user code
or writing to the registry.
"""

from __future__ import annotations

import fcntl
import os
import struct
import termios


class Tokens:
    """The scenario runner's end of a semaphore that is implemented as a pipe with one byte per token. Child processes
    inherit the pipe's read end, `fd`.
    """

    def __init__(self) -> None:
        self.fd, self._write_fd = os.pipe()
        os.set_blocking(self.fd, False)
        self._released = 0

    def release(self, count: int) -> None:
        self._released += count
        os.write(self._write_fd, b"." * count)

    @property
    def taken(self) -> int:
        """The number of tokens that processes have read from the pipe."""
        remaining = struct.unpack("i", fcntl.ioctl(self.fd, termios.FIONREAD, b"\0" * 4))[0]
        return self._released - int(remaining)

    def revoke_unused(self) -> None:
        """Remove all unused tokens from the pipe."""
        while taken := _read(self.fd, 4096):
            self._released -= len(taken)

    def close(self) -> None:
        os.close(self.fd)
        os.close(self._write_fd)


def take_token(fd: int) -> bool:
    """Take one token from the semaphore's pipe, and return whether one was available. This function is thread-safe and
    never blocks.
    """
    return bool(_read(fd, 1))


def _read(fd: int, count: int) -> bytes:
    try:
        return os.read(fd, count)
    except BlockingIOError:
        return b""
