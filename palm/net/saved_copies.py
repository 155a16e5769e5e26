"""Keeps the saved copies of a server's store as files, at `.palm/NAMESPACE/SERVER.VERSION.REPLICA.store`.

Every copy has its own file name, so saving never overwrites a copy that has been kept. A file is a sequence of records,
each with the lengths of its key and value in front. It is in gzip's format for the checksum, but is not compressed.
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
from typing import AsyncIterator, Generator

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
        self._claim_fd: int | None = None

    def find(self) -> list[CopyFile]:
        try:
            names = set(os.listdir(self._folder))
        except OSError:
            return []
        matches = (re.fullmatch(rf"{self._server}\.([0-9]+)\.([\w-]+)\.store", name) for name in names)
        copies = [
            CopyFile(int(match[1]), match[2], str(self._folder / match[0]), match[0] + OUTDATED in names)
            for match in filter(None, matches)
        ]
        return sorted(copies, reverse=True)

    async def write(self, name: str, version: int, records: Changes) -> CopyFile:
        path = self._folder / f"{self._server}.{version}.{name}.store"
        try:
            await asyncio.to_thread(self._write, path, records)
        except OSError as error:
            raise StorageError(f"{self._folder} cannot be written: {error.strerror}") from error
        return CopyFile(version, name, str(path))

    def _write(self, path: Path, records: Changes) -> None:
        for folder in (self._folder.parent, self._folder):
            folder.mkdir(FOLDER_MODE, exist_ok=True)
            with suppress(FileExistsError), open(folder / ".gitignore", "x", opener=private_opener) as ignore_file:
                ignore_file.write("*\n")
        partial = path.with_suffix(".part")
        try:
            with open(partial, "wb", opener=private_opener) as file:
                with io.BufferedWriter(gzip.GzipFile(fileobj=file, mode="wb", compresslevel=0)) as stream:
                    for key, value in records:
                        assert value is not None, "a whole store has no deletions"
                        stream.write(_LENGTHS.pack(len(key), len(value)) + key + value)
                file.flush()
                os.fsync(file.fileno())
            partial.replace(path)
        finally:
            partial.unlink(missing_ok=True)
        sync_folder(self._folder)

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
            self._release()
            return False
        except OSError:
            pass  # `read` reports why
        return True

    def _release(self) -> None:
        if self._claim_fd is not None:
            forks.close_fd(self._claim_fd)
            self._claim_fd = None

    def mark_outdated(self, copy: CopyFile) -> None:
        with suppress(OSError):  # `read` refuses a copy in a read-only directory
            Path(copy.path + OUTDATED).touch(FILE_MODE)
            sync_folder(self._folder)

    def remove(self, copy: CopyFile) -> bool:
        self._release()  # an open file would keep its disk space
        try:
            os.unlink(copy.path)
            Path(copy.path + OUTDATED).unlink(missing_ok=True)
            sync_folder(self._folder)
        except OSError:
            return False
        return True


def _records(path: str) -> Generator[tuple[bytes, bytes], None, None]:
    with gzip.open(path) as stream:
        while lengths := stream.read(_LENGTHS.size):
            key_bytes, value_bytes = _LENGTHS.unpack(lengths)
            yield stream.read(key_bytes), stream.read(value_bytes)
