"""Reports how far a file sink is with merging its parts, in the log and in the journal for `palm jobs`."""

from __future__ import annotations

import logging
import time
from contextlib import suppress
from functools import partial
from typing import BinaryIO, ContextManager, Sequence

from palm.connectors.files.formats.line_batches import Opener
from palm.errors import JournalError
from palm.named_jobs.connector import JobContext
from palm.named_jobs.job_records import JobRecords
from palm.named_jobs.stored_records import RecordKind

REPORT_INTERVAL_S = 1.0
"""A merge that is quicker than this reports nothing."""

log = logging.getLogger("palm.client.merge")


class MergeProgress:
    """Counts the parts that a merge opens."""

    def __init__(self, job: JobContext, url: str, parts: Sequence[Opener]) -> None:
        self.parts = [partial(self._open, part) for part in parts]
        self._job = job
        self._url = url
        self._opened, self._total = 0, len(parts)
        self._has_reported = False
        self._report_at = time.monotonic() + REPORT_INTERVAL_S

    def restart(self) -> None:
        """Start over, for a merge that reads each part twice."""
        self._opened, self._total = 0, 2 * len(self.parts)

    def finish(self) -> None:
        if self._has_reported:
            log.info("merging %s: done", self._url)
            self._store(None)

    def _open(self, part: Opener) -> ContextManager[BinaryIO]:
        if time.monotonic() >= self._report_at:
            text = f"merging {self._url}: {min(99, 100 * self._opened // self._total)}%"
            log.info("%s", text)
            self._store(text.encode(errors="replace"))
            self._has_reported, self._report_at = True, time.monotonic() + REPORT_INTERVAL_S
        self._opened += 1
        return part()

    def _store(self, text: bytes | None) -> None:
        key = self._url.encode(errors="replace")[-1024:]  # a limit of PostgreSQL's indexes
        with suppress(JournalError), self._job.journal.transaction() as tx:  # no reason to start the merge over
            JobRecords(self._job.id, RecordKind.MERGE_PROGRESS).save(tx, [(0, key, text)])
