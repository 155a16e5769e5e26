"""Stores a replica of a server's key-value store on disk, using one LMDB environment and one writer thread per replica.

LMDB is copy-on-write and commits with one small write, so a batch of changes is atomic even if the process is killed or
the power fails. A commit's `done` callback is called after the fsync.

LMDB holds all of a transaction's writes in memory. To limit memory use, a large batch (such as a whole snapshot) is
split into many transactions, which are written to a copy of the data file. The finished copy then replaces the original
file.

Processes on one machine may share a base directory. Each process locks one numbered subdirectory that no other process
is using. After a restart, some of those subdirectories hold outdated replicas. To avoid an outdated replica, a new
process prefers the subdirectory whose replica was most recently the store's primary.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import shutil
import sys
import threading
from collections import deque
from contextlib import suppress
from itertools import chain
from pathlib import Path
from queue import SimpleQueue
from typing import AsyncIterator, Callable, Iterator, TypeVar

import lmdb

from palm.errors import StorageError
from palm.net.system import forks
from palm.net.system.folders import sync_folder
from palm.net.threads.own_threads import mark_own_thread
from palm.net.threads.shared_loop import shared_loop_of
from palm.ports.storage import Changes, next_chunk
from palm.private_files import FILE_MODE, FOLDER_MODE, private_opener

MAP_BYTES = 4 << 30
"""The size of LMDB's memory map, which uses address space but not disk space. The map is twice the maximum size of a
store, plus room for the new pages that a batch writes.
"""

MAX_PROCESSES = 64
"""Maximum number of processes of one server that can share a base directory."""

LOCK_BYTES = 8_192
"""The size of LMDB's lock file. A lock file of this size has room for 126 concurrent readers."""

LARGE_BATCH_BYTES = 64 << 20
"""The size above which a batch of changes is written to a copy of the data file instead of to the original. The copy is
used only if the batch is also larger than a quarter of the data file. For a smaller batch, copying the file would take
longer than writing the batch.
"""

TRANSACTION_BYTES = 16 << 20
"""The number of bytes written in each LMDB transaction when a large batch of changes is split into several
transactions.
"""

PRIMARY = "primary"
"""The name of an empty marker file in a replica's directory. The file's modification time is when that replica was last
the store's primary.
"""

CLAIM = "claim"
"""The name of the file that a process locks in order to use a replica's directory. It contains the replica's name."""

DATA = "data.mdb"
"""LMDB's name for the data file."""

_T = TypeVar("_T")
_Work = tuple[Changes, Callable[[str], None]]


