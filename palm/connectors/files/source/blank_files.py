"""Tells a file that has nothing in it from one that has a header but no rows."""

from __future__ import annotations

from typing import Iterable

from palm.connectors.files.storage.locations import Location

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
