"""Reads the files that match a glob in the order of their names, and continues from a saved position after a restart.

A position consists of a file name, an offset in that file, and checksums. A later run uses the checksums to detect
changes to the data that was already read. The size of a position does not depend on the number of files.
"""

from __future__ import annotations

import io
import zlib
from contextlib import ExitStack
from typing import Any, Callable, Iterator, Mapping

import msgspec

from palm.client.connectors.locations import FileInfo, Location
from palm.client.connectors.readers import Format, Reader, ReadOptions, open_reader
from palm.client.connectors.writers import as_lines, write_file
from palm.client.durable.connector import Batch, Unreadable
from palm.errors import BadRequest, ConnectorError, JobChanged
from palm.wire.declared import Form

BATCH_RECORDS = 4096
BATCH_FILES = 32
"""The maximum number of files to open for one batch. Opening a remote file takes tens of milliseconds, and the job
should not wait long for its first batch.
"""
BATCH_BYTES = 4 << 20
"""A batch or chunk of records ends as soon as its total size reaches this limit."""


class _Position(msgspec.Struct):
    """An offset in one file, and a summary of the files that were read before it.

    Attributes:
        version: The file's size and modification time, and a hash of the parsing options. If these are unchanged, the
            file offset in `mark` is still valid.
        checksum: The CRC-32 of the records that have been read from the file.
        earlier_checksum: The CRC-32 of the names and sizes of the preceding files.
        listed_at: The newest modification time among the files when they were listed.
    """

    file: str = ""
    version: str = ""
    records: int = 0
    checksum: int = 0
    mark: Any = None
    is_at_end: bool = True
    earlier_files: int = 0
    earlier_checksum: int = 0
    listed_at: float = 0


