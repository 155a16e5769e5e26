"""Records in the journal which files an ordinary job has read, and with which content."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any, Callable, Mapping

from palm.connectors.files.formats.format_table import FORMATS
from palm.connectors.files.read_options import ReadOptions
from palm.connectors.files.source.checksums import ReadFile, checksum_of, options_checksum
from palm.connectors.files.source.file_source import FileSource
from palm.connectors.files.source.finished_files import FinishedFiles
from palm.connectors.files.source.full_paths import root_of
from palm.connectors.files.storage.locations import FileInfo, Location
from palm.core.text.printable import encodable
from palm.named_jobs.blocks.raw_rows import RawRows
from palm.named_jobs.connector import Batch, RecordBatch, SourceJournal
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.column_types import Field


@dataclass(slots=True)
class OpenedFile:
    """A file as it was when it was opened, and what has been read of it since."""

    info: FileInfo
    checksum: str = ""
    records: int = 0
    unreadable_records: int = 0
    """Counts only those of this run, so a resumed file never passes for one without a readable row."""
    is_recorded: bool = False


def has_unreadable(batch: Batch) -> bool:
    """Whether a batch has a record that is known to be unreadable. Raw rows follow a readable one of their file."""
    return not isinstance(batch.payloads, RawRows) and Unreadable in map(type, batch.payloads)


class RecordingSource(FileSource):
    """A `FileSource` that stores each file's record in the commit of the file's first rows, and again with its last."""

    def __init__(
        self,
        location: Location,
        options: ReadOptions,
        types: JobTypes,
        hinted_fields: Callable[[], Mapping[str, Field]],
        listing: list[FileInfo],
        journal: SourceJournal,
    ) -> None:
        super().__init__(location, options, types, hinted_fields, listing)
        self._journal = journal
        self._finished = FinishedFiles(journal.job, journal.source_index, root=root_of(location))
        self._options_checksum = options_checksum(options)
        self._opened: dict[str, OpenedFile] = {}
        """The files whose end has not been recorded, by `Record.file`."""

    def read(self, position: Any) -> Batch | None:
        batch = super().read(position)
        self._count_records()
        current = None if self._current.is_at_end else encodable(self._current.file)
        self._record([self._opened.pop(name) for name in list(self._opened) if name != current])
        return batch

    def _record(self, ended: list[OpenedFile]) -> None:
        files = list(map(self._as_read, ended))
        for opened in self._opened.values():
            if not opened.is_recorded:
                opened.is_recorded = True
                files.append(ReadFile(opened.info, opened.checksum))
        if files:
            self._journal.commit_with_batch(partial(self._finished.add_begun, files=files))

    def _as_read(self, ended: OpenedFile) -> ReadFile:
        has_failed = 0 < ended.records == ended.unreadable_records
        return ReadFile(ended.info, ended.checksum, self._options_checksum if has_failed else "")

    def _next_batch(self) -> Batch | None:
        batch = super()._next_batch()
        # A whole file is a message whose id is its name, which the job would not accept a second time.
        may_be_read_again = isinstance(batch, RecordBatch) and not (batch.ids and FORMATS[self._format].is_whole)
        if may_be_read_again and isinstance(batch, RecordBatch) and has_unreadable(batch):
            for start, stop in pairwise([*batch.records, len(batch.payloads)]):
                if opened := self._opened.get(batch.records[start].file or ""):
                    opened.unreadable_records += sum(isinstance(one, Unreadable) for one in batch.payloads[start:stop])
        return batch

    def _open_next(self, *, use_hints: bool = True) -> bool:
        self._count_records()
        return super()._open_next(use_hints=use_hints)

    def _count_records(self) -> None:
        if opened := self._opened.get(encodable(self._current.file)):
            opened.records = self._current.records

    def _prepare_file(self, index: int) -> None:
        super()._prepare_file(index)
        file = self._describe(self._files[index])
        self._opened[encodable(file.name)] = OpenedFile(file, checksum_of(self._location, file))

    def _describe(self, listed: FileInfo) -> FileInfo:
        if listed.name in self._location.downloaded:
            return listed
        # An upload may have finished since the listing. The next run must not take that for a change.
        return self._location.file_info(listed.name) or listed

    def _restore(self, position: Any) -> Batch | None:
        self._opened = {}
        return super()._restore(position)
