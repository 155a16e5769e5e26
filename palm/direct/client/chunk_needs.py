"""Decides, from the names of a job's files and the hints of its functions, whether its chunks need current workers."""

from __future__ import annotations

from typing import Collection, Iterable

from palm.connectors.files.formats.format_table import FORMATS, format_of
from palm.connectors.files.formats.parquet_format import has_gzip_suffix
from palm.connectors.files.read_options import Format, ReadOptions
from palm.connectors.files.storage.locations import split_compression
from palm.direct import chunk_marks
from palm.direct.splits import InputSplit
from palm.named_jobs.job_types import JobTypes


class ChunkNeeds:
    """The needs of one run, which has the splits `splits` left and writes files of `sink_formats`."""

    def __init__(
        self, options: ReadOptions, splits: Iterable[InputSplit], sink_formats: Collection[Format], types: JobTypes
    ) -> None:
        ranges = [file_range for split in splits for file_range in split.ranges]
        names = [file_range.file.lower() for file_range in ranges]
        self._options = options
        self._types = types
        self._writes_rows = any(FORMATS[format].has_rows for format in sink_formats)
        self._has_new_chunks = any(map(chunk_marks.has_new_chunks, ranges))
        self._formats = {options.format or format_of(split_compression(name)[0]) for name in names}
        self._reads_rows = any(FORMATS[format].has_rows for format in self._formats if format)
        self._has_undecided_files = not options.format and any(map(_has_undecided_format, names))

    def needs_current_workers(self, *, all_are_current: bool) -> bool:
        """Whether workers of release 0.7.0 must get no splits. They can run a job that takes chunks as bytes, so such
        a job gets the faster chunks only if it begins without those workers.
        """
        if self._has_new_chunks or self._writes_rows and self._types.returns_tables():
            return True
        may_read_rows = self._has_undecided_files or self._reads_rows
        if may_read_rows and self._types.takes_tables():
            return True
        return all_are_current and bool(self._options.chunk) and "parquet" in self._formats

    def warn_of_rows_as_text(self) -> None:
        if not self._options.chunk and self._reads_rows:
            self._types.warn_of_rows_as_text()


def _has_undecided_format(name: str) -> bool:
    """Whether only a file's content shows its format."""
    return name.endswith(".zip") or has_gzip_suffix(name) or split_compression(name)[0].endswith(".json")
