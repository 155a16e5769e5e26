"""Keeps the saved copies of a server's store as files, at `.palm/NAMESPACE/SERVER.*.store`.

Every copy has its own file name, so saving never overwrites a copy that has been kept. A file is a sequence of records,
each with the lengths of its key and value in front. It is in gzip's format for the checksum, but is not compressed.

Replicas that exit together take turns, by locking the file `SERVER.part`. The first writes its copy there and renames
it, and the others only add a hard link.
"""

from __future__ import annotations

import asyncio
import fcntl
import gzip
import io
import os
import re
import struct
import zlib
from contextlib import closing, suppress
from pathlib import Path
from typing import AsyncIterator, BinaryIO, Generator

from palm.errors import StorageError
from palm.net.system import forks
from palm.net.system.folders import sync_folder
from palm.ports.saved_copies import CopyFile
from palm.ports.storage import Changes, next_chunk
from palm.private_files import FILE_MODE, FOLDER_MODE, private_opener

OUTDATED = ".outdated"
"""The suffix of the empty file that marks a copy as outdated."""

_LENGTHS = struct.Struct("<II")


class SavedCopyFiles:
    """Implements `palm.ports.saved_copies.SavedCopies` in the folder `.palm` of a working directory."""

    def __init__(self, working_directory: str, namespace: str, server: str) -> None:
        self._folder = Path(working_directory, ".palm", namespace)
        self._server = server
        self._partial = self._folder / f"{server}.part"
        self._claim_fd: int | None = None

    def find(self) -> list[CopyFile]:
        try:
            names = set(os.listdir(self._folder))
        except OSError:
            return []
        pattern = rf"{self._server}\.([0-9]+)\.([0-9a-f]+)\.([\w-]+)(\.remote)?\.store"
        copies = []
        for match in filter(None, (re.fullmatch(pattern, name) for name in names)):
            version, fingerprint, name, remote = match.groups()
            path, is_outdated = str(self._folder / match[0]), match[0] + OUTDATED in names
            copies.append(CopyFile(int(version), name, fingerprint, bool(remote), path, is_outdated))
        return sorted(copies, reverse=True)

    async def write(self, copy: CopyFile, records: Changes) -> CopyFile:
        copy = copy._replace(path=str(self._folder / (self._server + copy.suffix)))
        try:
            await asyncio.to_thread(self._write, copy, records)
        except OSError as error:
            raise StorageError(f"{self._folder} cannot be written: {error.strerror}") from error
        return copy

    def _write(self, copy: CopyFile, records: Changes) -> None:
        for folder in (self._folder.parent, self._folder):
            folder.mkdir(FOLDER_MODE, exist_ok=True)
            with suppress(FileExistsError), open(folder / ".gitignore", "x", opener=private_opener) as ignore_file:
                ignore_file.write("*\n")
        while True:  # once more for each replica that was ahead of this one
            with open(self._partial, "ab", opener=private_opener) as file:
                fcntl.flock(file, fcntl.LOCK_EX)
                if not self._is_partial(file):
                    continue
                try:
                    if not self._link_to_equal_copy(copy):
                        _write_records(file, records)
                        self._partial.replace(copy.path)
                finally:
                    if self._is_partial(file):
                        self._partial.unlink()
                    fcntl.flock(file, fcntl.LOCK_UN)  # a forked child may share the descriptor
            sync_folder(self._folder)
            return

    def _is_partial(self, file: BinaryIO) -> bool:
        """Whether the file still has the name under which it was opened. Only the holder of its lock changes that."""
        try:
            return os.path.samestat(os.fstat(file.fileno()), self._partial.stat())
        except FileNotFoundError:
            return False

    def _link_to_equal_copy(self, copy: CopyFile) -> bool:
        for other in self.find():
            if other.fingerprint == copy.fingerprint and not other.is_outdated:
                with suppress(OSError):  # it has just been removed, or the file system has no hard links
                    os.link(other.path, copy.path)
                    return True
        return False

    def discard_unfinished(self) -> bool:
        with suppress(OSError), open(self._partial, "r+b") as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if self._is_partial(file):
                self._partial.unlink()
                return os.fstat(file.fileno()).st_size > 0  # the writer of an empty file may be about to lock it
        return False

    async def read(self, copy: CopyFile) -> AsyncIterator[list[tuple[bytes, bytes]]]:
        if not os.access(self._folder, os.W_OK):
            raise StorageError("its directory is read-only, so it could not be removed once it is out of date")
        try:
            with closing(_records(copy.path)) as records:
                while chunk := next_chunk(records):
                    yield chunk
                    await asyncio.sleep(0)  # heartbeats must continue
        except (OSError, EOFError, zlib.error, struct.error) as error:
            raise StorageError(f"it cannot be read: {getattr(error, 'strerror', None) or error}") from error

    def claim(self, copy: CopyFile) -> bool:
        try:
            self._claim_fd = os.open(copy.path, os.O_RDWR | os.O_CLOEXEC)
            forks.register_fd(self._claim_fd)
            fcntl.flock(self._claim_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self.release()
            return False
        except OSError:
            pass  # `read` reports why
        return True

    def release(self) -> None:
        if self._claim_fd is not None:
            forks.close_fd(self._claim_fd)
            self._claim_fd = None

    def mark_outdated(self, copy: CopyFile) -> None:
        with suppress(OSError):  # `read` refuses a copy in a read-only directory
            Path(copy.path + OUTDATED).touch(FILE_MODE)
            sync_folder(self._folder)

    def remove(self, copy: CopyFile) -> bool:
        try:
            os.unlink(copy.path)
            Path(copy.path + OUTDATED).unlink(missing_ok=True)
            sync_folder(self._folder)
        except OSError:
            return False
        return True


def _write_records(file: BinaryIO, records: Changes) -> None:
    file.truncate(0)  # the previous writer may have died
    with io.BufferedWriter(gzip.GzipFile(fileobj=file, mode="wb", compresslevel=0)) as stream:
        for key, value in records:
            assert value is not None, "a whole store has no deletions"
            stream.write(_LENGTHS.pack(len(key), len(value)) + key + value)
    file.flush()
    os.fsync(file.fileno())


def _records(path: str) -> Generator[tuple[bytes, bytes], None, None]:
    with gzip.open(path) as stream:
        while lengths := stream.read(_LENGTHS.size):
            key_bytes, value_bytes = _LENGTHS.unpack(lengths)
            yield stream.read(key_bytes), stream.read(value_bytes)
