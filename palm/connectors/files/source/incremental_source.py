"""Reads the files that an incremental job has not finished, wherever their names sort.

The position says only how far the current file has been read. A file is recorded as finished in the commit that stores
its last records, so after a crash each record is in the journal, or will be read, and never both.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import Any, Callable, Mapping, Sequence

from palm.connectors.files.read_options import ReadOptions
from palm.connectors.files.source.file_source import Position, content_version
from palm.connectors.files.source.finished_files import REMEDY, ChangedFile, FindRepeated
from palm.connectors.files.source.partitions import Partitions
from palm.connectors.files.source.recording_source import OpenedFile, RecordingSource, has_unreadable
from palm.connectors.files.source.replaced_inputs import warn_of_replaced_inputs
from palm.connectors.files.storage.locations import FileInfo, Location
from palm.core.text.printable import encodable
from palm.errors import JobChanged
from palm.named_jobs.connector import Batch, RecordBatch, RepeatedFiles, SourceJournal
from palm.named_jobs.incremental import with_reload_advice
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.column_types import Field
from palm.wire.source_record import Record

_LOG = logging.getLogger("palm.client")


class IncrementalSource(RecordingSource):
    """The implementation of `Files` as a source with `incremental=True`. `_files` has only the unfinished files."""

    def __init__(
        self,
        location: Location,
        options: ReadOptions,
        types: JobTypes,
        hinted_fields: Callable[[], Mapping[str, Field]],
        listing: list[FileInfo],
        journal: SourceJournal,
        find_repeated: FindRepeated,
    ) -> None:
        super().__init__(location, options, types, hinted_fields, listing, journal)
        self._listing, self._find_repeated = listing, find_repeated
        journal.read(self._finished.load)
        warn_of_replaced_inputs(location, listing, self._finished, journal.read, types.warnings)

    def _next_batch(self) -> Batch | None:
        batch = super()._next_batch()
        if not isinstance(batch, RecordBatch) or not has_unreadable(batch):
            return batch
        payloads = [
            Unreadable(with_reload_advice(payload.reason), payload.raw) if isinstance(payload, Unreadable) else payload
            for payload in batch.payloads
        ]
        return RecordBatch(payloads, batch.position, batch.ids, batch.records)

    def _record(self, ended: list[OpenedFile]) -> None:
        if ended:
            files, rows = list(map(self._as_read, ended)), sum(file.records for file in ended)
            self._journal.commit_with_batch(partial(self._finished.add, files=files, rows=rows))

    def _restore(self, position: Any) -> Batch | None:
        """Choose the files and seek to `position`. Returns a batch with a failure for each changed file, if any."""
        self._current, self._reader, self._next_file, self._opened = Position(), None, 0, {}
        saved = Position(**position or {})
        is_partly_read = saved.records > 0 and saved.file not in self._finished
        if not self._listing:
            self._check_empty_listing(saved, is_new=position is None and not self._finished, is_done=not is_partly_read)

        def find_repeated(files: Sequence[FileInfo]) -> Sequence[RepeatedFiles]:
            return self._find_repeated([file for file in files if not is_partly_read or file.name != saved.file])

        comparison = self._finished.compare(self._listing, self._location, self._options_checksum, find_repeated)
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
            self._opened[encodable(saved.file)] = OpenedFile(FileInfo(saved.file, None, 0))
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
