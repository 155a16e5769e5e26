"""A counting semaphore that limits how often a fault is injected across all processes of a test run.

The semaphore is a pipe with one byte per token, and a process must read a token each time it injects the fault. Reading
a token needs no request to the scenario runner, so a process can take one in the middle of user code or of a registry
write.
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
        self.fd, self._give = os.pipe()
        os.set_blocking(self.fd, False)
        self._given = 0

    def give(self, count: int) -> None:
        self._given += count
        os.write(self._give, b"." * count)

    @property
    def taken(self) -> int:
        """The number of tokens that processes have read from the pipe."""
        left = struct.unpack("i", fcntl.ioctl(self.fd, termios.FIONREAD, b"\0" * 4))[0]
        return self._given - int(left)

    def take_back(self) -> None:
        """Remove all unused tokens from the pipe."""
        while taken := _read(self.fd, 4096):
            self._given -= len(taken)

    def close(self) -> None:
        os.close(self.fd)
        os.close(self._give)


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
