"""Holds back a result that a sink can write only after those of earlier messages, such as a partial update of a row."""

from __future__ import annotations

from typing import Sequence

from palm.named_jobs.connector import Connector, Sink
from palm.named_jobs.job_threads import JobThreads
from palm.named_jobs.progress import Ending, Inputs, Progress
from palm.named_jobs.queues import MAX_BACKLOG, InputQueue, OutcomeQueue
from palm.named_jobs.records import results_of
from palm.named_jobs.table_results import compress_tables


class WaitingResults:
    """Records the outcomes of a job's messages. The threads that send the messages share one instance.

    An outcome that waits is not committed, so its message is sent again after a crash.
    """

    def __init__(
        self, threads: JobThreads, input_queue: InputQueue, outcome_queue: OutcomeQueue, sinks: Sequence[Sink]
    ) -> None:
        self.compresses_tables = False
        self._waiting: dict[int, Ending] = {}
        self._threads = threads
        self._input_queue = input_queue
        self._outcome_queue = outcome_queue
        self._sinks = [sink for sink in sinks if isinstance(sink, Connector)]
        self._running: set[int] = set()

    @property
    def has_inputs(self) -> bool:
        """Whether `next_inputs` would return at once."""
        queue = self._input_queue
        return len(self._waiting) < MAX_BACKLOG and (bool(queue.ready) or queue.has_all_inputs)

    def next_inputs(self) -> Inputs | None:
        """Like `InputQueue.next_inputs`, but also pause while too many outcomes wait."""
        self._threads.wait(lambda: len(self._waiting) < MAX_BACKLOG)
        with self._threads.changed:
            inputs = self._input_queue.next_inputs()
            if inputs and any(sink.needs_earlier for sink in self._sinks):
                self._running.update(inputs.sequences)
        return inputs

    def record(self, progress: Progress) -> None:
        """Record the outcomes that need not wait, and those whose earlier messages have now all finished."""
        if self.compresses_tables:
            progress = progress._replace(endings=list(map(compress_tables, progress.endings)))
        checks = [sink.needs_earlier for sink in self._sinks if sink.needs_earlier]
        if not checks:
            self._outcome_queue.record(progress)
            return
        endings = dict(zip(progress.sequences, progress.endings, strict=True))
        dependent = {
            sequence: endings.pop(sequence)
            for sequence in progress.sequences
            if any(check(result) for result in results_of(endings[sequence]) for check in checks)
        }
        self._outcome_queue.record(progress._replace(sequences=list(endings), endings=list(endings.values())))
        with self._threads.changed:
            self._running.difference_update(progress.sequences)
            self._waiting |= dependent
            oldest = min(self._running, default=float("inf")) if self._waiting else 0
            endings = {sequence: self._waiting.pop(sequence) for sequence in list(self._waiting) if sequence < oldest}
            if endings:
                self._threads.changed.notify_all()
        if endings:
            self._outcome_queue.record(progress._replace(sequences=list(endings), endings=list(endings.values())))
