"""A temporary folder for names that others open, as sockets. One whose process was killed is removed by the next."""

from __future__ import annotations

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
    """The temporary folder; `/tmp` where the path of a socket with such a long name in it would be too long."""
    folder = tempfile.gettempdir()
    return folder if len(os.fsencode(os.path.join(folder, longest))) <= LONGEST_SOCKET else "/tmp"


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
