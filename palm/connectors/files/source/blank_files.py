"""Tells apart files that have nothing in them, only a header, or rows."""

from __future__ import annotations

from contextlib import closing, suppress
from typing import Iterable

from palm.connectors.files.read_options import ReadOptions
from palm.connectors.files.source.file_source import FileSource
from palm.connectors.files.storage.locations import FileInfo, Location
from palm.errors import ConnectorError
from palm.named_jobs.job_types import JobTypes

_SAMPLE_BYTES = 1 << 16
_BLANK = b" \t\r\n\x00\xef\xbb\xbf\xfe\xff"
"""The bytes of whitespace and byte order marks, in UTF-8, UTF-16 and UTF-32."""


def are_blank(location: Location, names: Iterable[str]) -> bool:
    """Whether the files have only whitespace once they are decompressed, as after `failing_export | gzip`."""
    for name in names:
        with location.open_for_reading(name) as file:
            if file.read(_SAMPLE_BYTES).strip(_BLANK):
                return False
    return True


def has_rows(location: Location, options: ReadOptions, file: FileInfo) -> bool:
    """Whether a file gives any message. One that cannot be read may have rows."""
    with suppress(ConnectorError), closing(FileSource(location, options, JobTypes(), dict, [file])) as source:
        batch = source.read(None)
        return batch is not None and bool(batch.payloads)
    return True
