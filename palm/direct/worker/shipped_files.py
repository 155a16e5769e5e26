"""The files of a shipped split. To the readers and writers they are a bucket, whose requests go to the client.

No URL or name of such a split ever reaches fsspec or the operating system, so none needs checking here.
"""

from __future__ import annotations

import io
import os
from collections import deque
from contextlib import contextmanager
from typing import Any, Hashable, Iterator, Mapping, Sequence

from palm.connectors.files.storage.block_cache import BlockCache
from palm.connectors.files.storage.locations import FileInfo, Location
from palm.direct.messages import Place, Shipping
from palm.direct.worker.file_channel import FileChannel, Transfer
from palm.direct.worker.storage import InputLocation
from palm.direct.worker.transfer_window import PIECES
from palm.wire.shipping import MAX_GROUP_OPERATIONS, FileName, FileResult, Group, Read, Stat, Write

MAX_OPEN_FILES = 16
"""How many files an attempt reads or writes at once."""


class ShippedFiles:
    """Implements `FileAccess` for one attempt."""

    option = 'direct="shipped"'

    def __init__(self, channel: FileChannel, shipping: Shipping, scope: Hashable) -> None:
        self.scope = scope
        self._channel = channel
        self._shipping = shipping

    def locate_source(self, url: str, cache: BlockCache, known_directories: dict[str, bool]) -> InputLocation:
        storage = _ClientStorage(self._channel, None, self._shipping.source)
        return _ShippedSource(url, cache, storage, takes_groups=self._shipping.takes_groups)

    def locate_sink(self, index: int, url: str) -> Location:
        return _ShippedSink(url, _ClientStorage(self._channel, index, self._shipping.sinks[index]))

    def check_name(self, url: str, location: Location, name: str) -> None:
        """Do nothing, because the client decides which names it serves."""


class _ClientStorage:
    """The source or one sink, with the few methods of an fsspec filesystem that a split calls."""

    def __init__(self, channel: FileChannel, sink: int | None, place: Place) -> None:
        self.channel = channel
        self.place = place
        self._sink = sink

    def file_named(self, name: str) -> FileName:
        return FileName(self._sink, os.fsencode(name))

    def cat_file(self, path: str, start: int, end: int) -> bytes:
        file = self.file_named(path.removeprefix(self.place.root))
        transfers = deque[Transfer]()
        pieces = []
        while start < end:
            if len(transfers) > PIECES:
                pieces.append(transfers.popleft().wait().data)
            size = min(end - start, self.channel.read_window.piece_bytes)
            transfers.append(self.channel.start(Read(file, start, size)))
            start += size
        pieces += [transfer.wait().data for transfer in transfers]
        return b"".join(pieces)

    def rm_file(self, path: str) -> None:
        """Do nothing, because the client deletes the files of failed attempts with its hidden directory."""


class _ShippedLocation(Location):
    fs: _ClientStorage

    def _connect(self, url: str, storage_options: Mapping[str, Any], is_output: bool) -> None:
        self.root = self.fs.place.root
        self.pattern = self.fs.place.pattern
        self.has_buckets = self.serves_listed_versions = True
        self.is_local = self.is_s3 = False
        self.max_requests = MAX_OPEN_FILES


class _ShippedSource(_ShippedLocation, InputLocation):
    def __init__(self, url: str, cache: BlockCache, storage: _ClientStorage, *, takes_groups: bool) -> None:
        self.fs = storage
        self.max_group_files = MAX_GROUP_OPERATIONS if takes_groups else 1
        self.has_growing_files = not storage.place.has_buckets
        super().__init__(url, cache, {})

    @property
    def read_s(self) -> float:
        return self.fs.channel.client_read_ns / 1e9

    def file_info(self, name: str) -> FileInfo | None:
        return _info_in(self.fs.channel.start(Stat(self.fs.file_named(name))).wait(), name)

    def download_group(self, files: Sequence[FileInfo]) -> dict[str, bytes]:
        piece_bytes = self.fs.channel.read_window.piece_bytes
        pieces = [
            (file.name, Read(self.fs.file_named(file.name), start, min(piece_bytes, size - start)))
            for file in files
            if (size := file.size)
            for start in range(0, size, piece_bytes)
        ]
        transfers = [self.fs.channel.start(group) for group in _packed([read for _, read in pieces], piece_bytes)]
        results = [result for transfer in transfers for result in transfer.wait().results]
        contents = {file.name: b"" for file in files}
        for (name, _), result in zip(pieces, results, strict=True):
            contents[name] += result.data
        # A piece that has failed has no data.
        return {file.name: contents[file.name] for file in files if len(contents[file.name]) == file.size}

    def check_group(self, names: Sequence[str]) -> dict[str, FileInfo | None]:
        if len(names) < 2:
            return super().check_group(names)
        results = self.fs.channel.start(Group([Stat(self.fs.file_named(name)) for name in names])).wait().results
        return {name: _info_in(result, name) for name, result in zip(names, results, strict=True) if not result.error}

    def _download(self, start: int, stop: int) -> bytes:
        return self.fs.cat_file(self.root + self._file.name, start, stop)


def _info_in(result: FileResult, name: str) -> FileInfo | None:
    return None if result.size is None else FileInfo(name, result.size, 0, result.etag)


def _packed(reads: Sequence[Read], max_bytes: int) -> Iterator[Group]:
    """Divide reads of at most `max_bytes` each into groups of at most that size, in order."""
    group: list[Stat | Read] = []
    group_bytes = 0
    for read in reads:
        if group_bytes + read.size > max_bytes or len(group) == MAX_GROUP_OPERATIONS:
            yield Group(group)
            group, group_bytes = [], 0
        group.append(read)
        group_bytes += read.size
    if group:
        yield Group(group)


class _ShippedSink(_ShippedLocation):
    def __init__(self, url: str, storage: _ClientStorage) -> None:
        self.fs = storage
        super().__init__(url, {}, is_output=True)

    def exists(self, name: str) -> bool:
        """Spare the round trips for the hidden directory's marker. The client checks it for each new file."""
        return True

    @contextmanager
    def _open(self, name: str, mode: str) -> Iterator[_OutgoingFile]:
        file = _OutgoingFile(self.fs.channel, self.fs.file_named(name))
        yield file
        file.finish()


class _OutgoingFile(io.RawIOBase):
    """Sends its content while it is being written. Only `finish` completes it, because errors close it too."""

    def __init__(self, channel: FileChannel, file: FileName) -> None:
        self._channel = channel
        self._file = file
        self._buffer = bytearray()
        self._sent_bytes = 0
        self._transfers = deque[Transfer]()

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._sent_bytes + len(self._buffer)

    def write(self, data: Any) -> int:
        rest = content = memoryview(data).cast("B")
        while rest:
            room_bytes = self._channel.write_window.piece_bytes - len(self._buffer)
            if room_bytes > 0:
                self._buffer += rest[:room_bytes]
                rest = rest[room_bytes:]
            else:
                self._send(is_last=False)
        return len(content)

    def finish(self) -> None:
        self._send(is_last=True)
        while self._transfers:
            self._transfers.popleft().wait()

    def _send(self, *, is_last: bool) -> None:
        if len(self._transfers) > PIECES:
            self._transfers.popleft().wait()
        self._transfers.append(self._channel.start(Write(self._file, self._sent_bytes, bytes(self._buffer), is_last)))
        self._sent_bytes += len(self._buffer)
        self._buffer.clear()
