"""Runs the rows of a split as messages of the worker's own instance.

They wait in its scheduler like any others, so they get the function's options and middleware, and calls can overtake
them. The thread of the split uses this module, and hands everything else to the event loop.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import Any, Callable, Iterable, Iterator

from msgspec import Struct, field

from palm.core.effect import Abandon, Invoke, Withdraw
from palm.core.event import Finished
from palm.core.message import Status, count_answers
from palm.direct.messages import Failed
from palm.direct.worker.block_size import BlockSize
from palm.direct.worker.outcomes import Block, Outcome, outcome_of_event
from palm.direct.worker.ranges import Rows
from palm.direct.worker.row_messages import Origin, RowMessages
from palm.direct.worker.turn import POLL_S, Turn
from palm.ports.host import Signal
from palm.runtime.server_instance import ServerInstance

Shortcut = Callable[[Rows], list[Outcome] | None]
"""Runs a block without the scheduler and returns its outcomes, or returns None if it cannot."""

UNLIMITED_ROWS = 1024
"""The number of unfinished rows below which a function without a concurrency limit gets more."""

MAX_WAITING_ROWS, MAX_WAITING_BYTES = 32_768, 64 << 20
"""The most rows that are kept behind a slow one."""


class _Running(Struct):
    """A block at one stage of the route.

    Attributes:
        block: The rows with their outcomes so far, which are the payloads for this stage.
        invoke: Their messages, or None if the block has ended without the scheduler.
        origins: The row of each message, unless each row has exactly one.
        outcomes: The outcome of each message.
    """

    block: Block
    invoke: Invoke | None = None
    origins: list[Origin] | None = None
    outcomes: list[Outcome] = field(default_factory=list)
    size_bytes: int = 0
    unfinished: int = 0


class Calls:
    """Calls the functions of the route for one attempt.

    Attributes:
        has_unread_rows: Whether the turn has ended before the split's last block.
        block_size: The size that the next blocks should have.
    """

    def __init__(
        self, instance: ServerInstance, functions: list[str], turn: Turn, messages: RowMessages, signal: Signal
    ) -> None:
        self.has_unread_rows = False
        self._instance = instance
        self._host = instance.host
        self._turn = turn
        self._messages = messages
        self._signal = signal
        self._is_closed = False
        self._enough_rows = [_enough_rows_for(instance, function) for function in functions]
        self.block_size = BlockSize(max(self._enough_rows), instance.invoker.stats_of[functions[0]])
        self._running: dict[int, _Running] = {}
        """The blocks in the scheduler, by `Invoke.invoke_id`."""

    def run(self, blocks: Iterable[Rows], shortcut: Shortcut | None) -> Iterator[Block]:
        """Yield each block with its outcomes, in order. If the turn ends early, the last block has not run at all.

        Raises JobCancelled if the client no longer needs the split.
        """
        ended = self._run_first_stage(blocks, shortcut)
        for stage in range(1, len(self._enough_rows)):
            ended = self._run_later_stage(stage, ended)
        return ended

    def close(self) -> None:
        """Cancel the messages that are left, and wait for those that have started unless the answer is urgent."""
        self._host.submit(partial(self._instance.scheduler.abandon, Abandon(self._messages.job)))
        while self._has_unfinished() and not self._turn.is_out_of_patience:
            self._signal.wait(POLL_S)
        self._host.submit(self._forget)

    def _has_unfinished(self) -> bool:
        return any(running.unfinished for running in self._running.values())

    def _run_first_stage(self, blocks: Iterable[Rows], shortcut: Shortcut | None) -> Iterator[Block]:
        queue = deque[_Running]()
        previous_range = None
        for rows in blocks:
            # Even a compressed file can wait for the next turn if it has not been begun.
            is_late_for_file = rows.range is not previous_range and self._turn.is_late
            if self._turn.must_end(rows) or is_late_for_file:
                queue.append(_Running(Block(rows, [None] * len(rows.lines))))
                self.has_unread_rows = True
                break
            previous_range = rows.range
            outcomes = shortcut(rows) if shortcut else None
            if outcomes is None:
                queue.append(self._start(0, Block(rows, list(rows.records))))
            else:
                queue.append(_Running(Block(rows, outcomes)))
            yield from self._collect(0, queue, is_last=False)
        yield from self._collect(0, queue, is_last=True)

    def _run_later_stage(self, stage: int, blocks: Iterator[Block]) -> Iterator[Block]:
        queue = deque[_Running]()
        for block in blocks:
            queue.append(self._start(stage, block))
            yield from self._collect(stage, queue, is_last=False)
        yield from self._collect(stage, queue, is_last=True)

    def _collect(self, stage: int, queue: deque[_Running], *, is_last: bool) -> Iterator[Block]:
        """Yield the blocks that have finished, and wait until the function needs more rows."""
        while queue:
            if not queue[0].unfinished or self._turn.must_give_up(stage):
                yield self._finish(queue.popleft())
                continue
            if not is_last and self._needs_more_rows(stage, queue):
                return
            self._signal.wait(POLL_S)
            self._turn.check_cancelled()
            # A row that has passed its first stage is finished here, because only whole rows can be given back.
            if stage == 0:
                self._withdraw_if_turn_has_ended(queue)

    def _needs_more_rows(self, stage: int, queue: deque[_Running]) -> bool:
        if sum(len(running.outcomes) for running in queue) >= MAX_WAITING_ROWS:
            return False
        if sum(running.size_bytes for running in queue) >= MAX_WAITING_BYTES:
            return False
        return sum(running.unfinished for running in queue) < self._enough_rows[stage]

    def _withdraw_if_turn_has_ended(self, queue: deque[_Running]) -> None:
        for running in reversed(queue):  # the last first, or its rows would take the freed slots
            if running.invoke and running.unfinished and self._turn.must_end(running.block.rows):
                self._host.submit(partial(self._instance.scheduler.withdraw, Withdraw(running.invoke.invoke_id)))

    def _start(self, stage: int, block: Block) -> _Running:
        payloads, origins = _payloads_of(block.outcomes)
        if not payloads:
            return _Running(block)
        invoke = self._messages.create(block.rows, stage, payloads, origins)
        running = _Running(
            block,
            invoke,
            origins,
            outcomes=[None] * len(payloads),
            size_bytes=sum(map(len, payloads)),
            unfinished=len(payloads),
        )
        self._running[invoke.invoke_id] = running
        self._host.submit(partial(self._submit, invoke))
        return running

    def _finish(self, running: _Running) -> Block:
        """Give each row the outcome of its messages."""
        if running.invoke is None:
            return running.block
        if not running.unfinished:
            del self._running[running.invoke.invoke_id]
        rows, outcomes = running.block
        ended = running.outcomes.copy()  # messages that were given up may still finish
        if running.origins is None:
            return Block(rows, ended)
        parts_by_row: dict[int, list[Outcome]] = {}
        for origin, outcome in zip(running.origins, ended, strict=True):
            if origin.part is None:
                outcomes[origin.row_index] = outcome
            else:
                parts_by_row.setdefault(origin.row_index, []).append(outcome)
        for row_index, parts in parts_by_row.items():
            outcomes[row_index] = _joined(parts)
        return running.block

    # -- on the event loop --------------------------------------------------------------------------------------------

    def _submit(self, invoke: Invoke) -> None:
        self._instance.leave_fast_path()
        self._instance.scheduler.local_jobs[self._messages.job] = self._on_finished
        self._instance.scheduler.submit(invoke)

    def _forget(self) -> None:
        self._is_closed = True
        if not self._has_unfinished():
            self._instance.scheduler.local_jobs.pop(self._messages.job, None)

    def _on_finished(self, event: Finished) -> None:
        running = self._running[event.invoke_id]
        assert running.invoke is not None, "the block is in the scheduler"
        outcomes: Any = event.payloads
        if event.statuses is not None:
            outcomes = map(outcome_of_event, event.payloads, event.statuses)
        expires = running.invoke.expires
        if expires is not None and self._host.now() >= expires:  # a client would have given up
            outcomes = [None if outcome is None else Failed(Status.EXPIRED, b"") for outcome in outcomes]
        first_sequence = running.invoke.batch.sequences[0]
        for sequence, outcome in zip(event.sequences, outcomes, strict=True):
            running.outcomes[sequence - first_sequence] = outcome
        self._turn.note_progress()
        count_finished(self._instance, event)
        running.unfinished -= len(event.sequences)
        if running.unfinished < max(self._enough_rows):
            self._signal.set()
        if self._is_closed:
            self._forget()


def count_finished(instance: ServerInstance, event: Finished) -> None:
    """Add rows that the scheduler has finished to the instance's totals."""
    statuses = list(event.statuses or ())
    unrun = statuses.count(Status.CANCELLED) + statuses.count(Status.BUSY)
    failed = statuses.count(Status.FAILED)
    failed -= failed and count_answers(event.payloads)
    instance.count_rows(len(event.sequences) - unrun, failed)


