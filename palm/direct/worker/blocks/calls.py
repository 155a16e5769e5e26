"""Calls the function for the rows of one block, in the loop of a plain function or through the scheduler.

Everything here runs on the event loop, except for the work that it gives to the executor.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Callable, Sequence

from palm.core.effect import Abandon, Invoke, Withdraw
from palm.core.event import Finished
from palm.core.message import Failure, Header, Retry
from palm.direct.worker.blocks.answers import EndedRows
from palm.direct.worker.blocks.job import BlockJob
from palm.direct.worker.blocks.rows import BlockRows, Piece
from palm.direct.worker.bypass import BypassInvocation, count_rows
from palm.direct.worker.calls import count_finished
from palm.direct.worker.outcomes import SUCCESS_CLASSES, classes_of, outcome_of_call, outcome_of_event
from palm.direct.worker.row_messages import next_invoke_id
from palm.direct.worker.worker import Worker
from palm.runtime.user_code.runner import Raised

PORTION_ROWS = 512
"""How many rows go to the scheduler at once. A quick function finishes them within one turn."""


@dataclass(slots=True)
class _Loop:
    """A loop's way through the rest of a piece. It adds to `outcomes` and `cells` on the functions' thread."""

    start: int
    invoke: Invoke
    run_slice: Callable[[list[Any]], None] | None = None
    outcomes: list[Any] = field(default_factory=list)
    cells: list[Any] = field(default_factory=list)
    taken_outcomes: int = 0
    taken_cells: int = 0
    began_at: int = 0
    uncounted_ns: int = 0
    is_running: bool = False


@dataclass(slots=True)
class _Status:
    """Tells a block's running rows whether they are still needed. If they referred to the block itself, only the
    garbage collector could free it.
    """

    is_closed: bool = False

    def is_cancelled(self) -> bool:
        return self.is_closed


class BlockCalls:
    """The progress of one block, which has the parsed `rows` and then the `unparsed` ones. `on_finished` is called
    whenever the scheduler has finished some rows.

    Attributes:
        ended: The outcomes that the client has yet to get, apart from those that `collect` would add.
        returned: The sequence numbers of the rows that will not run here, until they are reported.
        scheduled: The number of unfinished rows in the scheduler.
    """

    def __init__(
        self,
        worker: Worker,
        job: BlockJob,
        header: Header,
        rows: BlockRows,
        unparsed: Sequence[Piece],
        on_finished: Callable[[], None],
    ) -> None:
        self.ended: deque[EndedRows] = deque()
        self.returned: list[int] = []
        self.scheduled = 0
        self._worker = worker
        self._instance = worker.instance
        self._job = job
        self._header = header
        self._rows = rows
        """The current piece, to which all indexes refer."""
        self._unparsed = deque(unparsed)
        self._notify = on_finished
        self._next = 0
        """The index of the first row that has neither been collected from the loop, nor gone to the scheduler."""
        self._stop = len(rows)
        """The index of the first row that has been returned."""
        self._loop: _Loop | None = None
        self._portions: list[int] = []
        self._finished: dict[int, Any] = {}
        """The outcomes from the scheduler, by sequence number."""
        self._submitted: dict[int, Any] = {}
        """The payloads that the encoder will need for rows in the scheduler, which may outlast their piece."""
        self._status = _Status()

    @property
    def has_unstarted(self) -> bool:
        return self.has_parsed_rows or bool(self._unparsed)

    @property
    def has_parsed_rows(self) -> bool:
        """Whether the current piece has rows that have not started."""
        return self._next + self._uncollected < self._stop

    @property
    def next_piece(self) -> Piece:
        return self._unparsed[0]

    def begin_piece(self, rows: BlockRows) -> None:
        """Continue with the rows of `next_piece`. The loop's outcomes must have been collected."""
        self._unparsed.popleft()
        self._rows, self._loop, self._next, self._stop = rows, None, 0, len(rows)

    @property
    def has_news(self) -> bool:
        return bool(self.ended or self.returned or self._finished or self._uncollected)

    @property
    def is_running(self) -> bool:
        return self.scheduled > 0 or self._is_in_slice

    @property
    def _is_in_slice(self) -> bool:
        return self._loop is not None and self._loop.is_running

    @property
    def _uncollected(self) -> int:
        return 0 if self._loop is None else len(self._loop.outcomes) - self._loop.taken_outcomes

    def collect(self) -> int:
        """Add the latest outcomes to `ended`, and return their number."""
        count = self._collect_from_loop(self._loop) if self._loop else 0
        if self._finished:
            sequences = sorted(self._finished)
            payloads = list(map(self._submitted.pop, sequences)) if self._submitted else []
            self.ended.append(EndedRows(sequences, payloads, list(map(self._finished.__getitem__, sequences)), []))
            self._finished = {}
            count += len(sequences)
        return count

    def return_unstarted(self) -> None:
        """Give up the rows that have not started. The loop may be in a row, or be about to start one."""
        if self._is_in_slice:
            self._job.is_slice_over = True  # before its outcomes are counted, so that it runs at most one more
        stop = min(self._stop, self._next + self._uncollected + self._is_in_slice)
        self.returned += self._rows.sequences[stop : self._stop]
        self._stop = stop
        while self._unparsed:
            self.returned += self._unparsed.popleft().sequences
        while self._portions:  # the last first, or its rows would take the freed slots
            self._instance.scheduler.withdraw(Withdraw(self._portions.pop()))

    def close(self) -> None:
        """Cancel the rows that are left."""
        self._status.is_closed = True
        self._notify = lambda: None  # the callback's owner refers to this object
        self.return_unstarted()
        if self.scheduled:
            self._instance.scheduler.abandon(Abandon(self._header.job))
        self._forget_if_idle()

    def _add_from_loop(self, indexes: slice, outcomes: list[Any], cells: list[Any]) -> None:
        sequences = self._rows.sequences[indexes]
        payloads = list(self._rows.payloads[indexes]) if self._job.encoder.keeps_digits else []
        if self.ended and _are_adjacent(self.ended[-1].sequences, sequences):  # each would cost a `ResultBlock`
            last = self.ended.pop()
            sequences, payloads = range(last.sequences[0], sequences[-1] + 1), [*last.payloads, *payloads]
            outcomes, cells = last.outcomes + outcomes, last.cells + cells
        self.ended.append(EndedRows(sequences, payloads, outcomes, cells))

    # -- the loop of a plain function ---------------------------------------------------------------------------------

    @property
    def can_loop(self) -> bool:
        """Whether the next rows may skip the scheduler."""
        flat = self._job.flat
        if self._job.loop is None or self._header.effective_priority != 0:
            return False
        # A timeline shows other rows as JSON.
        return flat is None or not flat.is_traced or flat.are_plain(self._rows.payloads)

    def run_slice(self, duration_ns: int, on_end: Callable[[int], None]) -> None:
        """Run the next rows on the functions' thread. `on_end` gets the time since the first call began."""
        instance, job = self._instance, self._job
        if self._loop is None:
            batch = self._rows.batch(self._header, range(self._next, self._stop), as_json=job.flat is None)
            self._loop = _Loop(self._next, Invoke(next_invoke_id(self._worker.numbers), batch, None))
        loop, stats = self._loop, instance.invoker.stats_of[job.function]
        # The simulator gives each item of an executor the time of one message, so a slice has one row there.
        job.is_slice_over = instance.invoker.context.begins is not None
        job.is_block_closed = self._status.is_cancelled
        loop.is_running = True
        stats.in_flight += 1

        def end(_: list[Any]) -> None:
            loop.is_running = False
            stats.in_flight -= 1
            took_ns = instance.host.now() - loop.began_at
            loop.uncounted_ns += took_ns
            on_end(took_ns)

        instance.invoker.executor.execute(job.function, partial(self._run_slice, loop), [duration_ns], end)

    def _run_slice(self, loop: _Loop, duration_ns: int) -> Any:
        """Return the last outcome, with which the executor ends a child that the function has forked."""
        job = self._job
        if loop.run_slice is None:
            assert job.loop is not None, "the function is plain"
            invocation = BypassInvocation(loop.invoke, self._instance.invoker.outcomes, self._status.is_cancelled)
            _, loop.run_slice = job.loop.start(loop.invoke.batch.payloads, invocation, loop.cells)  # type: ignore[arg-type]  # none has failed
        loop.began_at = self._instance.host.now()
        job.slice_ends_at = loop.began_at + duration_ns
        loop.run_slice(loop.outcomes)
        return loop.outcomes[-1]

    def _collect_from_loop(self, loop: _Loop) -> int:
        outcomes = loop.outcomes[loop.taken_outcomes :]
        if not outcomes:
            return 0
        stop_cell = len(loop.cells)
        if loop.is_running and self._job.flat is not None:  # the current row may have added its cells
            results = sum(len(outcome) for outcome in outcomes if type(outcome) is tuple)
            stop_cell = loop.taken_cells + results * len(self._job.flat.result_fields)
        indexes = range(self._next, self._next + len(outcomes))
        cells = loop.cells[loop.taken_cells : stop_cell]
        loop.taken_outcomes, loop.taken_cells, self._next = loop.taken_outcomes + len(outcomes), stop_cell, indexes.stop
        failures, ended = [], len(outcomes)
        if not classes_of(outcomes) <= SUCCESS_CLASSES:
            outcomes = list(map(partial(self._retry_if_raised, loop), indexes, outcomes))
            failures = [outcome for outcome in outcomes if type(outcome) is Failure]
            outcomes = list(map(outcome_of_call, outcomes))
            ended -= outcomes.count(None)
        if ended:
            count_rows(self._instance, self._job.function, ended, failures, loop.uncounted_ns)
        loop.uncounted_ns = 0
        self._instance.note_split_progress(self._job.function)
        self._add_from_loop(slice(indexes.start, indexes.stop), outcomes, cells)
        return len(outcomes)

    def _retry_if_raised(self, loop: _Loop, index: int, outcome: Any) -> Any:
        """Leave a row's further tries to the scheduler, and return None for it."""
        if type(outcome) is Raised:
            outcome = self._job.retries.decide(1, outcome, loop.invoke, index - loop.start)
        if type(outcome) is not Retry:
            return outcome
        if not self._status.is_closed:
            self._submit(range(index, index + 1), outcome.tries, outcome.delay)
        return None

    # -- the scheduler ------------------------------------------------------------------------------------------------

    def submit_portion(self) -> None:
        """Give the next rows to the scheduler. The loop's outcomes must have been collected."""
        self._loop = None
        indexes = range(self._next, min(self._stop, self._next + PORTION_ROWS))
        self._next = indexes.stop
        self._portions.append(self._submit(indexes))

    def _submit(self, indexes: range, tries: int = 0, backoff_ns: int = 0) -> int:
        instance, batch = self._instance, self._rows.batch(self._header, indexes, tries=tries)
        invoke = Invoke(next_invoke_id(self._worker.numbers), batch, None, backoff_ns=backoff_ns)
        self.scheduled += len(indexes)
        if self._job.encoder.keeps_digits:
            self._submitted.update(zip(batch.sequences, batch.payloads, strict=True))
        instance.leave_fast_path()
        instance.scheduler.local_jobs[self._header.job] = self._on_finished
        instance.scheduler.submit(invoke)
        return invoke.invoke_id

    def _on_finished(self, event: Finished) -> None:
        self.scheduled -= len(event.sequences)
        if event.statuses is None:
            self._finished.update(zip(event.sequences, event.payloads, strict=True))
        else:
            outcomes = map(outcome_of_event, event.payloads, event.statuses)
            for sequence, outcome in zip(event.sequences, outcomes, strict=True):
                if outcome is None:
                    self.returned.append(sequence)
                else:
                    self._finished[sequence] = outcome
        count_finished(self._instance, event)
        self._instance.note_split_progress(self._job.function)
        self._forget_if_idle()
        self._instance.host.call_soon(self._notify)  # not at once, because the scheduler is re-entrant

    def _forget_if_idle(self) -> None:
        if self._status.is_closed and not self.scheduled:
            self._instance.scheduler.local_jobs.pop(self._header.job, None)


def _are_adjacent(earlier: Sequence[int], later: Sequence[int]) -> bool:
    return isinstance(earlier, range) and isinstance(later, range) and earlier.stop == later.start
