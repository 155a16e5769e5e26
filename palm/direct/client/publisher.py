"""The client's side of a direct job's sinks. It checks the files that workers have written, and moves them into place
once they are committed.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Sequence

from palm.connectors.files.connector import Files, FilesInternals
from palm.connectors.files.sink.file_sink import FileSink
from palm.connectors.files.sink.record_folder import Attempt
from palm.direct.client.plan import Plan
from palm.direct.messages import Target
from palm.direct.splits import WrittenFile
from palm.errors import ConnectorError
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.sender_context import SenderContext
from palm.payloads.column_types import kind_of, scalars_in


@dataclass(slots=True)
class _OpenSink:
    files: Files
    sink: FileSink
    schema: bytes | None
    """The schema of a Parquet folder, once it has one."""


class Publisher:
    """The open sinks of one run.

    Attributes:
        needs_schema: Whether the first results must settle the schema of a Parquet folder before other splits write.
    """

    def __init__(self, context: SenderContext, plan: Plan, sinks: Sequence[Files]) -> None:
        self._threads = context.threads
        self._journal = context.journal
        self._outcome_queue = context.outcome_queue
        self._plan = plan
        self._sinks: list[_OpenSink] = []
        for files in sinks:
            sink = FilesInternals(files).file_sink
            assert sink is not None, "the named job has opened its sinks"
            self._sinks.append(_OpenSink(files, sink, sink.stored_schema()))
        lacks_schema = any(opened.sink.is_parquet_folder and not opened.schema for opened in self._sinks)
        self.needs_schema = lacks_schema and _has_open_types(context.traits.types)

    def prepare(self) -> None:
        """Start the requests that the first answer would otherwise wait for."""
        for opened in self._sinks:
            if opened.sink.is_parquet_folder and not opened.schema:
                opened.sink.prepare_first_schema()

    def targets(self) -> list[Target]:
        """Describe the sinks for a worker."""
        return [_target_for(opened) for opened in self._sinks]

    def accepts(self, files: list[WrittenFile]) -> bool:
        """Check an answer's files before their commit. Returns False if another split has given a folder a different
        schema meanwhile, so that this one must run again.
        """
        for index, opened in enumerate(self._sinks):
            self._check_present(opened, [file.name for file in files if file.sink == index])
        # The last file has the widest schema, which the earlier ones then fit.
        return all(self._accepts_schema(file) for file in reversed(files))

    def publish_committed(self) -> None:
        """Commit the answers that have arrived, and publish their files. Repeating this after a crash is harmless."""
        with self._threads.changed:
            unpublished = dict(self._plan.unpublished)
        if not unpublished or self._plan.withholds_totals:
            return
        self._outcome_queue.flush()
        files = list(chain.from_iterable(unpublished.values()))
        for index, opened in enumerate(self._sinks):
            if attempts := [Attempt(file.name, file.id, file.partition) for file in files if file.sink == index]:
                self._journal.retry(partial(opened.sink.publish, attempts))
        self._plan.forget_published(list(unpublished))

    def _check_present(self, opened: _OpenSink, names: list[str]) -> None:
        outside = [name for name in names if os.path.basename(name) != name]
        missing = outside[0] if outside else opened.sink.find_missing(names)
        if missing is not None:
            self._journal.transact(self._journal.check_owner, read_only=True)  # a new owner may have finished the job
            raise ConnectorError(f"a worker's file {missing!r:.80} is missing from {opened.files}")

    def _accepts_schema(self, file: WrittenFile) -> bool:
        opened = self._sinks[file.sink]
        if file.schema is None or file.schema == opened.schema:
            return True
        with self._threads.changed:  # the earlier files may have to be written again
            self._threads.wait(lambda: not self._plan.unpublished or self._plan.withholds_totals)
            earlier = chain.from_iterable(self._plan.unpublished.values())
            withheld = [other.name for other in earlier if other.sink == file.sink]
        is_accepted = self._journal.retry(partial(opened.sink.adopt_schema, file.schema, withheld))
        opened.schema = self._journal.retry(opened.sink.stored_schema)
        return is_accepted


def _target_for(opened: _OpenSink) -> Target:
    delimiter, spreadsheet = opened.sink.csv_options
    return Target(
        url=FilesInternals(opened.files).url,
        description=opened.files.describe(),
        scratch=opened.sink.scratch,
        format=opened.sink.format,
        delimiter=delimiter,
        spreadsheet=bool(spreadsheet),
        is_spreadsheet_unset=spreadsheet is None,
        schema=opened.schema,
        partition_by=FilesInternals(opened.files).write_options.partition_by,
        earlier_floats=opened.sink.earlier_floats(),
    )


def _has_open_types(types: JobTypes) -> bool:
    """Whether the return hint leaves a column's type, digits or time zone to the first results."""
    if types.has_untyped_results():
        return True
    kinds = {kind_of(scalar) for scalar in scalars_in(types.declared_columns())}
    return "decimal" in kinds or "timestamp" in kinds
