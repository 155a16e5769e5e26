"""Tells whether a file still has the content that a job has read, even if it was touched or copied again."""

from __future__ import annotations

import re
import zlib
from dataclasses import fields
from typing import Callable, NamedTuple

from palm.connectors.files.read_options import ReadOptions
from palm.connectors.files.storage.locations import FileInfo, Location
from palm.named_jobs.stored_records import FinishedFile

_BLOCK_BYTES = 1 << 20
_MD5_ETAG = re.compile(r"(?P<digest>[0-9a-f]{32})(?P<parts>-[0-9]+)?")
_NO_VERSION = "0.0"


class ReadFile(NamedTuple):
    """A file as a job has read it. See `FinishedFile` for the last two fields."""

    info: FileInfo
    checksum: str = ""
    failed_options: str = ""

    def to_record(self) -> FinishedFile:
        info, checksum = self.info, self.checksum
        return FinishedFile(
            info.size, info.size, version_of(info), checksum, checksum, info.changed_at, self.failed_options
        )


def checksum_of(location: Location, file: FileInfo) -> str:
    """Return a file's checksum as `method:digest`, or "" if it has none.

    A second download would double the cost of a job, so an object has one only if its ETag is a hash of its content,
    and a file on another remote filesystem, such as SFTP, only if it is small.
    """
    if location.has_buckets or location.is_http:
        etag = _MD5_ETAG.fullmatch(file.etag.strip('"'))
        return f"etag{etag['parts'] or ''}:{etag['digest']}" if etag else ""
    if not location.is_local and (file.size is None or file.size > _BLOCK_BYTES):
        return ""
    checksum = 0
    try:
        with location.open_for_reading(file.name, decompress=False) as opened:
            while block := opened.read(_BLOCK_BYTES):
                checksum = zlib.crc32(block, checksum)
    except Exception:  # every filesystem has its own exceptions, and the file's reader reports them
        return ""
    return f"crc32:{checksum:08x}"


def are_comparable(checksum: str, other: str) -> bool:
    return bool(checksum) and checksum.partition(":")[0] == other.partition(":")[0]


def is_untouched(known: FinishedFile, file: FileInfo) -> bool:
    """Whether a listing shows, without reading the file, that its record is up to date."""
    if (file.size, version_of(file)) != (known.size, known.version):
        return False
    # `cp -p` and `rsync -t` can restore the time of the last write, but not that of the last change.
    return not known.checksum or 0 < file.changed_at == known.changed_at


def has_same_content(known: FinishedFile, file: FileInfo, compute_checksum: Callable[[FileInfo], str]) -> bool | None:
    """Whether a file has the content that was read. Returns None if only its size is known to be the same."""
    if file.size != known.read_size:
        return False
    if not known.read_checksum:
        return True if is_untouched(known, file) and known.version != _NO_VERSION else None
    checksum = known.checksum if is_untouched(known, file) else compute_checksum(file)
    return checksum == known.read_checksum if are_comparable(checksum, known.read_checksum) else None


def version_of(file: FileInfo) -> str:
    # An object store's listing can have more precise times than its answer about one object.
    return file.etag.strip('"') or repr(float(file.written_at))


def options_checksum(options: ReadOptions) -> str:
    """Return a checksum of the options that are set, so that a later release's new option does not change it."""
    defaults = ReadOptions()
    values = {field.name: getattr(options, field.name) for field in fields(options)}
    values["nulls"] = tuple(sorted(options.nulls))  # it may be a set
    chosen = {name: value for name, value in values.items() if value != getattr(defaults, name)}
    return f"{zlib.crc32(ascii(chosen).encode()):08x}"
