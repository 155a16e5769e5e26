"""Reads a large JSON Lines file as `RawRows`, so that the client runs no Python code for each line."""

from __future__ import annotations

from palm.connectors.files.formats.interfaces import OpenRequest, Reader
from palm.connectors.files.formats.line_formats import Lines, join_lines
from palm.named_jobs.blocks.raw_rows import NO_LAYOUT, RawRows
from palm.named_jobs.checked_payloads import check_payloads
from palm.named_jobs.job_types import JobTypes

MAX_CHARS, MAX_ROWS = 1 << 19, 4096
"""About the most that is read at once."""


class RawJsonLinesReader:
    """Reads those passages of an open file in which the function can take each line as it is."""

    def __init__(self, reader: Lines, types: JobTypes) -> None:
        self._reader = reader
        self._types = types
        sample = reader.text.sample
        self._chars = min(MAX_CHARS, MAX_ROWS * len(sample) // sample.count("\n"))

    @classmethod
    def of(cls, request: OpenRequest, reader: Reader) -> RawJsonLinesReader | None:
        """Return None unless the job takes raw rows, and the file is large enough to gain from them."""
        if not request.types.max_raw_payload_bytes or not isinstance(reader, Lines) or not reader.is_json:
            return None
        return None if reader.text.is_sample_complete or "\n" not in reader.text.sample else cls(reader, request.types)

    @property
    def unread_lines(self) -> int:
        """The number of lines that `read` has left to the file's reader."""
        return self._reader.text.unread_lines

    def read(self) -> RawRows | None:
        """Return None if the file's reader must read the next rows."""
        file, types = self._reader.text, self._types
        # Without blocks, raw rows would only keep release 0.16.0 from continuing the job.
        if not types.is_in_blocks or file.unread_lines or not (text := file.read_text(self._chars)):
            return None
        payloads = self._reader.encode_plainly(text)
        checked = check_payloads(payloads, types.max_raw_payload_bytes, types)
        if not payloads or checked.reasons or checked.payloads != payloads:
            file.unread(text)
            return None
        first = file.line_number + 1
        file.line_number += len(payloads)
        return RawRows(NO_LAYOUT, first, len(payloads), join_lines(payloads))
