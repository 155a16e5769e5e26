"""The regular files that the template has open, whose positions and locks a fork would share or lose.

Closing any descriptor of a file releases the process's POSIX locks on it, so a locked file is reopened with care.
"""

from __future__ import annotations

import fcntl
import os
import stat
from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from struct import pack
from typing import NamedTuple

_LMDB_LOCK_MAGIC = pack("=I", 0xBEEFC0DE)
_DUCKDB_MAGIC = b"DUCK"
_DUCKDB_MAGIC_OFFSET = 8


class KnownFiles(NamedTuple):
    """The descriptors whose purpose the program's objects reveal."""

    logs: Collection[int] = ()
    """Workers must share their position in these, or they would overwrite each other's lines."""
    named_temporary: Collection[int] = ()
    """These are open for reading and writing, but usually complete, like a certificate."""


class _Lock(NamedTuple):
    kind: str
    """The name in `/proc/locks`, such as "POSIX", "OFDLCK" or "FLOCK"."""
    is_shared: bool
    start: int
    length: int
    """The number of bytes, or 0 for the rest of the file."""


@dataclass(frozen=True, slots=True)
class _Descriptor:
    fd: int
    path: str
    flags: int
    position: int
    locks: frozenset[_Lock]

    @property
    def access(self) -> int:
        return self.flags & os.O_ACCMODE

    def needs_own_position(self, known: KnownFiles) -> bool:
        is_temporary = self.fd in known.named_temporary and self.fd not in known.logs
        return self.access == os.O_RDONLY or bool(self.flags & os.O_APPEND) or is_temporary


def file_hazards(known: KnownFiles) -> Iterator[str]:
    """Describe the open files that workers could corrupt or misread, despite `renew_descriptors`."""
    mapped = Path("/proc/self/maps").read_bytes()
    for descriptors in _open_files():
        if database := _database_hazard(descriptors):
            yield database
            continue
        is_mapped = b" %s\n" % os.fsencode(descriptors[0].path) in mapped  # a memory map needs no position
        for one in descriptors:
            is_reader = one.access == os.O_RDONLY
            is_harmless = is_mapped or one.needs_own_position(known) or one.fd in known.logs
            if any(not (lock.is_shared and is_reader) for lock in one.locks):
                yield f"a lock on {one.path}, which cannot keep the workers apart"
            elif is_reader and not _can_reopen(one.fd):
                yield f"{one.path} open but no longer readable, so the workers would share their position in it"
            elif one.access == os.O_RDWR and not is_harmless:
                yield f"{one.path} open for reading and writing (open it only for reading, or for appending)"


def exclusively_locked_fds() -> list[int]:
    """Return all descriptors of the files that this process has locked against all others."""
    return [
        one.fd for descriptors in _open_files() if any(map(_has_own_write_lock, descriptors)) for one in descriptors
    ]


def _has_own_write_lock(one: _Descriptor) -> bool:
    # An inheritable descriptor may have come with its lock, as from `flock --no-fork FILE palm run`.
    return any(not lock.is_shared and (lock.kind == "POSIX" or not os.get_inheritable(one.fd)) for lock in one.locks)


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


def renew_descriptors(known: KnownFiles) -> None:
    """Reopen the files in which each worker needs its own position and locks, so that no earlier fork shares them."""
    for descriptors in _open_files():
        if any(not lock.is_shared for one in descriptors for lock in one.locks):
            continue  # a fork hook has taken it
        pending = [one for one in descriptors if one.needs_own_position(known)]
        pending.sort(key=lambda one: not one.locks)  # reopening another one first would release a POSIX lock
        with suppress(OSError):  # the program has dropped the permission to open it
            while pending:
                duplicates = [one for one in pending if _are_duplicates(pending[0].fd, one.fd)]
                _reopen(duplicates)
                pending = [one for one in pending if one not in duplicates]


def _reopen(duplicates: list[_Descriptor]) -> None:
    first = duplicates[0]
    # Unlike the path, this link still leads to a file that has been deleted or replaced.
    fresh = os.open(f"/proc/self/fd/{first.fd}", first.flags & ~os.O_NOFOLLOW)
    try:
        os.lseek(fresh, first.position, os.SEEK_SET)
        for lock in first.locks:
            _take_shared_lock(fresh, lock)
        for one in duplicates:
            os.dup2(fresh, one.fd, inheritable=os.get_inheritable(one.fd))
    finally:
        os.close(fresh)


def _take_shared_lock(fd: int, lock: _Lock) -> None:
    if lock.kind == "FLOCK":
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    else:  # a lock of the open file description keeps out the same writers as a POSIX lock, and a fork inherits it
        fcntl.fcntl(fd, fcntl.F_OFD_SETLK, pack("hhqqi4x", fcntl.F_RDLCK, os.SEEK_SET, lock.start, lock.length, 0))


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


def _locks(fd: int) -> frozenset[_Lock]:
    # A line reads "lock: 1: POSIX ADVISORY WRITE 8031 fe:00:10864060 0 EOF".
    lines = map(str.split, Path(f"/proc/self/fdinfo/{fd}").read_text().splitlines())
    return frozenset(
        _Lock(kind, mode == "READ", int(first), 0 if last == "EOF" else int(last) + 1 - int(first))
        for _, _, kind, _, mode, *_, first, last in (words for words in lines if words[:1] == ["lock:"])
    )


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
