"""Temporary directories for sockets and FIFOs. A directory that a killed process leaves behind is removed by the next
process that creates such a directory.
"""

from __future__ import annotations

import errno
import os
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from fcntl import LOCK_EX, LOCK_NB, flock

from palm.net.system.working_directory import working_directory

PREFIX = "palm-own-"

MIN_AGE_S = 60.0
"""Cleanup never removes a directory that is younger than this many seconds, because the process that created it may not
have locked it yet.
"""


MAX_SOCKET_PATH_BYTES = 103
"""Maximum length in bytes of a Unix socket path on macOS. The limit on Linux is four bytes higher."""


def folder_for_sockets(socket_name: str) -> str:
    """Return a writable directory in which a socket named `socket_name` fits within the length limit for Unix socket
    paths.

    The result is normally the system's temporary directory. In a container with a read-only root file system, the
    result is /dev/shm. Raises OSError if no suitable directory is writable.
    """
    with suppress(FileNotFoundError):
        folder = tempfile.gettempdir()
        # `tempfile` falls back to the working directory. Avoid that, because a server and the `palm health` command
        # must find the same socket from different working directories.
        is_named = folder in ("/tmp", *map(os.environ.get, ("TMPDIR", "TEMP", "TMP"))) or folder != working_directory()
        if is_named and len(os.fsencode(os.path.join(folder, socket_name))) <= MAX_SOCKET_PATH_BYTES:
            return folder
    for folder in ("/tmp", "/dev/shm"):
        if os.access(folder, os.W_OK | os.X_OK):
            return folder
    raise OSError(errno.EROFS, "no writable directory for sockets (mount one at /tmp, or set TMPDIR)")


@contextmanager
def locked_temp_folder() -> Iterator[str]:
    """Create a temporary directory and yield its path. The path is short enough that a Unix socket with a 10-character
    name in the directory stays within the length limit for socket paths.

    The directory is locked while it is in use. The kernel releases the lock if the process dies.
    """
    from palm.net.system import forks  # imported late, because `palm health` runs often and does not need it

    parent = folder_for_sockets(f"{PREFIX}12345678/1234567890")
    _remove_abandoned(parent)
    with tempfile.TemporaryDirectory(prefix=PREFIX, dir=parent) as path:
        lock = os.open(path, os.O_RDONLY)
        forks.register_fd(lock)
        try:
            with suppress(OSError):  # on a file system without locks, cleanup cannot lock it either
                flock(lock, LOCK_EX)
            yield path
        finally:
            forks.close_fd(lock)


def _remove_abandoned(parent: str) -> None:
    with suppress(OSError), os.scandir(parent) as entries:
        for entry in entries:
            if entry.name.startswith(PREFIX):
                with suppress(OSError):  # not ours, or another process is removing it
                    _remove_if_abandoned(entry)


def _remove_if_abandoned(entry: os.DirEntry[str]) -> None:
    status = entry.stat(follow_symlinks=False)
    if status.st_uid != os.geteuid() or status.st_mtime > time.time() - MIN_AGE_S:
        return
    folder = os.open(entry.path, os.O_RDONLY | os.O_NOFOLLOW)
    try:
        flock(folder, LOCK_EX | LOCK_NB)
        shutil.rmtree(entry.path)
    finally:
        os.close(folder)