class LmdbStorage:
    """Stores a replica's data in LMDB. Implements `palm.ports.storage.Storage`. Call its methods on the thread of the
    running event loop. The `done` callback of a commit runs on that event loop. The writer thread may temporarily take
    control of the loop to run the callback itself.
    """

    def __init__(
        self, base: str, server: str, *, map_bytes: int = MAP_BYTES, locked: tuple[Path, int] | None = None
    ) -> None:
        """Lock a subdirectory of `base` that no other process is using, and open the database in it. Raises
        StorageError on failure. `locked` is a subdirectory that is already locked, and the descriptor of its lock.
        """
        self._base = Path(base)
        self._server = server
        self._map_bytes = map_bytes
        self._loop = asyncio.get_running_loop()
        self._queue: SimpleQueue[_Work | None] = SimpleQueue()
        self._closed = False
        self._thread: threading.Thread | None = None
        try:
            self.path, self._lock_fd = locked or _lock_directory(self._base, server)
        except OSError as error:
            raise StorageError(f"the store of {server!r} cannot use {base}: {_reason(error)} ({_REMEDY})") from error
        self._staging = self.path / "next"
        """The directory in which a large batch of changes is applied to a copy of the data file. Any files that a
        killed process left in this directory are deleted.
        """
        try:
            shutil.rmtree(self._staging, ignore_errors=True)
            self._env = self._open()
        except (lmdb.Error, OSError) as error:
            forks.close_fd(self._lock_fd)
            context = f"the store of {server!r} cannot open {self.path}"
            raise StorageError(f"{context}: {_reason(error)} ({_REMEDY})") from error

    def mark_as_primary(self) -> None:
        """Record on disk that the registry lists this replica as holding all of the store's data. After a restart, a
        new process then prefers this replica's directory to the others.
        """
        with suppress(OSError):  # a full disk is reported by the next write
            (self.path / PRIMARY).touch(FILE_MODE)

    def publish_name(self, name: str) -> None:
        with suppress(OSError):  # a full disk is reported by the next write
            os.pwrite(self._lock_fd, name.encode(), 0)

    def newest_neighbour(self) -> LmdbStorage | str:
        try:
            newest = _newest_first(self._base, self._server)[0]
            if _last_primary_ns(newest) <= _last_primary_ns(self.path):
                return ""
            lock_fd = _try_lock(newest)
            if lock_fd is None:
                return (newest / CLAIM).read_text("ascii", "replace")
        except OSError as error:
            raise StorageError(f"{self._base} cannot be read: {_reason(error)} ({_REMEDY})") from error
        return LmdbStorage(str(self._base), self._server, map_bytes=self._map_bytes, locked=(newest, lock_fd))

    async def copy_aside(self, label: str, changes: Changes) -> str:
        db = self._base.absolute().parent / f"replaced-{self._server}-{label}"
        try:
            await asyncio.to_thread(self._copy_to, db / self._base.name / self._server / "0", changes)
        except (lmdb.Error, OSError) as error:
            raise StorageError(f"{self.path} cannot be copied to {db}: {_reason(error)} ({_REMEDY})") from error
        return str(db)

    def _copy_to(self, folder: Path, changes: Changes) -> None:
        folder.mkdir(FOLDER_MODE, parents=True, exist_ok=True)
        self._stage(folder, iter(changes))
        sync_folder(folder)

    def _open(self) -> lmdb.Environment:
        _reserve(self.path / "lock.mdb")
        return lmdb.open(str(self.path), map_size=self._map_bytes, max_dbs=0, readahead=False, mode=FOLDER_MODE)

    async def load(self) -> AsyncIterator[list[tuple[bytes, bytes]]]:
        last = b""
        while chunk := await self._loop.run_in_executor(None, self._read_after, last):
            last = chunk[-1][0]
            yield chunk

    def _read_after(self, last: bytes) -> list[tuple[bytes, bytes]]:
        """Read the next chunk of records after the key `last`."""
        try:
            self._env.close()  # unmap the pages already read, which would otherwise be in memory twice
            self._env = self._open()
            with self._env.begin() as reading:
                cursor = reading.cursor()
                # This is the smallest key after `last`.
                return next_chunk(iter(cursor)) if cursor.set_range(last + b"\0") else []
        except (lmdb.Error, OSError) as error:
            raise StorageError(f"{self.path} cannot be read: {_reason(error)} ({_REMEDY})") from error

    def commit(self, changes: Changes, done: Callable[[str], None]) -> None:
        if self._thread is None:
            self._thread = threading.Thread(target=self._work, name="palm-store", daemon=True)
            self._thread.start()
        self._queue.put((changes, done))

    async def aclose(self) -> None:
        if self._closed:
            return
        self._closed = True
        if self._thread is not None:
            self._queue.put(None)
            await self._loop.run_in_executor(None, self._thread.join)
        self._env.close()
        forks.close_fd(self._lock_fd)

    # -- the thread ---------------------------------------------------------------------------------------------------

    def _work(self) -> None:
        mark_own_thread()
        shared = shared_loop_of(self._loop)
        while (work := self._queue.get()) is not None:
            changes, done = work
            error = self._write(changes)
            if shared is not None and shared.borrow():  # faster than waking the event loop's thread
                try:
                    shared.call(self._notify, done, error)
                finally:
                    shared.give_back()
                continue
            try:
                self._loop.call_soon_threadsafe(self._notify, done, error)
            except RuntimeError:
                return  # the loop is closed, so the process is exiting

    def _notify(self, done: Callable[[str], None], error: str) -> None:
        if not self._closed:
            done(error)

    def _write(self, changes: Changes) -> str:
        """Write one batch of changes to disk. Return "" on success, or the reason for the failure."""
        try:
            large_bytes = LARGE_BATCH_BYTES
            first, rest, size = deque[tuple[bytes, bytes | None]](), iter(changes), 0
            for change in rest:
                first.append(change)
                size += _bytes_of(change)
                if size > large_bytes and size > (large_bytes := max(large_bytes, self._file_bytes() // 4)):
                    self._write_via_copy(chain(_consume(first), rest))
                    return ""
            _put(self._env, _consume(first), sys.maxsize)
            return ""
        except lmdb.MapFullError:
            return f"{self.path} is full: it may grow to {self._map_bytes} bytes (delete keys or drop sessions)"
        except (lmdb.Error, OSError) as error:
            self._reopen()
            return f"{self.path}: {_reason(error)} (free space on that disk, or move --db to another one)"

    def _file_bytes(self) -> int:
        return (self.path / DATA).stat().st_size

    def _write_via_copy(self, changes: Iterator[tuple[bytes, bytes | None]]) -> None:
        """Write a large batch atomically, with bounded memory, by replacing the data file."""
        self._stage(self.path, changes)
        sync_folder(self.path)
        self._reopen()

    def _stage(self, target: Path, changes: Iterator[tuple[bytes, bytes | None]]) -> None:
        """Apply the changes to a copy of the data file, and then move the copy into the directory `target`."""
        self._staging.mkdir(FOLDER_MODE, exist_ok=True)
        try:
            shutil.copy(self.path / DATA, self._staging)
            # No locking or syncing is needed: the copy is private, and is not used until it is complete.
            with lmdb.open(
                str(self._staging), map_size=self._map_bytes, readahead=False, lock=False, sync=False
            ) as env:
                while _put(env, changes, TRANSACTION_BYTES):
                    pass
                env.sync(True)
            if target == self.path:
                self._env.close()
            os.replace(self._staging / DATA, target / DATA)
        finally:
            shutil.rmtree(self._staging, ignore_errors=True)

    def _reopen(self) -> None:
        """Close and reopen the LMDB environment. Reopening is needed after the data file has been replaced, and after a
        disk error, which can make LMDB reject every further operation.
        """
        with suppress(lmdb.Error, OSError):  # the next write reports it
            self._env.close()
            self._env = self._open()


_REMEDY = "give --db a writable directory on a local disk with free space"


def _put(env: lmdb.Environment, changes: Iterator[tuple[bytes, bytes | None]], max_bytes: int) -> bool:
    """Write about `max_bytes` of changes in one transaction. Return False if no changes are left to write."""
    size = 0
    with env.begin(write=True) as writing:
        for key, value in changes:
            if value is None:
                writing.delete(key)
            else:
                writing.put(key, value)
            size += _bytes_of((key, value))
            if size >= max_bytes:
                return True
    return False


def _bytes_of(change: tuple[bytes, bytes | None]) -> int:
    """Estimate the memory that a change uses."""
    return 200 + len(change[0]) + len(change[1] or b"")


def _consume(items: deque[_T]) -> Iterator[_T]:
    """Iterate over the items, removing each one so that it can be freed."""
    while items:
        yield items.popleft()


def _reason(error: BaseException) -> str:
    return getattr(error, "strerror", None) or str(error)


def _reserve(lock: Path) -> None:
    """Allocate disk space for LMDB's whole lock file before the file is memory-mapped. If the file were sparse and the
    disk full, writing to an unallocated page would kill the process with SIGBUS.
    """
    with open(lock, "ab", opener=private_opener) as file:
        file.write(bytes(max(0, LOCK_BYTES - file.tell())))


def _last_primary_ns(directory: Path) -> int:
    try:
        return (directory / PRIMARY).stat().st_mtime_ns
    except FileNotFoundError:
        return 0


def _newest_first(base: Path, server: str) -> list[Path]:
    return sorted((base / server / str(number) for number in range(MAX_PROCESSES)), key=_last_primary_ns, reverse=True)


def _try_lock(directory: Path) -> int | None:
    """Lock a directory until the returned descriptor is closed. Returns None if a running process uses it."""
    lock_fd = os.open(directory / CLAIM, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    forks.register_fd(lock_fd)
    try:
        fcntl.flock(lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        forks.close_fd(lock_fd)
        return None
    return lock_fd


def _lock_directory(base: Path, server: str) -> tuple[Path, int]:
    """Lock a subdirectory that no running process uses. The lock is released when the process exits."""
    for path in _newest_first(base, server):
        path.mkdir(FOLDER_MODE, parents=True, exist_ok=True)
        if (lock_fd := _try_lock(path)) is not None:
            return path, lock_fd
    raise StorageError(
        f"{base} is already used by {MAX_PROCESSES} processes of {server!r} (give this one another --db)"
    )
