"""The regular files that the template has open, whose positions and locks a fork would share or lose.

Closing any descriptor of a file releases the process's POSIX locks on it, so nothing here opens a locked file again.
"""

from __future__ import annotations

import fcntl
import os
import stat
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from struct import pack

_LMDB_LOCK_MAGIC = pack("=I", 0xBEEFC0DE)
_DUCKDB_MAGIC = b"DUCK"
_DUCKDB_MAGIC_OFFSET = 8


@dataclass(frozen=True, slots=True)
class _Descriptor:
    fd: int
    path: str
    flags: int
    position: int
    locks: frozenset[tuple[str, str]]
    """The kind and mode of each lock, such as `("POSIX", "WRITE")` or `("FLOCK", "READ")`."""

    @property
    def access(self) -> int:
        return self.flags & os.O_ACCMODE


def database_hazards() -> Iterator[str]:
    """Describe the open databases whose locks a fork would lose, so that workers could corrupt or misread them."""
    return filter(None, map(_database_hazard, _open_files()))


def _database_hazard(descriptors: list[_Descriptor]) -> str | None:
    for one in (one for one in descriptors if one.access == os.O_RDWR):
        if _has_magic(one.fd, _LMDB_LOCK_MAGIC, 0):
            return (
                f"an LMDB environment with the lock file {one.path}, whose reader slots the workers can share or "
                "exhaust (if nothing writes to it, set lock=False)"
            )
        if _has_magic(one.fd, _DUCKDB_MAGIC, _DUCKDB_MAGIC_OFFSET):
            return (
                f"the writable DuckDB database {one.path}, which can lose the rows that a worker commits "
                "(if nothing writes to it, set read_only=True)"
            )
    return None


def file_warnings() -> Iterator[str]:
    """Describe each file that may behave differently in a fork, and the difference."""
    mapped = Path("/proc/self/maps").read_bytes()
    for descriptors in _open_files():
        path = descriptors[0].path
        locks = {lock for one in descriptors for lock in one.locks}
        accesses = {one.access for one in descriptors}
        if database := _database_hazard(descriptors):
            yield database
        elif ("POSIX", "WRITE") in locks:
            yield f"a POSIX write lock on {path}, which the workers of --preload do not inherit"
        elif locks:
            yield f"a lock on {path}, so the workers of --preload share its descriptor and position"
        elif os.O_RDONLY in accesses and not _can_reopen(descriptors[0].fd):
            yield f"{path} open but no longer readable, so the workers of --preload share their position in it"
        elif os.O_RDWR in accesses and b" %s\n" % os.fsencode(path) not in mapped:  # a memory map needs no position
            yield f"{path} open for reading and writing, so the workers of --preload share their position in it"


def renew_read_positions() -> None:
    """Reopen each unlocked file that is open only for reading, so that no earlier fork shares its position."""
    for descriptors in _open_files():
        if any(one.locks for one in descriptors):
            continue
        readers = [one for one in descriptors if one.access == os.O_RDONLY]
        with suppress(OSError):  # it is no longer readable
            while readers:
                duplicates = [one for one in readers if _are_duplicates(readers[0].fd, one.fd)]
                _reopen(duplicates)
                readers = [one for one in readers if one not in duplicates]


def _reopen(duplicates: list[_Descriptor]) -> None:
    first = duplicates[0]
    # Unlike the path, this link still leads to a file that has been deleted or replaced.
    fresh = os.open(f"/proc/self/fd/{first.fd}", first.flags & ~os.O_NOFOLLOW)
    try:
        os.lseek(fresh, first.position, os.SEEK_SET)
        for one in duplicates:
            os.dup2(fresh, one.fd, inheritable=os.get_inheritable(one.fd))
    finally:
        os.close(fresh)


def _can_reopen(fd: int) -> bool:
    return os.access(f"/proc/self/fd/{fd}", os.R_OK, effective_ids=True)


def _has_magic(fd: int, magic: bytes, offset: int) -> bool:
    try:
        return os.pread(fd, len(magic), offset) == magic
    except OSError:
        return False


def _open_files() -> list[list[_Descriptor]]:
    """Return the descriptors of each file, except the standard streams, which workers share without `--preload` too."""
    files = defaultdict(list)
    for fd in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # the descriptor of the listing itself, or one without a position
            if stat.S_ISREG((status := os.fstat(fd)).st_mode) and not _is_standard_stream(fd):
                path, flags = os.readlink(f"/proc/self/fd/{fd}"), fcntl.fcntl(fd, fcntl.F_GETFL)
                descriptor = _Descriptor(fd, path, flags, os.lseek(fd, 0, os.SEEK_CUR), _locks(fd))
                files[status.st_dev, status.st_ino].append(descriptor)
    return list(files.values())


def _locks(fd: int) -> frozenset[tuple[str, str]]:
    # A line reads "lock: 1: POSIX ADVISORY WRITE 8031 fe:00:10864060 0 EOF".
    lines = map(str.split, Path(f"/proc/self/fdinfo/{fd}").read_text().splitlines())
    return frozenset((words[2], words[4]) for words in lines if words[:1] == ["lock:"])


def _is_standard_stream(fd: int) -> bool:
    # If a stream was closed at the start, a file of the program may have taken its number.
    return any(_are_duplicates(fd, stream) and os.get_inheritable(stream) for stream in (0, 1, 2))


def _are_duplicates(fd: int, other: int) -> bool:
    """Whether the two share a position, as after `os.dup`. They then also share a flag that regular files ignore."""
    if fd == other:
        return True
    try:
        if not os.path.sameopenfile(fd, other):
            return False
    except OSError:  # a closed standard stream
        return False
    was_blocking = os.get_blocking(fd)
    if os.get_blocking(other) != was_blocking:
        return False
    os.set_blocking(fd, not was_blocking)
    has_followed = os.get_blocking(other) != was_blocking
    os.set_blocking(fd, was_blocking)
    return has_followed
