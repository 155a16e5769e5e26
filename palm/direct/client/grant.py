"""`Grant` decides which of the client's files the worker of a shipped split may use."""

from __future__ import annotations

import os
import re
import threading
import time
from functools import partial
from typing import Sequence

from palm.connectors.files.storage.concurrency import BackgroundCall
from palm.connectors.files.storage.locations import error_text
from palm.direct.client.served_sink import ServedSink, Upload
from palm.direct.client.served_source import ServedSource
from palm.direct.messages import Answer, SplitRequest
from palm.errors import ConnectorError
from palm.named_jobs.records import escape_for_storage
from palm.wire.shipping import FileName, FileResult, Group, Operation, Read, Stat, Write

SLOW_GROUP_S = 0.04
"""Twice the time that a worker expects a group to take at most."""

_ATTEMPT_FILE = re.compile(r"[0-9a-f]{24}\.attempt")


class Grant:
    """The right to read one split's input files or tables, and to create files in the sinks' hidden directories.

    Names are compared whole and never resolved, so no spelling reaches another file. It is thread-safe.
    """

    def __init__(self, request: SplitRequest, source: ServedSource, sinks: Sequence[ServedSink]) -> None:
        self._source = source
        self._sinks = dict(enumerate(sinks))
        self._inputs = {FileName(None, file.name): file for file in request.split.ranges}
        self._tables = {(0, table.name) for slices in request.slices for table in slices}
        self._uploads: dict[tuple[int, str], Upload] = {}
        self._lock = threading.Lock()
        self._is_closed = False

    def perform(self, operation: Operation) -> FileResult:
        """Do an operation if it is allowed. Any error is part of the result."""
        if isinstance(operation, Group):
            return FileResult(results=self._perform_group(operation.operations))
        try:
            return self._perform(operation)
        except Exception as error:  # every filesystem has its own exceptions
            return FileResult(error=escape_for_storage(f"{error_text(error)} (in the client)"))

    def close(self) -> None:
        """Give up the incomplete files. Nothing is written after this has returned."""
        with self._lock:
            self._is_closed = True
        for upload in self._uploads.values():
            upload.close()

    def sync(self, answer: Answer) -> None:
        """Wait until an answer's files are on disk. Raises ConnectorError unless all have arrived with this grant."""
        files = [(file.sink, file.name) for file in answer.files]
        files += [(0, part.name) for table in answer.tables for part in table.slices]
        names_by_sink: dict[int, list[str]] = {}
        for sink, name in dict.fromkeys(files):
            upload = self._uploads.get((sink, name))
            if upload is None or not upload.is_complete:
                raise ConnectorError(f"a worker's file {name!r:.80} has not arrived")
            names_by_sink.setdefault(sink, []).append(name)
        for sink, names in names_by_sink.items():
            self._sinks[sink].sync(names)

    def _perform_group(self, operations: Sequence[Stat | Read]) -> list[FileResult]:
        """A thread costs more than an operation on a cached file, but those on a slow mount must overlap."""
        results: list[FileResult] = []
        slow_at = time.monotonic() + SLOW_GROUP_S
        while len(results) < len(operations) and time.monotonic() < slow_at:
            results.append(self.perform(operations[len(results)]))
        calls = [BackgroundCall(partial(self.perform, operation)) for operation in operations[len(results) :]]
        return results + [call.result() for call in calls]

    def _perform(self, operation: Stat | Read | Write) -> FileResult:
        match operation:
            case Stat(file) if file in self._inputs:
                return self._source.stat(self._inputs[file])
            case Read(file, start, size) if file in self._inputs:
                began_at = time.monotonic_ns()
                data = self._source.read(self._inputs[file], start, size)
                return FileResult(data, read_ns=time.monotonic_ns() - began_at if self._source.location.is_local else 0)
            case Read(file, start, size) if self._hidden_file(file) in self._tables:
                sink, name = self._hidden_file(file)
                return FileResult(self._sinks[sink].read(name, start, size))
            case Write(file):
                self._upload_for(*self._hidden_file(file)).add(operation)
                return FileResult()
        raise _refusal(operation.file)

    def _hidden_file(self, file: FileName) -> tuple[int, str]:
        """Return a file's sink, and its name in that sink's hidden directory. Raises PermissionError for any other."""
        directory, _, name = os.fsdecode(file.name).rpartition("/")
        if file.sink is None or file.sink not in self._sinks:
            raise _refusal(file)
        if directory != self._sinks[file.sink].scratch or not _ATTEMPT_FILE.fullmatch(name):
            raise _refusal(file)
        return file.sink, name

    def _upload_for(self, sink: int, name: str) -> Upload:
        with self._lock:
            if self._is_closed:
                raise PermissionError("the split has ended")
            if (sink, name) not in self._uploads:
                self._uploads[sink, name] = Upload(self._sinks[sink], name)
            return self._uploads[sink, name]


def _refusal(file: FileName) -> PermissionError:
    return PermissionError(f"{os.fsdecode(file.name)!r:.200} is not a file of this split")
