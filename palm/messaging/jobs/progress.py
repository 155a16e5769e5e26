"""The progress bar for `progress=True`, which is shown only on a terminal."""

from __future__ import annotations

import sys
from collections import deque
from typing import TYPE_CHECKING

from palm.messaging.jobs.runner import JobRunner

if TYPE_CHECKING:
    from rich.progress import Progress

REFRESH_HZ = 8
RATE_WINDOW_S = 5.0


class ResultRate:
    """Measures results per second over the last `RATE_WINDOW_S` seconds."""

    def __init__(self) -> None:
        self._samples = deque([(0.0, 0)])

    def update(self, now_s: float, count: int) -> float:
        self._samples.append((now_s, count))
        while self._samples[1][0] <= now_s - RATE_WINDOW_S:
            self._samples.popleft()
        start_s, start_count = self._samples[0]
        return (count - start_count) / (now_s - start_s) if now_s > start_s else 0.0


class ProgressBar:
    """A progress bar that counts finished messages, including failed ones. The bar appears with the first of them. If
    another one finishes after `stop` was called, the bar appears again.
    """

    _progress: Progress | None = None  # a default for `__del__`, in case Ctrl-C interrupts `__init__`

    def __init__(self, job: JobRunner) -> None:
        self._job = job
        self._count = 0
        self._last_sequence: int | None = None
        self._progress = _progress(job) if sys.stderr.isatty() else None

    def __del__(self) -> None:
        self.stop()

    def step(self, sequence: int | None) -> None:
        """Update the bar, after reading a result or the error of the message `sequence`, if there is one."""
        if self._progress is None:
            return
        if sequence not in (None, self._last_sequence) and not self._job.reduces:
            self._last_sequence = sequence  # the results of one message are consecutive
            self._count += 1
        ledger = self._job.ledger  # lags behind the reader, but includes the messages that have no result
        self._count = max(self._count, ledger.sent - ledger.in_flight)
        self._progress.start()
        self._progress.update(self._progress.task_ids[0], completed=self._count)

    def stop(self) -> None:
        if self._progress is not None:
            self._progress.stop()


def _progress(job: JobRunner) -> Progress:
    from rich.console import Console
    from rich.progress import (
        BarColumn,
        MofNCompleteColumn,
        Progress,
        ProgressColumn,
        Task,
        TextColumn,
        TimeElapsedColumn,
    )
    from rich.text import Text

    class Rate(ProgressColumn):
        """A column with the current rate, updated on every refresh even if no result has arrived."""

        rate = ResultRate()

        def render(self, task: Task) -> Text:
            return Text(f"{self.rate.update(task.elapsed or 0.0, int(task.completed)):>9,.0f}/s")

    progress = Progress(
        TextColumn("{task.description}"),
        BarColumn(),
        MofNCompleteColumn(),
        Rate(),
        TimeElapsedColumn(),
        console=Console(stderr=True),
        refresh_per_second=REFRESH_HZ,
    )
    try:
        total = len(job.source)  # type: ignore[arg-type]  # a generator has no length, so its bar has no total
    except TypeError:
        total = None
    progress.add_task(" -> ".join(map(str, job.route)), total=total)
    return progress
