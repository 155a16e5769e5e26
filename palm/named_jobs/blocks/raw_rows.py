"""`RawRows`, rows of a file that a job passes on as one text: unparsed lines of CSV, or lines of JSON."""

from __future__ import annotations

from msgspec import Struct

NO_LAYOUT = b""
"""The layout of lines that are finished payloads. The journal stores them as such."""


class RawRows(Struct, frozen=True):
    """Consecutive lines, each of which is one record. A change to these fields is a change to the journal's schema.

    Attributes:
        layout: Everything that decides how the lines are read. See `palm.connectors.files.formats.raw_csv`.
        line: The number of the first line in its file.
        text: The lines, as UTF-8.
    """

    layout: bytes
    line: int
    count: int
    text: bytes

    def __len__(self) -> int:
        return self.count
