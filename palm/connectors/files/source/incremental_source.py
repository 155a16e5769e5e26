"""Reads the files that an incremental job has not finished, wherever their names sort.

The position says only how far the current file has been read. A file is recorded as finished in the commit that stores
its last records, so after a crash each record is in the journal, or will be read, and never both.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import Any, Callable, Mapping

from palm.connectors.files.read_options import ReadOptions
from palm.connectors.files.source.file_source import FileSource, Position, content_version
from palm.connectors.files.source.finished_files import REMEDY, ChangedFile, FinishedFiles
from palm.connectors.files.source.full_paths import root_of
from palm.connectors.files.source.partitions import Partitions
from palm.connectors.files.source.replaced_inputs import warn_of_replaced_inputs
from palm.connectors.files.storage.locations import FileInfo, Location
from palm.core.text.printable import encodable
from palm.errors import JobChanged
from palm.named_jobs.connector import Batch, RecordBatch, SourceJournal
from palm.named_jobs.incremental import with_reload_advice
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.column_types import Field
from palm.wire.source_record import Record

_LOG = logging.getLogger("palm.client")


class IncrementalSource(FileSource):
    """The implementation of `Files` as a source with `incremental=True`. `_files` has only the unfinished files."""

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
        self._listing, self._journal = listing, journal
        self._finished = FinishedFiles(journal.job, journal.source_index, root=root_of(location))
        journal.read(self._finished.load)
        warn_of_replaced_inputs(location, listing, self._finished, journal.read, types.warnings)
        self._unrecorded: dict[str, FileInfo] = {}
        """The files that have been opened and are not yet recorded as finished, as they were when they were opened."""
        self._record_counts: dict[str, int] = {}

    def read(self, position: Any) -> Batch | None:
        batch = super().read(position)
        self._record_finished()
        return batch

    def _next_batch(self) -> Batch | None:
        batch = super()._next_batch()
        if not isinstance(batch, RecordBatch) or Unreadable not in map(type, batch.payloads):
            return batch
        payloads = [
            Unreadable(with_reload_advice(payload.reason), payload.raw) if isinstance(payload, Unreadable) else payload
            for payload in batch.payloads
        ]
        return RecordBatch(payloads, batch.position, batch.ids, batch.records)

    def _record_finished(self) -> None:
        current = self._current
        self._record_counts[current.file] = current.records
        names = [name for name in self._unrecorded if name != current.file or current.is_at_end]
        if names:
            files = [self._unrecorded.pop(name) for name in names]
            rows = sum(self._record_counts.pop(name) for name in names)
            self._journal.commit_with_batch(partial(self._finished.add, files=files, rows=rows))

    def _open_next(self, *, use_hints: bool = True) -> bool:
        self._record_counts[self._current.file] = self._current.records
        return super()._open_next(use_hints=use_hints)

    def _prepare_file(self, index: int) -> None:
        super()._prepare_file(index)
        file = self._files[index]
        if file.name not in self._location.downloaded:
            # An upload may have finished since the listing. The next run must not take that for a change.
            file = self._location.file_info(file.name) or file
        self._unrecorded[file.name] = file

    def _restore(self, position: Any) -> Batch | None:
        """Choose the files and seek to `position`. Returns a batch with a failure for each changed file, if any."""
        self._current, self._reader, self._next_file, self._unrecorded = Position(), None, 0, {}
        saved = Position(**position or {})
        is_partly_read = saved.records > 0 and saved.file not in self._finished
        if not self._listing:
            self._check_empty_listing(saved, is_new=position is None and not self._finished, is_done=not is_partly_read)
        comparison = self._finished.compare(self._listing, self._location.url)
        self._partitions = Partitions([], comparison.text_columns)
        self._files = comparison.new
        self._current = Position(file=saved.file)
        changed = comparison.changed
        if is_partly_read and (reason := self._resume(saved)):
            changed.append(ChangedFile(saved.file, reason))
        for warning in comparison.warnings:
            _LOG.warning("%s", warning)
        if comparison.records:
            self._journal.commit_with_batch(partial(self._finished.save, records=comparison.records))
        if not changed:
            return None
        origins = {index: Record(file=encodable(file.name)) for index, file in enumerate(changed)}
        return RecordBatch([Unreadable(file.reason) for file in changed], self._position(), records=origins)

    def _resume(self, saved: Position) -> str | None:
        """Continue a partly read file before the new ones. If that is impossible, end it and return the reason."""
        file = next((file for file in self._files if file.name == saved.file), None)
        if file is None:
            # With a size that no file has, it is reported if it comes back, and its first records are not repeated.
            self._unrecorded[saved.file] = FileInfo(saved.file, None, 0)
            self._current.records = saved.records
            return f"{saved.file} was removed after its first {saved.records} records had been read"
        self._files.remove(file)
        self._files.insert(0, file)
        try:
            self._continue_file(saved)
        except JobChanged:
            if saved.version.startswith(f"{content_version(file)} "):  # the options have changed, for all files
                raise
            self._current.is_at_end, self._current.records = True, saved.records
            return (
                f"the first {saved.records} records of {saved.file} in {self._location.url} have changed since the job "
                f"read them, so the rest is not read: to load it, {REMEDY}"
            )
        return None