class FileSource:
    """The implementation of `Files` as a source. It keeps the current file open between calls to `read`."""

    def __init__(
        self, location: Location, options: ReadOptions, chunk: int | None, hinted_types: Callable[[], Mapping[str, Any]]
    ) -> None:
        self._hinted_types = hinted_types
        self._location = location
        self._options = options
        self._chunk = chunk
        self._stack = ExitStack()
        self._files: list[FileInfo] = []
        self._next = 0
        """The index of the next file to open."""
        self._at = _Position()
        self._returned: Any = ()
        """The position that `read` last returned. If `read` receives a different one, it lists and opens the files
        again.
        """
        self._reader: Reader | None = None
        self._records: Iterator[bytes | Unreadable] = iter(())
        self._format: Format = "whole"

    def read(self, position: Any) -> Batch | None:
        returned, self._returned = self._returned, ()
        try:
            batch = self._restore(position) if position != returned else None
            batch = batch or self._next_batch()
        except (JobChanged, ConnectorError):
            raise
        except Exception as error:  # every filesystem and decompressor has its own exceptions
            name = f"{self._at.file} in {self._location.url}" if self._at.file else self._location.url
            name = self._location.url if self._at.file == self._location.pattern else name
            reason = error if isinstance(error, BadRequest | OSError) else f"{type(error).__name__}: {error}"
            raise ConnectorError(f"{name} cannot be read: {reason}") from error
        self._returned = batch.position if batch else position
        return batch

    def close(self) -> None:
        self._stack.close()

    def _next_batch(self) -> Batch | None:
        """Read one chunk, or records from one or more files. A file that is sent whole uses its name as the message
        id.
        """
        payloads: list[bytes | Unreadable] = []
        ids: list[str] = []
        room = BATCH_BYTES
        for _ in range(BATCH_FILES):
            if self._at.is_at_end and not self._open_next():
                break
            is_whole = self._format == "whole"
            if payloads and is_whole != bool(ids):
                break
            if self._chunk and not is_whole:
                return Batch(self._as_chunk(self._take(self._chunk, BATCH_BYTES)[0]), self._position())
            records, size = self._take(2, 1 << 62) if is_whole else self._take(BATCH_RECORDS - len(payloads), room)
            payloads += records
            ids += [_printable(self._at.file)] if is_whole else []
            room -= size
            if room <= 0 or len(payloads) >= BATCH_RECORDS:
                break
        else:
            return Batch(payloads, self._position(), ids or None)
        return Batch(payloads, self._position(), ids or None) if payloads else None

    def _take(self, count: int, room: int) -> tuple[list[bytes | Unreadable], int]:
        """Return up to `count` records of the current file, and their size."""
        records: list[bytes | Unreadable] = []
        size, checksum = 0, self._at.checksum
        for record in self._records:
            records.append(record)
            payload = record if isinstance(record, bytes) else record.raw
            size += len(payload)
            checksum = zlib.crc32(payload, checksum + 1)
            if len(records) == count or size >= room:
                break
        else:
            self._at.is_at_end = True
        self._at.records += len(records)
        self._at.checksum = checksum
        return records, size

    def _as_chunk(self, records: list[bytes | Unreadable]) -> list[bytes | Unreadable]:
        failures: list[bytes | Unreadable] = [one for one in records if isinstance(one, Unreadable)]
        if len(failures) == len(records):
            return failures
        lines, chunk = as_lines([one for one in records if isinstance(one, bytes)], Form.OTHER, "lines"), io.BytesIO()
        write_file(chunk, self._format, [lambda: io.BytesIO(lines)])
        return [chunk.getvalue(), *failures]

    def _position(self) -> Any:
        self._at.mark = None if self._at.is_at_end or self._reader is None else self._reader.tell()
        return msgspec.structs.asdict(self._at)

    def _open_next(self) -> bool:
        if self._next == len(self._files):
            return False
        file, at = self._files[self._next], self._at
        at.earlier_checksum = _summary(self._files[at.earlier_files : self._next], at.earlier_checksum)
        at.earlier_files = self._next
        self._next += 1
        at.file, at.version, at.records, at.checksum, at.is_at_end = file.name, self._version(file), 0, 0, False
        self._stack.close()
        self._reader, self._format = open_reader(
            self._location, file.name, self._options, self._hinted_types, self._stack
        )
        self._records = iter(self._reader)
        return True

    def _version(self, file: FileInfo) -> str:
        return f"{file.size} {file.changed_at} {zlib.crc32(ascii(self._options).encode())}"

    def _restore(self, position: Any) -> Batch | None:
        """List the files and seek to `position`. If a partly read file was removed, return a batch that reports it."""
        self._at, self._reader = _Position(), None
        self._files = files = self._location.matches()
        if position is None and not files:
            raise ConnectorError(f"no file matches {self._location.url}")
        old = _Position(**position or {})
        earlier = [file for file in files if file.name < old.file]
        self._check_earlier(earlier, old)
        self._next = len(earlier)
        listed_at = max([old.listed_at, *(file.changed_at for file in files)])
        self._at = msgspec.structs.replace(
            old, is_at_end=True, earlier_files=len(earlier), earlier_checksum=_summary(earlier), listed_at=listed_at
        )
        if self._next < len(files) and files[self._next].name == old.file:
            self._continue_file(old)
        elif not old.is_at_end:
            lost = Unreadable(f"{old.file} was removed after its first {old.records} records had been read")
            return Batch([lost], self._position())
        return None

    def _check_earlier(self, earlier: list[FileInfo], old: _Position) -> None:
        if _summary(earlier) == old.earlier_checksum:
            return
        newer = [file.name for file in earlier if file.changed_at > old.listed_at]
        if newer or len(earlier) >= old.earlier_files:  # otherwise, finished files were only removed
            raise JobChanged(
                f"{', '.join(newer[:3]) or 'a file'} in {self._location.url} was added or changed after the job had "
                f"read up to {old.file}: undo that, or give new files names that sort later"
            )

    def _continue_file(self, old: _Position) -> None:
        is_unchanged = old.version == self._version(self._files[self._next])
        if is_unchanged and old.is_at_end:
            self._next += 1
            return
        self._open_next()
        if is_unchanged and old.mark is not None and self._reader is not None:
            self._reader.seek(old.mark)
            self._at.records, self._at.checksum = old.records, old.checksum
            return
        while self._at.records < old.records and not self._at.is_at_end:
            self._take(min(old.records - self._at.records, BATCH_RECORDS), BATCH_BYTES)
        if (self._at.records, self._at.checksum) != (old.records, old.checksum):
            raise JobChanged(
                f"the first {old.records} records of {self._location.root}{old.file} have changed since the job read "
                f"them: restore the file, and the options with which it was read"
            )
        if self._format == "whole" and old.records:
            self._at.is_at_end = True


def _summary(files: list[FileInfo], checksum: int = 0) -> int:
    for file in files:
        checksum = zlib.crc32(ascii((file.name, file.size)).encode(), checksum)
    return checksum


def _printable(name: str) -> str:
    return name.encode(errors="backslashreplace").decode()
