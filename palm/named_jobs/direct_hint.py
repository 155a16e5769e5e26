"""Suggests a direct job if the client limits a job's speed.

PALM cannot choose it by itself: a direct job keeps no outcomes, and its workers see whole files.
"""

from __future__ import annotations

import time
from typing import Any, Callable, Sequence

from palm.core.message import Instance
from palm.core.route import Route
from palm.named_jobs.job_types import JobTypes

DirectCheck = Callable[[Any, Route, Sequence[Any], Instance], bool]
"""Says whether a job could be direct, given its source, route and sinks, and an instance of its first server."""

PERIOD_S = 10.0
MIN_BUSY_SHARE = 0.35
"""The share of a core that a busy client uses besides its commits. It may have to share that core with a worker."""
MIN_COMMIT_RATIO = 0.03
"""If the commits take less CPU time than this share of the rest, the process is busy with other work."""


class DirectHint:
    """Watches the CPU time during one run. The thread that commits must create it and call `check`.

    A simulated client is never busy, because its process and its threads have the same clock.

    Attributes:
        could_be_direct: Set once the job's servers are known.
    """

    def __init__(self, types: JobTypes) -> None:
        self.could_be_direct: Callable[[], bool] = lambda: False
        self._types = types
        self._start_period()

    def check(self) -> None:
        elapsed_s = time.monotonic() - self._began_at
        if elapsed_s < PERIOD_S:
            return
        commits_s = time.thread_time() - self._thread_cpu_s
        rest_s = time.process_time() - self._process_cpu_s - commits_s
        self._start_period()
        is_busy = rest_s >= MIN_BUSY_SHARE * elapsed_s and commits_s >= MIN_COMMIT_RATIO * rest_s
        if is_busy and self._types.is_known_to_be_python() and self.could_be_direct():
            self._types.warnings.warn(
                "busy client",
                "",
                "every row passes through this client, which limits the job's speed. A new job may be several times as "
                'fast with direct="shipped" (or --shipped), which has the workers parse the files, unless these are '
                "tiny. With direct=True (or --direct), they also open the files themselves: start them with "
                "`palm run --allow-files PATH`",
            )

    def _start_period(self) -> None:
        self._began_at = time.monotonic()
        self._thread_cpu_s = time.thread_time()
        self._process_cpu_s = time.process_time()
