"""A temporary folder for names that others open, as sockets. One whose process was killed is removed by the next."""

from __future__ import annotations

import errno
import os
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from fcntl import LOCK_EX, LOCK_NB, flock

PREFIX = "palm-own-"

NEW_S = 60.0
"""One that is younger may not be locked yet."""


LONGEST_SOCKET = 103
"""Bytes in the path of a socket, on macOS; Linux takes four more."""


def folder_for_sockets(longest: str) -> str:
    """Return a writable directory in which a socket named `longest` has a path that is short enough.

    That is normally the temporary directory. A container with a read-only root file system has none, but still has
    /dev/shm. Raises OSError if nothing is writable.
    """
    with suppress(FileNotFoundError):
        folder = tempfile.gettempdir()
        # Python's last resort is the working directory, which differs between a server and `palm health`.
        is_named = folder in ("/tmp", *map(os.environ.get, ("TMPDIR", "TEMP", "TMP"))) or folder != _working_directory()
        if is_named and len(os.fsencode(os.path.join(folder, longest))) <= LONGEST_SOCKET:
            return folder
    for folder in ("/tmp", "/dev/shm"):
        if os.access(folder, os.W_OK | os.X_OK):
            return folder
    raise OSError(errno.EROFS, "no writable directory for sockets (mount one at /tmp, or set TMPDIR)")


def _working_directory() -> str:
    try:
        return os.getcwd()
    except OSError:  # it was deleted
        return ""


@contextmanager
def own_folder() -> Iterator[str]:
    """Its path, to which a name of 10 characters may be added for a socket. It is locked as long as it is needed, and
    the kernel ends that with the process."""
    parent = folder_for_sockets(f"{PREFIX}12345678/1234567890")
    _remove_left(parent)
    with tempfile.TemporaryDirectory(prefix=PREFIX, dir=parent) as path:
        lock = os.open(path, os.O_RDONLY)
        try:
            with suppress(OSError):  # a file system without locks: nothing can be removed there, either
                flock(lock, LOCK_EX)
            yield path
        finally:
            os.close(lock)


def _remove_left(parent: str) -> None:
    with suppress(OSError), os.scandir(parent) as entries:
        for entry in entries:
            if entry.name.startswith(PREFIX):
                with suppress(OSError):  # it is not ours, or somebody else removes it
                    _remove_if_left(entry)


def _remove_if_left(entry: os.DirEntry[str]) -> None:
    found = entry.stat(follow_symlinks=False)
    if found.st_uid != os.geteuid() or found.st_mtime > time.time() - NEW_S:
        return
    folder = os.open(entry.path, os.O_RDONLY | os.O_NOFOLLOW)
    try:
        flock(folder, LOCK_EX | LOCK_NB)
        shutil.rmtree(entry.path)
    finally:
        os.close(folder)
