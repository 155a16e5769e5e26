"""Downloads the listed version of an object, without first asking the store about it."""

from __future__ import annotations

from contextlib import closing
from typing import Any

from palm.connectors.files.storage.locations import FileInfo, Location
from palm.connectors.files.storage.s3_requests import get_object

_CHANGED = "it has changed while it was being read"


def download(location: Location, file: FileInfo, start: int, stop: int) -> bytes:
    """Return a range of a file in a bucket. Raises OSError if the file no longer has the ETag of `file`.

    This takes one request on S3, and two on other stores, whose libraries do not show the ETag of a download. A
    response that breaks off is not tried again, so callers fall back to an open file after any exception.
    """
    from fsspec.asyn import sync

    path = location.root + file.name
    if location.is_s3 and location.fs.async_impl:
        content = sync(location.fs.loop, _read_version, location.fs, path, file, start, stop)
    else:
        content = location.fs.cat_file(path, start=start, end=stop) if stop > start else b""
        if not location.serves_listed_versions and not is_current(location, file):
            raise OSError(_CHANGED)
    if len(content) != stop - start:
        raise OSError(f"{stop - start} bytes were requested, but {len(content)} have arrived")
    return bytes(content)


def open_version(location: Location, file: FileInfo) -> Any:
    """Open a file without read-ahead. It fails if its object is replaced, so no row is made of two versions."""
    opened = location.fs.open(location.root + file.name, "rb", cache_type="none")
    if not _has_etag(file, opened.details.get("ETag") or opened.details.get("etag") or ""):
        raise OSError(_CHANGED)
    return opened


def is_current(location: Location, file: FileInfo) -> bool:
    """Ask the store whether a file still has the ETag of `file`."""
    current = location.file_info(file.name)
    return current is not None and _has_etag(file, current.etag)


async def _read_version(fs: Any, path: str, file: FileInfo, start: int, stop: int) -> bytes:
    byte_range = range(start, stop) if file.size else None  # an empty object has no valid range
    response = await get_object(fs, path, byte_range)
    with closing(response["Body"]) as body:
        if not _has_etag(file, response.get("ETag", "")):
            raise OSError(_CHANGED)
        return bytes(await body.read())


def _has_etag(file: FileInfo, etag: str) -> bool:
    # Some stores put an ETag in quote marks in one kind of answer, and not in another.
    return etag.strip('"') == file.etag.strip('"')
