"""The storage port on LMDB: one environment for each copy, written by a thread of its own.

LMDB writes pages that nobody reads yet and then, in one small write, says where the newest tree begins; so after a kill
or a power cut a batch is there or not, and never a half of it. `done` waits for its fsync.

LMDB holds in memory all that a transaction writes. So a batch that is large, as a whole copy of a store is, goes into a
copy of the file, in many transactions, and that takes the file's place.

The processes of one machine may share a base directory: each claims a free place of its own below it. A restart leaves
outdated replicas in the places of the old processes, so the place of the most recent store primary is claimed first.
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
from palm.ports.storage import Changes, next_piece

MAP_BYTES = 4 << 30
"""Address space, not disk space: twice the limit of a store, and room for the pages of a batch beside the old ones."""

PLACES = 64
"""Limit for the processes of one server on one machine."""

LOCK_BYTES = 8_192
"""Size of LMDB's lock file, for 126 readers."""

LARGE_BYTES = 64 << 20
"""A larger batch is written to a new file, if it is also more than a quarter of the present one. Else it would take
longer to copy the file than to write the batch."""

TOGETHER_BYTES = 16 << 20
"""Size of one transaction within a large batch."""

PRIMARY = "primary"
"""An empty file in a place. Its modification time is when the replica there last acted as the store's primary."""

DATA = "data.mdb"
"""LMDB's name for the data file."""

_T = TypeVar("_T")
_Work = tuple[Changes, Callable[[str], None]]


