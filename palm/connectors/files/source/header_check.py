"""Finds the header of the job's first file, and warns if a CSV file that is not refused lacks one of its columns.

The journal keeps that file's header, because a nightly job may meet a renamed column long after the file is gone. The
workers of a direct job answer in any order, so their headers wait, also in the journal, until the first is known.
"""

from __future__ import annotations

from functools import partial
from typing import Callable, Sequence

import msgspec

from palm.connectors.files.formats.headers import FileHeader, listed_columns
from palm.connectors.files.read_options import ReadOptions
from palm.core.text.printable import encodable
from palm.named_jobs.data_warnings import DataWarnings

_MAX_WAITING = 32
"""The most different headers that wait. Files without a header each seem to have another."""
_NOTE = "CSV headers"


class _Headers(msgspec.Struct):
    first: FileHeader | None = None
    waiting: list[FileHeader] = []


class HeaderCheck:
    """Compares the headers of the source at `url`. Only one thread may use it."""

    def __init__(self, url: str, options: ReadOptions, warnings: DataWarnings) -> None:
        self._url = encodable(url)
        self._warnings = warnings
        # A header that was read before these options were corrected is void.
        self._subject = ascii((url, options.skip_lines, options.delimiter, options.encoding, options.quoting))
        stored = warnings.load_note(_NOTE, self._subject)
        self._headers = msgspec.msgpack.decode(stored, type=_Headers) if stored else _Headers()

    @property
    def first(self) -> FileHeader | None:
        return self._headers.first

    def add(self, headers: Sequence[FileHeader]) -> None:
        """Compare headers with the first, or keep them until `choose_first` has found it."""
        first = self._headers.first
        if first is not None:
            for header in headers:
                self._compare(header)
        elif headers:
            distinct: dict[tuple[str, ...], FileHeader] = {}
            for header in sorted([*self._headers.waiting, *headers], key=lambda header: header.file):
                distinct.setdefault(header.columns, header)
            self._save(_Headers(waiting=list(distinct.values())[:_MAX_WAITING]))

    def choose_first(self, has_unread_before: Callable[[str], bool] = lambda file: False) -> None:
        """Take the earliest waiting header for the first, unless that of an earlier file may still arrive."""
        waiting = self._headers.waiting
        if waiting and not has_unread_before(waiting[0].file):
            self._headers = _Headers(first=waiting[0])
            self.add(waiting[1:])
            self._save(self._headers)

    def _compare(self, header: FileHeader) -> None:
        first = self._headers.first
        assert first is not None, "it has been chosen"
        if header.columns == first.columns:
            return
        if header.file == first.file:  # it has been repaired
            self._save(_Headers(first=header))
            return
        if not (first.is_csv and header.is_csv):
            return
        describe = partial(self._describe, first, header)
        self._warnings.warn_of_all(f"missing column {self._url}", first.missing_from(header), describe)

    def _save(self, headers: _Headers) -> None:
        self._headers = headers
        self._warnings.save_note(_NOTE, self._subject, msgspec.msgpack.encode(headers))

    def _describe(self, first: FileHeader, header: FileHeader, missing: list[str]) -> str:
        added = header.missing_from(first)
        instead = f", and has {listed_columns(added)} instead" if added else ""
        return (
            f"{header.file!r} in {self._url} lacks {listed_columns(missing)} of the first file, {first.file!r}"
            f"{instead}. "
            "A field without a column gets its default, if it has one: correct the header, unless the files are meant "
            "to differ, as in a join. If they have no header, each loses its first row: name the columns with columns= "
            "(--columns in palm job), in a new job"
        )
