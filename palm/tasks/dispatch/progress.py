"""`ProgressReports`, which collects the values of `set_progress` in a process, and stores the latest of each task.

A function's message carries a `fence` that names its claim: the task's row, when it was claimed, and how many crashes
it had then. The second changes when the task is claimed again, and the third when it is taken over.
A value is stored only if neither has happened. Unlike `holder`, the fence still matches once the outcome is stored, so
a last value that arrives after its outcome is not lost.

A checkpoint belongs to its stage's input, which a replay of a later stage may change. The fence of such a stage
therefore ends with a digest of the input, which is stored with the value. See `Claim.checkpoint`.
"""

from __future__ import annotations

import struct
import time
from math import inf
from typing import Callable, Collection

from palm.ports.child import UNCOMMITTED_END
from palm.tasks.transaction import TaskTransaction

STORE_INTERVAL_S = 0.5
"""The shortest time between two writes of a running task's progress, however often its function sets it."""

FENCE = struct.Struct("<qdi")
DIGEST_BYTES = 16

Reports = dict[tuple[bytes, int], bytes]
"""Encoded values, by fence and stage."""

_STORE = (
    "UPDATE palm_tasks SET progress = ?, uncommitted_progress = ?, progress_stage = ?, progress_input = ? "
    "WHERE number = ? AND started_at = ? AND crashes <= ?"
)


class ProgressReports:
    """Any thread may call `add`. The rest is for the dispatcher's thread, which `wake` tells of new values."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._latest: Reports = {}
        self._has_woken = False
        self._stored_at = -inf

    def add(self, fence: bytes, stage: int, value: bytes) -> None:
        if len(fence) not in (FENCE.size, FENCE.size + DIGEST_BYTES):  # any client can send metadata
            return
        self._latest[fence, stage] = value
        if not self._has_woken:
            self._has_woken = True
            self._wake()

    @property
    def due_at(self) -> float:
        """The monotonic time at which all values should be stored."""
        return self._stored_at + STORE_INTERVAL_S if self._latest else inf

    def store(self, tx: TaskTransaction, ended: Collection[int] | None) -> Reports:
        """Store the values, and return them for `forget`. Until `due_at`, only the tasks with the row numbers `ended`
        are stored, unless that is None.
        """
        is_due = ended is None or time.monotonic() >= self.due_at
        if is_due:
            self._stored_at = time.monotonic()
        stored, rows = {}, []
        for (fence, stage), value in sorted(self._latest.copy().items(), key=_claim_and_stage):
            number, claimed_at, crashes = FENCE.unpack_from(fence)
            if is_due or number in (ended or ()):
                stored[fence, stage] = value
                uncommitted, _, checkpoint = value.rpartition(UNCOMMITTED_END)
                digest = fence[FENCE.size :]
                rows.append(
                    (checkpoint or None, uncommitted or None, stage, digest or None, number, claimed_at, crashes)
                )
        for row in rows:
            tx.raw.defer(_STORE, row)
        return stored

    def forget(self, stored: Reports) -> None:
        """Drop values whose transaction has committed."""
        if stored:
            self._has_woken = False
        for key, value in stored.items():
            # Removing first, and putting back only if absent, cannot drop a value that another thread sets meanwhile.
            if (latest := self._latest.pop(key)) is not value:
                self._latest.setdefault(key, latest)


def _claim_and_stage(report: tuple[tuple[bytes, int], bytes]) -> tuple[object, ...]:
    """Return the order in which to lock the rows, and in which one task's values were set."""
    (fence, stage), _ = report
    return *FENCE.unpack_from(fence), stage