class LmdbStorage:
    """Belongs to the thread of the running event loop. `done` is called there."""

    def __init__(self, base: str, server: str, *, map_bytes: int = MAP_BYTES) -> None:
        """Takes a free place below `base`. Raises StorageError."""
        self._map_bytes = map_bytes
        self._loop = asyncio.get_running_loop()
        self._queue: SimpleQueue[_Work | None] = SimpleQueue()
        self._closed = False
        self._thread: threading.Thread | None = None
        try:
            self.path, self._claim = _claim(Path(base), server)
        except OSError as error:
            raise StorageError(f"the store of {server!r} cannot use {base}: {_why(error)} ({_WAY_OUT})") from error
        self._beside = self.path / "next"
        """The folder for a large batch. What a killed process has left there does not count."""
        try:
            shutil.rmtree(self._beside, ignore_errors=True)
            self._env = self._open()
        except (lmdb.Error, OSError) as error:
            os.close(self._claim)
            where = f"the store of {server!r} cannot open {self.path}"
            raise StorageError(f"{where}: {_why(error)} ({_WAY_OUT})") from error

    def mark_as_primary(self) -> None:
        """Note that the registry lists this replica as complete, so that the next process prefers it."""
        with suppress(OSError):  # a full disk is reported by the next write
            (self.path / PRIMARY).touch()

    def _open(self) -> lmdb.Environment:
        _reserve(self.path / "lock.mdb")
        return lmdb.open(str(self.path), map_size=self._map_bytes, max_dbs=0, readahead=False)

    async def load(self) -> AsyncIterator[list[tuple[bytes, bytes]]]:
        last = b""
        while piece := await self._loop.run_in_executor(None, self._behind, last):
            last = piece[-1][0]
            yield piece

    def _behind(self, last: bytes) -> list[tuple[bytes, bytes]]:
        """The next piece of records."""
        try:
            self._env.close()  # what was read stays mapped until then, and would be held twice
            self._env = self._open()
            with self._env.begin() as reading:
                cursor = reading.cursor()
                # No key stands between these two.
                return next_piece(iter(cursor)) if cursor.set_range(last + b"\0") else []
        except (lmdb.Error, OSError) as error:
            raise StorageError(f"{self.path} cannot be read: {_why(error)} ({_WAY_OUT})") from error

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
        os.close(self._claim)

    # -- the thread ---------------------------------------------------------------------------------------------------

    def _work(self) -> None:
        while (work := self._queue.get()) is not None:
            changes, done = work
            error = self._write(changes)
            try:
                self._loop.call_soon_threadsafe(self._tell, done, error)
            except RuntimeError:
                return  # the loop is closed: the process ends, nobody waits

    def _tell(self, done: Callable[[str], None], error: str) -> None:
        if not self._closed:
            done(error)

    def _write(self, changes: Changes) -> str:
        """Return the reason if it was not written, else ""."""
        try:
            large_bytes = max(LARGE_BYTES, (self.path / DATA).stat().st_size // 4)
            first, others, size = deque[tuple[bytes, bytes | None]](), iter(changes), 0
            for change in others:
                first.append(change)
                size += _bytes_of(change)
                if size > large_bytes:
                    self._write_beside(chain(_emptied(first), others))
                    return ""
            _put(self._env, _emptied(first), sys.maxsize)
            return ""
        except lmdb.MapFullError:
            return f"{self.path} is full: it may grow to {self._map_bytes} bytes (delete keys or drop sessions)"
        except (lmdb.Error, OSError) as error:
            self._reopen()
            return f"{self.path}: {_why(error)} (make room on that disk, or move --db to another one)"

    def _write_beside(self, changes: Iterator[tuple[bytes, bytes | None]]) -> None:
        """Write all changes or none to a new file, in little memory."""
        self._beside.mkdir(exist_ok=True)
        try:
            shutil.copy(self.path / DATA, self._beside)
            # Nobody else opens it, and nothing of it counts before the end.
            with lmdb.open(str(self._beside), map_size=self._map_bytes, readahead=False, lock=False, sync=False) as env:
                while _put(env, changes, TOGETHER_BYTES):
                    pass
                env.sync(True)
            self._env.close()
            os.replace(self._beside / DATA, self.path / DATA)
            _sync(self.path)
        finally:
            shutil.rmtree(self._beside, ignore_errors=True)
        self._reopen()

    def _reopen(self) -> None:
        """Open the environment again. After an error of the disk the present one may refuse everything, or another file
        may be in its place."""
        try:
            self._env.close()
            self._env = self._open()
        except (lmdb.Error, OSError):
            pass  # the next write says so


_WAY_OUT = "give --db a directory on this machine's disk that has room and is yours to write"


def _put(env: lmdb.Environment, changes: Iterator[tuple[bytes, bytes | None]], most_bytes: int) -> bool:
    """Write about this many bytes in one transaction. False: there is nothing left."""
    size = 0
    with env.begin(write=True) as writing:
        for key, value in changes:
            if value is None:
                writing.delete(key)
            else:
                writing.put(key, value)
            size += _bytes_of((key, value))
            if size >= most_bytes:
                return True
    return False


def _bytes_of(change: tuple[bytes, bytes | None]) -> int:
    """About how much memory it takes."""
    return 200 + len(change[0]) + len(change[1] or b"")


def _emptied(items: deque[_T]) -> Iterator[_T]:
    """Iterate, and release each item once it was read."""
    while items:
        yield items.popleft()


def _sync(folder: Path) -> None:
    """Make a new file name survive a power cut. Some file systems refuse this for folders, and do not need it."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError:
        pass
    finally:
        os.close(descriptor)


def _why(error: BaseException) -> str:
    return getattr(error, "strerror", None) or str(error)


def _reserve(lock: Path) -> None:
    """Write LMDB's whole lock file before it is mapped. Else, on a full disk, the first use of a page would end the
    process with SIGBUS."""
    with open(lock, "ab") as file:
        file.write(bytes(max(0, LOCK_BYTES - file.tell())))


def _last_primary_ns(place: Path) -> int:
    try:
        return (place / PRIMARY).stat().st_mtime_ns
    except FileNotFoundError:
        return 0


def _claim(base: Path, server: str) -> tuple[Path, int]:
    """Take a place that no living process has. Its lock ends with the process."""
    for path in sorted((base / server / str(number) for number in range(PLACES)), key=_last_primary_ns, reverse=True):
        path.mkdir(parents=True, exist_ok=True)
        claim = os.open(path / "claim", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(claim, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(claim)
            continue
        return path, claim
    raise StorageError(f"{base} serves {PLACES} processes of {server!r} already (give others another --db)")
