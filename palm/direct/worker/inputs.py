"""Opens the input files of an attempt, and checks that they are the ones that the client has listed."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from typing import Iterator

import msgspec

from palm.connectors.files.csv_rows import CsvRows
from palm.connectors.files.locations import FileInfo, without_secrets
from palm.direct.messages import SplitRequest
from palm.direct.splits import FileRange, version_of
from palm.direct.worker.problems import Step
from palm.direct.worker.ranges import RangeReader, Rows
from palm.direct.worker.worker import Worker
from palm.errors import JobChanged
from palm.named_jobs.job_types import JobTypes


class SplitInput:
    """The ranges of one split. Raises Forbidden if the worker may not read them."""

    def __init__(self, worker: Worker, request: SplitRequest, types: JobTypes, step: Step) -> None:
        self._worker = worker
        self._request = request
        self._types = types
        self._step = step
        step.begin(f"{without_secrets(request.url)} cannot be opened", is_checking=True)
        self._location = worker.allowed.locate(request.url)

    def blocks(self, *, as_columns: bool) -> Iterator[Rows]:
        """Yield the rows of all ranges. See `RangeReader.blocks`."""
        for file_range in self._request.split.ranges:
            with self.open(file_range) as source:
                for rows in source.blocks(as_columns=as_columns):
                    yield rows
                    self._step.begin(self._subject_for(file_range))  # the caller has been writing
                self._check_version(file_range)

    @contextmanager
    def open(self, file_range: FileRange) -> Iterator[RangeReader]:
        request = self._request
        self._step.begin(self._subject_for(file_range), is_checking=True)
        self._worker.allowed.check_name(request.url, self._location, file_range.file)
        info = self._check_version(file_range)
        self._step.is_checking = False
        with ExitStack() as stack:
            source = RangeReader(self._location, file_range, info.size or 0, request, self._types, stack)
            if isinstance(source.reader, CsvRows):
                key = self._key_for(file_range)
                source.reader.decisions = self._worker.decisions.get(key, source.reader.decisions)
                stack.callback(self._worker.remember, key, source.reader.decisions)
            yield source

    def _key_for(self, file_range: FileRange) -> bytes:
        """Identify a file together with all that affects how it is read."""
        request = self._request
        parts = request.url, file_range.name, file_range.version, request.options, request.functions
        return msgspec.msgpack.encode(parts)

    def _subject_for(self, file_range: FileRange) -> str:
        return f"{file_range.file} in {self._location.url} cannot be read"

    def _check_version(self, file_range: FileRange) -> FileInfo:
        info = self._location.file_info(file_range.file)
        if info is not None and version_of(info) == file_range.version:
            return info
        seen = "no" if info is None else "another"
        raise JobChanged(
            f"the worker sees {seen} file {file_range.file} in {self._location.url}: use a disk or bucket that it "
            "shares with the client"
        )
