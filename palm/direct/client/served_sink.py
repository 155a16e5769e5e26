"""Assembles the files that a shipped job's workers send, in the hidden directory of a sink."""

from __future__ import annotations

import os
import shutil
import tempfile
import threading
from contextlib import nullcontext, suppress
from typing import BinaryIO, Sequence

from palm.connectors.files.sink.file_sink import OPENED_MARKER
from palm.connectors.files.storage.locations import Location, error_text
from palm.errors import ConnectorError
from palm.wire.shipping import MAX_PIECE_BYTES, Write

LARGE_FILE_BYTES = 2 << 20
MAX_LARGE_UPLOADS = 2
"""How many large files are copied to a remote sink at once. fsspec holds up to 50 MiB of each in memory."""


class ServedSink:
    """The hidden directory `scratch` during one run. Methods take names in it, follow no links, and are thread-safe."""

    def __init__(self, location: Location, scratch: str) -> None:
        self.location = location
        self.scratch = scratch
        self._requests = threading.Semaphore(location.max_requests)
        self._large_uploads = threading.Semaphore(MAX_LARGE_UPLOADS)

    def read(self, name: str, start: int, size: int) -> bytes:
        path = f"{self.location.root}{self.scratch}/{name}"
        if not self.location.is_local:
            with self._requests:
                return bytes(self.location.fs.cat_file(path, start=start, end=start + size))
        with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW), "rb") as file:
            file.seek(start)
            return file.read(size)

    def create(self, name: str) -> BinaryIO:
        """Open a new file for `store`. That of a remote sink waits on the local disk, so that it takes no memory."""
        if not self.location.is_local:
            return tempfile.TemporaryFile()
        self._check_marker()
        return open(f"{self.location.root}{self.scratch}/{name}", "xb")

    def store(self, name: str, file: BinaryIO, size_bytes: int) -> None:
        """Put a complete file in the hidden directory. It is on disk only after `sync`."""
        path = f"{self.scratch}/{name}"
        file.flush()
        if self.location.is_local:
            self.location.start_sync(path)
            return
        file.seek(0)
        with self._large_uploads if size_bytes > LARGE_FILE_BYTES else nullcontext(), self._requests:
            if self.location.exists(path):
                raise FileExistsError(f"{name} exists already")
            self._check_marker()
            with self.location.create(path) as remote:
                shutil.copyfileobj(file, remote, MAX_PIECE_BYTES)

    def sync(self, names: Sequence[str]) -> None:
        try:
            for name in names:
                self.location.sync(f"{self.scratch}/{name}")
            self.location.sync(self.scratch)
        except OSError as error:
            raise ConnectorError(f"{self.location.url} cannot be written: {error_text(error)}") from error

    def _check_marker(self) -> None:
        """A client that was frozen must not create the directory again after another has finished the job."""
        if not self.location.exists(f"{self.scratch}/{OPENED_MARKER}"):
            raise FileNotFoundError(f"the hidden directory {self.scratch} has been removed: run the job again")


class Upload:
    """A file whose pieces arrive on any threads, in any order, and perhaps twice."""

    def __init__(self, sink: ServedSink, name: str) -> None:
        self.is_complete = False
        self._sink = sink
        self._name = name
        self._lock = threading.RLock()
        self._file: BinaryIO | None = None
        self._error = ""
        """The reason why no more pieces are accepted. A repeated piece must not succeed if the first has failed."""
        self._contiguous_bytes = 0
        self._later_stops: dict[int, int] = {}
        """The end of each piece that has arrived behind a gap, by its start."""
        self._size_bytes: int | None = None

    def add(self, piece: Write) -> None:
        with self._lock:
            if self.is_complete:
                return
            if self._error:
                raise OSError(self._error)
            try:
                self._write(piece)
            except Exception as error:  # re-raised
                self.close(error_text(error))
                raise

    def close(self, reason: str = "") -> None:
        with self._lock:
            self._error = reason or "the upload has ended"
            if self._file is not None:
                with suppress(OSError):  # nobody will read an incomplete file
                    self._file.close()

    def _write(self, piece: Write) -> None:
        if piece.start < self._contiguous_bytes:
            return
        if self._file is None:
            self._file = self._sink.create(self._name)
        self._file.seek(piece.start)
        self._file.write(piece.data)
        stop = self._later_stops[piece.start] = piece.start + len(piece.data)
        if piece.is_last:
            self._size_bytes = stop
        while self._contiguous_bytes in self._later_stops:
            self._contiguous_bytes = self._later_stops.pop(self._contiguous_bytes)
        if self._contiguous_bytes == self._size_bytes:
            self._sink.store(self._name, self._file, self._contiguous_bytes)
            self._file.close()
            self.is_complete = True
