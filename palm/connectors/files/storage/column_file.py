"""A large Parquet file in a bucket. It downloads only the columns that its reader announces, many ranges at once."""

from __future__ import annotations

import io
import time
from contextlib import nullcontext, suppress
from math import inf
from typing import Sequence

from palm.connectors.files.storage.block_cache import BlockCache
from palm.connectors.files.storage.column_plan import ColumnChunk, ColumnPlan, Span, cost_of
from palm.connectors.files.storage.concurrency import for_each
from palm.connectors.files.storage.downloads import download, open_version
from palm.connectors.files.storage.locations import CachedFile, Location, error_text, split_compression

MAX_FETCH_BYTES = 64 << 20
"""The most bytes that have been requested and not yet read."""

REQUEST_BYTES = 4 << 20
"""The size at which a range is divided, because a store limits the bandwidth of each connection."""

MAX_GAP_BYTES = 4 << 10
"""Ranges that are this close share a request. Some writers put metadata between the columns."""

AHEAD_S = 0.5
"""A worker fetches the rows for about this time, because another worker may get the later ones."""

MAX_GROWTH = 16
"""A reader fetches at most this many times the rows that it has read, which say little about its speed at first."""


def open_columns(location: Location, name: str, small_file_bytes: int) -> ColumnFile | None:
    """Return None if the file is better opened like any other."""
    _, compression = split_compression(name)
    if not location.has_buckets or compression or name in location.downloaded:
        return None
    shared = location.shared_file()
    info = shared.info if shared else location.file_info(name)
    if info is None or not info.etag or (info.size or 0) <= small_file_bytes:
        return None
    file = shared or CachedFile(info, BlockCache(MAX_FETCH_BYTES + REQUEST_BYTES), name)
    return ColumnFile(location, file, may_stop_early=shared is not None)


class ColumnFile(io.IOBase):
    """One version of an object. Reading raises OSError if the store fails, or has another version.

    Attributes:
        next_row: The first row that the reader has not yet passed on. The reader sets it.
    """

    def __init__(self, location: Location, file: CachedFile, *, may_stop_early: bool) -> None:
        self.next_row = 0
        self._location = location
        self._info, self._cache, self._key = file
        self._size = file.info.size or 0
        self._may_stop_early = may_stop_early
        self._position = 0
        self._pinned = open_version(location, file.info) if getattr(location.fs, "version_aware", False) else None
        """With that storage option, an open file can still be read after its object has been replaced."""
        self.expect([], range(0))

    def expect(self, chunks: Sequence[ColumnChunk], rows: range) -> None:
        """Announce that the reader will read these chunks from their beginnings, to get `rows`."""
        # A damaged footer can have any offsets, and the reader will report that.
        self._plan = ColumnPlan([chunk for chunk in chunks if 0 <= chunk.start < chunk.stop <= self._size], rows.stop)
        self._first_row = self.next_row = rows.start
        self._began_at = time.monotonic()
        self._waited_s = 0.0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        origins = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self._size}
        self._position = origins[whence] + offset
        return self._position

    def read(self, size: int = -1) -> bytes:
        stop = self._size if size < 0 else min(self._position + size, self._size)
        pieces = []
        while self._position < stop:
            pieces.append(self._read_block(self._position, stop))
            self._position += len(pieces[-1])
        return b"".join(pieces)

    def close(self) -> None:
        # A reader can outlive its file until a garbage collection, and must not keep the blocks.
        self._cache = BlockCache(0)
        super().close()

    def _read_block(self, start: int, stop: int) -> memoryview:
        """Return the first bytes of a range."""
        chunk = self._plan.chunk_at(start)
        if chunk is None:  # such as the footer
            block = Span(start, stop)
            return memoryview(self._cached(block) or self._fetch([block], []))
        block = next(chunk.blocks(start, stop))
        content = self._cached(block) or self._fetch_with_next_rows(chunk, start, stop)
        chunk.read_to = min(stop, block.stop)
        return memoryview(content)[start - block.start : stop - block.start]

    def _cached(self, block: Span) -> bytes | None:
        return self._cache.get((self._key, block))

    def _fetch_with_next_rows(self, chunk: ColumnChunk, start: int, stop: int) -> bytes:
        # Looking these up also makes the cache keep them, and evict the blocks that have been read.
        unread = list(filter(self._cached, self._plan.unread_blocks()))
        free_bytes = MAX_FETCH_BYTES - cost_of(unread)
        needed = list(chunk.blocks(start, min(stop, start + max(free_bytes, REQUEST_BYTES // 2))))
        needed_row = chunk.row_at(needed[-1].start)
        self._plan.expect_jump_to(needed_row)
        last_row = max(needed_row, self.next_row + self._rows_ahead())
        return self._fetch(needed, self._plan.take(last_row, free_bytes - cost_of(needed)))

    def _rows_ahead(self) -> float:
        if not self._may_stop_early:
            return inf
        working_s = time.monotonic() - self._began_at - self._waited_s
        return (self.next_row - self._first_row) * AHEAD_S / max(working_s, AHEAD_S / MAX_GROWTH)

    def _fetch(self, needed: list[Span], later: list[Span]) -> bytes:
        """Download blocks into the cache, and return the first that is needed."""
        began_at = time.monotonic()
        missing = [block for block in sorted({*needed, *later}) if not self._cached(block)]
        self._cache.make_room(cost_of(missing))
        with suppress(Exception):  # every filesystem has its own, and a block that is needed gets another attempt
            for_each(self._location, self._download, _as_requests(missing))
        content = self._cached(needed[0]) or self._download_with_retries(needed)
        self._waited_s += time.monotonic() - began_at
        return content

    def _download(self, blocks: list[Span]) -> None:
        self._keep(blocks, download(self._location, self._info, blocks[0].start, blocks[-1].stop))

    def _download_with_retries(self, blocks: list[Span]) -> bytes:
        """Use the filesystem's own file, which repeats a response that breaks off. Returns the first block."""
        start, stop = blocks[0].start, blocks[-1].stop
        try:
            content = self._read_range(start, stop)
        except (OSError, MemoryError):
            raise
        except Exception as error:  # any other class would be taken for a damaged file
            raise OSError(error_text(error)) from error
        if len(content) != stop - start:
            raise OSError(f"{stop - start} bytes were requested, but {len(content)} have arrived")
        self._keep(blocks, content)
        return content[: blocks[0].stop - start]

    def _read_range(self, start: int, stop: int) -> bytes:
        if self._location.serves_listed_versions:
            return download(self._location, self._info, start, stop)
        with nullcontext(self._pinned) if self._pinned else open_version(self._location, self._info) as file:
            file.seek(start)
            return bytes(file.read(stop - start))

    def _keep(self, blocks: list[Span], content: bytes) -> None:
        start = blocks[0].start
        for block in blocks:
            self._cache.put((self._key, block), content[block.start - start : block.stop - start])


def _as_requests(blocks: list[Span]) -> list[list[Span]]:
    """Group sorted blocks that are next to each other."""
    requests: list[list[Span]] = []
    for block in blocks:
        is_near = bool(requests) and 0 <= block.start - requests[-1][-1].stop <= MAX_GAP_BYTES
        if not is_near or block.stop - requests[-1][0].start > REQUEST_BYTES:
            requests.append([])
        requests[-1].append(block)
    return requests