def _enough_rows_for(instance: ServerInstance, function: str) -> int:
    """Return the number of unfinished rows that keeps a function busy."""
    capacity = instance.capacities[function]
    if capacity.is_plain:
        return 1  # reading ahead would only compete with the function for the GIL
    return 2 * capacity.slots or UNLIMITED_ROWS


def _payloads_of(outcomes: list[Any]) -> tuple[list[bytes], list[Origin] | None]:
    """Return the payloads for the next stage, and their origins unless each row has exactly one."""
    if set(map(type, outcomes)) == {bytes}:
        return outcomes, None
    payloads: list[bytes] = []
    origins: list[Origin] = []
    for row_index, outcome in enumerate(outcomes):
        if isinstance(outcome, bytes):
            payloads.append(outcome)
            origins.append(Origin(row_index))
        elif isinstance(outcome, list):
            payloads += outcome
            origins += [Origin(row_index, part) for part in range(len(outcome))]
    return payloads, origins


def _joined(parts: list[Outcome]) -> Outcome:
    """Return all results of a row's messages, or the outcome of the first that has not succeeded."""
    results: list[bytes] = []
    for outcome in parts:
        if isinstance(outcome, bytes):
            results.append(outcome)
        elif isinstance(outcome, list):
            results += outcome
        else:
            return outcome
    return results
