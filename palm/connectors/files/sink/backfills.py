"""Warns if an incremental job may have repeated the rows of a backfill.

A job with `replace=True` that reads the same inbox also reads the files that the incremental job has yet to read. Their
times show that this was possible. Results are not traced back to their files, so the run's oldest input stands for all.
"""

from __future__ import annotations

import os
from collections import defaultdict
from contextlib import suppress
from typing import Iterable

from palm.connectors.files.job_files import OLD_FILES_KEY, describe_partitions, describe_writer, load_writers
from palm.connectors.files.sink.folder_layout import FolderLayout
from palm.connectors.files.sink.partition_listing import list_other_jobs
from palm.connectors.files.sink.replacement_state import digest_of
from palm.connectors.files.sink.sink_state import SinkState
from palm.connectors.files.storage.locations import Location
from palm.named_jobs.connector import JobContext
from palm.named_jobs.incremental import load_oldest_input

_ADDED_PREFIX = b"added:"
"""Begins the key of each partition that has not been checked since the job added to it. A crash must not lose it."""


class BackfillCheck:
    """Collects the partitions that an incremental job adds to, and checks them at the end of its run."""

    def __init__(self, location: Location, layout: FolderLayout, job: JobContext) -> None:
        self._location = location
        self._layout = layout
        self._job = job
        self._state = SinkState(job, location.key)
        self._recorded: set[str] = set()

    def add(self, partitions: Iterable[str]) -> None:
        if new := sorted(set(partitions) - self._recorded):
            self._state.save({_ADDED_PREFIX + digest_of(name).encode(): os.fsencode(name) for name in new})
            self._recorded.update(new)

    def finish(self) -> None:
        if records := self._state.starting_with(_ADDED_PREFIX):
            self._check({os.fsdecode(partition) for partition in records.values()})
            self._state.save(dict.fromkeys(records))
        self._recorded.clear()

    def _check(self, partitions: set[str]) -> None:
        with self._job.journal.transaction(read_only=True) as tx:
            oldest = load_oldest_input(tx, self._job.id)
        if oldest is None:
            return
        later = self._find_written_since(oldest.written_at, partitions)
        if not later:
            return
        with self._job.journal.transaction(read_only=True) as tx:
            writers = load_writers(tx, later)
        for token, shared in sorted(later.items()):
            writer = writers.get(token)
            if writer is not None and not writer.replaces:
                continue
            self._job.warnings.warn(
                "backfill",
                token,
                f"this run has added to {describe_partitions(self._layout.folder_url, shared)}, which "
                f"{describe_writer(writer)} wrote when the input {oldest.name!r} already existed. If that job has read "
                "the same input, its rows are there twice: replace that output once more, in a separate job that "
                "reads all its input",
            )

    def _find_written_since(self, time: float, partitions: set[str]) -> dict[str, set[str]]:
        """Return those of the partitions in which other jobs have written since `time`, by the token of each job."""
        own_tokens = self._job.earlier_tokens | {self._job.token}
        # Only a run that follows a replacement is worth more than a few requests.
        is_exhaustive = bool(self._state.find_other_jobs(OLD_FILES_KEY, active_since=time))
        found = defaultdict[str, set[str]](set)
        with suppress(Exception):  # every filesystem has its own exceptions, and credentials may allow only writing
            for file in list_other_jobs(self._location, self._layout, partitions, own_tokens, is_exhaustive):
                if file.written_at and file.written_at >= time:
                    found[file.token].add(file.partition)
        return found
