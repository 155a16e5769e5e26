"""Converts a stream's stored rows to today's format, so that the run knows only that format.

A job's claim holds the journal's write lock, so it rewrites only the few rows of the stages. A stream may have millions
of late events, and each of those is converted when it is loaded for a replay.
"""

from __future__ import annotations

import re

from palm.errors import LateEvent
from palm.named_jobs.records import pack
from palm.named_jobs.streams.events import LATER_WINDOWS
from palm.named_jobs.streams.watermarks import NO_WATERMARK
from palm.ports.journal import Transaction

_WINDOW_COUNT = re.compile(r"\(it counts only in (\d+) later windows; [^(]*$")


def upgrade_stages(tx: Transaction, job: int) -> None:
    """Add the missing watermarks of partitions. `tx` must be the job's claim.

    Release 0.3.0 stored only a stage's combined watermark. So did all up to 0.16.0 for a keyed stage, which may become
    a timed one.
    """
    update = "UPDATE palm_stream_stages SET partitions = ?, reopened_until = ? WHERE job = ? AND partitions IS NULL"
    tx.defer(update, [pack([]), NO_WATERMARK, job])


def later_windows_of(error: LateEvent) -> int:
    """Return a stored late event's `LATER_WINDOWS`. Releases up to 0.7.0 stored it only in the error's text."""
    if LATER_WINDOWS in vars(error):
        return int(vars(error)[LATER_WINDOWS])
    match = _WINDOW_COUNT.search(str(error))
    return int(match[1]) if match else 0
