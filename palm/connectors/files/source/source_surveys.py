"""Draws the conclusions that take several of a job's files, and keeps them in the journal for its later runs.

The client does this, also for a direct job. A file that cannot be read is passed over, and reported in its turn.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import ExitStack, suppress
from typing import Any, Callable, Iterable, Iterator, Sequence

import msgspec

from palm.connectors.files.formats.conventions import Conventions, Survey
from palm.connectors.files.formats.csv_numbers import SAMPLE_ROWS, infer_type
from palm.connectors.files.formats.csv_rows import CsvRows
from palm.connectors.files.formats.headers import FileHeader
from palm.connectors.files.formats.interfaces import OpenRequest, Reader
from palm.connectors.files.formats.readers import open_reader
from palm.connectors.files.read_options import ReadOptions
from palm.connectors.files.source.column_options import may_have_format
from palm.connectors.files.source.header_check import HeaderCheck
from palm.connectors.files.source.renamed_columns import header_of
from palm.connectors.files.storage.locations import FileInfo, Location
from palm.named_jobs.job_types import JobTypes

_NOTE = "conventions"
_SAMPLE_FILES = 10
"""The most files in the sample for the types, as in DuckDB. The first gives most of the rows."""
_MAX_WITNESSES = 32
"""The number of files with a decimal separator after which the search for those ends."""


class _Stored(msgspec.Struct):
    types: dict[str, str] | None = {}
    separators: set[str] = set()
    old_files: set[bytes] = set()
    may_mix_encodings: bool = False


class SourceSurveys:
    """The surveys of one run of a source. Only one thread at a time may use it.

    Attributes:
        conventions: The conclusions so far.
        old_files: The files of a direct job that release 0.16.0 has begun. See `Conventions`.
        headers: The headers of the files so far.
    """

    def __init__(self, location: Location, listing: Sequence[FileInfo], options: ReadOptions, types: JobTypes) -> None:
        self.conventions = Conventions()
        self.old_files: set[bytes] = set()
        self.headers = HeaderCheck(location.url, options, types.warnings)
        self._location = location
        self._listing = listing
        self._options = options
        self._types = types

    def begin(self, *, has_begun: bool, begun_files: Iterable[bytes] = ()) -> None:
        """Load the job's conclusions. A job that has begun without storing any is one of release 0.16.0."""
        stored = _Stored()
        if has_begun and (note := self._types.warnings.load_note(_NOTE, self._location.key)):
            stored = msgspec.msgpack.decode(note, type=_Stored)
        elif has_begun:
            has_read_rows = self._types.source is not None or self._options.chunk
            stored = _Stored(None if has_read_rows else {}, old_files=set(begun_files), may_mix_encodings=True)
        self.conventions = Conventions(stored.types, stored.separators, first_header=self.headers.first)
        self.conventions.snapshots = self._location.snapshots
        self.conventions.may_mix_encodings = stored.may_mix_encodings
        self.old_files = stored.old_files
        if stored.types == {} and (files := self._csv_files()) and self._types.takes_tables():
            self.conventions.types = self._infer_types(files)
        self.save()

    def add(self, found: Conventions) -> None:
        """Add the conclusions of a worker. The first type of a column stays."""
        known = self.conventions
        if known.types is not None and found.types:
            known.types = found.types | known.types
        known.separators = known.separators | found.separators

    def choose_first(self, header: FileHeader) -> None:
        """Take a header for the first, unless there is one. An ordinary job opens its files in order."""
        if self.headers.first is None:
            self.headers.add([header])
            self.headers.choose_first()
        self.conventions.first_header = self.headers.first

    def save(self) -> None:
        """Store the conclusions with the next commit, which has the first rows that depend on them."""
        known = self.conventions
        known.first_header = self.headers.first or known.first_header
        stored = _Stored(known.types, known.separators, self.old_files, known.may_mix_encodings)
        self._types.warnings.save_note(_NOTE, self._location.key, msgspec.msgpack.encode(stored, order="deterministic"))

    def survey(self, survey: Survey) -> None:
        """Complete one of the conclusions, unless that has been done."""
        known = self.conventions
        if survey == "separators" and not known.has_all_separators:
            found = self._look_into(self._csv_files(), _separators_in)
            witnesses = [separators for _, separators in zip(range(_MAX_WITNESSES), found, strict=False)]
            known.separators, known.has_all_separators = known.separators.union(*witnesses), True
        elif survey == "first header" and known.first_header is None:
            headers = self._look_into(self._listing, lambda request, reader: header_of(request, reader, ()))
            known.first_header = next(headers, FileHeader("", (), ()))

    def _csv_files(self) -> list[FileInfo]:
        return [file for file in self._listing if may_have_format(file, "csv", self._options)]

    def _infer_types(self, files: Sequence[FileInfo]) -> dict[str, str]:
        cells = defaultdict[str, set[str]](set)
        with_commas: set[str] = set()

        def add_sample(request: OpenRequest, reader: Reader) -> None:
            if isinstance(reader, CsvRows):
                for name, sample in reader.sample_cells(SAMPLE_ROWS // 8 if cells else SAMPLE_ROWS).items():
                    cells[name] |= sample
                    with_commas.update([name] if reader.allows_decimal_comma else [])

        spread = sorted({(len(files) - 1) * step // (_SAMPLE_FILES - 1) for step in range(_SAMPLE_FILES)})
        list(self._look_into([files[index] for index in spread], add_sample, infers_types=False))
        return {name: infer_type(sample, allows_comma=name in with_commas) for name, sample in cells.items()}

    def _look_into(
        self, files: Iterable[FileInfo], look: Callable[[OpenRequest, Reader], Any], *, infers_types: bool = True
    ) -> Iterator[Any]:
        """Open each file without affecting the job's types, and yield the results of `look` that are true."""
        types = self._types.without_source()
        for file in files:
            known = self.conventions.types
            conventions = Conventions(dict(known) if infers_types and known is not None else None)
            conventions.snapshots = self._location.snapshots
            conventions.may_mix_encodings = self.conventions.may_mix_encodings
            found = None
            with suppress(Exception), ExitStack() as stack:  # every filesystem and decompressor has its own exceptions
                request = OpenRequest(
                    self._location, file.name, self._options, types, lambda: types.payload() or {}, stack
                )._replace(conventions=conventions)
                found = look(request, open_reader(request)[0])
            if found:
                yield found


def _separators_in(request: OpenRequest, reader: Reader) -> set[str]:
    return reader.find_separators() if isinstance(reader, CsvRows) and reader.delimiter == ";" else set()
