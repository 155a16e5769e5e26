"""Creates the files of one attempt in a sink's hidden directory. It knows nothing about their formats."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import BinaryIO, Callable, NamedTuple, Sequence

from palm.connectors.files.sink.file_sink import OPENED_MARKER
from palm.connectors.files.storage.concurrency import MAX_REQUESTS, for_each
from palm.connectors.files.storage.locations import Location
from palm.connectors.files.storage.many_files import remove_all


class NewFile(NamedTuple):
    """A file to create. `name` is from `new_name`, and the suffix of `compress_as` selects a compression."""

    name: str
    write: Callable[[BinaryIO], object]
    compress_as: str


class AttemptFiles:
    """The constructor and `create` raise OSError unless they see the client's hidden directory `scratch`."""

    def __init__(self, location: Location, scratch: str) -> None:
        self._location = location
        self._scratch = scratch
        self._prefix = os.urandom(4).hex()
        """Begins every name, so that the client can list this attempt's files without those of the whole job."""
        self._unsynced: list[str] = []
        """The files that may not be on disk yet. Waiting for each in turn would leave the processor idle."""
        self._check_scratch()

    def new_name(self) -> str:
        return f"{self._prefix}{os.urandom(8).hex()}.attempt"

    def create(self, files: Sequence[NewFile], max_at_once: int = MAX_REQUESTS) -> None:
        """Write files, unless the job has ended. A worker that was frozen must not create its directory again."""
        if self._location.has_buckets and len(files) > 1:
            self._upload_together(files, max_at_once)
        else:
            for_each(self._location, self._check_and_write, files)

    def sync(self) -> None:
        """Wait until all files are on disk, as they must be before the answer names them."""
        for path in self._unsynced:
            self._location.sync(path)
        if self._unsynced:
            self._location.sync(self._scratch)
        self._unsynced = []

    def _upload_together(self, files: Sequence[NewFile], max_at_once: int) -> None:
        """Check the directory only before and after, because a check for each file would double the requests."""
        self._check_scratch()
        for_each(self._location, self._write, files, max_at_once=max_at_once)
        try:
            self._check_scratch()
        except FileNotFoundError:
            with suppress(PermissionError):  # a worker needs no right to delete
                remove_all(self._location, [f"{self._scratch}/{file.name}" for file in files])
            raise

    def _check_and_write(self, file: NewFile) -> None:
        self._check_scratch()
        self._write(file)

    def _write(self, file: NewFile) -> None:
        path = f"{self._scratch}/{file.name}"
        with self._location.create(path, compress_as=file.compress_as) as opened:
            file.write(opened)
        self._location.start_sync(path)
        self._unsynced.append(path)

    def _check_scratch(self) -> None:
        if not self._location.exists(f"{self._scratch}/{OPENED_MARKER}"):
            raise FileNotFoundError(
                f"the worker does not see the directory that the client has created for {self._location.url}: use a "
                "disk or bucket that they share"
            )
