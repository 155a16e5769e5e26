"""Sends notifications between the processes that share a SQLite journal, since SQLite has no LISTEN/NOTIFY.

Each listener creates a named pipe in a directory next to the database file. To notify a channel, a process writes a
line to the pipe of each listener on that channel. A pipe without a reader belongs to a process that has died, so the
next writer deletes it.
"""

from __future__ import annotations

import errno
import os
from contextlib import suppress

from palm.errors import JournalError
from palm.journal.connection_limits import Login
from palm.ports.journal import channel_id

PIPE_BYTES = 1 << 20
"""The maximum number of bytes to read from the pipe in one call. This size exceeds the capacity of a pipe, so that a
read never ends in the middle of a line.
"""


def notify(database: str, channel: str, text: str) -> None:
    """Send `text` to the channel's listeners. A listener that cannot be reached does not receive the notification."""
    folder, id = _folder(database), channel_id(channel)
    try:
        pipes = [os.path.join(folder, name) for name in os.listdir(folder) if id in name and not name.startswith(".")]
    except OSError:
        return
    for pipe in pipes:
        with suppress(OSError):
            _write(pipe, f"{text}\n".encode())


def _write(pipe: str, line: bytes) -> None:
    try:
        fd = os.open(pipe, os.O_WRONLY | os.O_NONBLOCK | os.O_NOFOLLOW)
    except OSError as error:
        if error.errno == errno.ENXIO:
            os.unlink(pipe)
        return
    try:
        os.write(fd, line)
    finally:
        os.close(fd)


class PipeListener:
    """Receives notifications through a named pipe. Implements `palm.journal.subscriptions.Listener`.

    The pipe has the same permissions as the database file, so any user who can write to the database can notify.
    """

    login: Login | None = None

    def __init__(self, database: str, *channels: str) -> None:
        folder, name = _folder(database), "-".join([*map(channel_id, channels), os.urandom(8).hex()])
        self._path, hidden = os.path.join(folder, name), os.path.join(folder, f".{name}")
        try:
            mode = os.stat(database).st_mode & 0o666
            with suppress(FileExistsError):
                os.mkdir(folder)
                os.chmod(folder, mode | (mode & 0o444) >> 2)
            # Use a hidden name until the pipe is open, because writers delete pipes that have no reader.
            os.mkfifo(hidden)
            os.chmod(hidden, mode)
            self._fd = os.open(hidden, os.O_RDWR | os.O_NONBLOCK)
            os.rename(hidden, self._path)
        except OSError as error:
            raise JournalError(f"cannot create a named pipe in {folder}: {error.strerror}", "refused") from error

    def fileno(self) -> int:
        return self._fd

    def receive(self) -> list[str]:
        try:
            return os.read(self._fd, PIPE_BYTES).decode(errors="replace").splitlines()
        except BlockingIOError:
            return []

    def close(self) -> None:
        with suppress(OSError):
            os.unlink(self._path)
        os.close(self._fd)


def _folder(database: str) -> str:
    return f"{database}-listeners"
