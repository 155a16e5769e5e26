"""Divides the inputs of a file job between single rows and blocks.

A run begins row by row. `Trials` says when to try a block, and from then on the workers' latest answer decides. Each
way has an ordinary in-memory job, which runs only while it has something to send, so that it never looks stalled.
"""

from __future__ import annotations

import time
from collections import deque
from functools import partial
from math import inf
from typing import Callable, Literal, Mapping, Sequence

from palm.core.kinds import kind_named
from palm.core.message import Instance
from palm.errors import UnreadableRecord
from palm.messaging.message_errors import error_of
from palm.messaging.payloads import form_of_results
from palm.named_jobs.blocks.messages import BlockAnswer, result_columns_of
from palm.named_jobs.blocks.raw_rows import RawRows
from palm.named_jobs.blocks.results import ResultBlock
from palm.named_jobs.blocks.sender import BlockSender, takes_blocks
from palm.named_jobs.blocks.trials import Trials
from palm.named_jobs.connector import Connector, FileConnector, Sink
from palm.named_jobs.incremental import with_reload_advice
from palm.named_jobs.progress import Ending, Inputs, Progress
from palm.named_jobs.records import NumberedIds, select_inputs
from palm.named_jobs.sender import SendOptions
from palm.named_jobs.sender_context import SenderContext
from palm.named_jobs.stored_inputs import parse_rows
from palm.named_jobs.waiting_results import WaitingResults

HELD_BACK_AFTER_ROWS = 512
HOLD_S = 0.2
"""Unless the last trial has failed, only so many single rows are unfinished, or an in-memory job would take tens of
thousands before the next block. The number grows with each row that ends outside a trial, and doubles whenever it has
held rows back for this long.
"""

_NOTE = "may have blocks"

Mode = Literal["rows", "trial", "blocks"]


def may_use_blocks(context: SenderContext, options: SendOptions, instance: Instance, *, has_begun: bool) -> bool:
    """Whether nothing about a job rules out blocks. Its workers check the options of its function."""
    kind, types = kind_named(instance.class_name), context.traits.types
    if len(context.route) > 1 or not kind.runs_directly or kind.maps or kind.names_branches:
        return False
    if not has_begun:  # the previous release can still continue a job that it has begun
        types.warnings.save_note(_NOTE, "", b"1")
    has_limits = options.window is not None or options.deadline is not None
    if has_limits or types.returns_tables() or not takes_blocks(instance):
        return False
    return bool(types.warnings.load_note(_NOTE, ""))


class Dispatcher:
    """Implements `RowSupply` for `send_rows`, and `BlockSupply`. Its state changes only under `JobThreads.changed`.

    It also serves a file job that may not use blocks, because an earlier run may have stored raw rows.
    """

    def __init__(
        self,
        context: SenderContext,
        options: SendOptions,
        sinks: Sequence[Sink],
        results: WaitingResults,
        send_rows: Callable[[Dispatcher, bool], None],
        *,
        may_use_blocks: bool,
    ) -> None:
        self._context = context
        self._threads = context.threads
        self._options = options
        self._sinks = sinks
        self._results = results
        self._send_rows = send_rows
        self._trials = Trials(time.monotonic()) if may_use_blocks else None
        core = context.client.core
        self._form = form_of_results(core.run_steps(core.connect).directory, context.route)
        # A table may reject a result in the commit that stores it, or need the results of earlier rows first.
        self._keeps_blocks = all(isinstance(sink, FileConnector) or not isinstance(sink, Connector) for sink in sinks)
        self._mode: Mode = "rows"
        self._undecided: deque[Inputs] = deque()
        """The rest of an input whose beginning has gone row by row."""
        self._single_rows: deque[Inputs] = deque()
        """The inputs that must go row by row in any mode."""
        self._has_all_inputs = False
        self._is_sending_rows = True
        self._block_sender: BlockSender | None = None
        self._unfinished = 0
        """The number of single rows that have been taken, and have not ended."""
        self._max_unfinished: float = HELD_BACK_AFTER_ROWS if may_use_blocks else inf

    def run(self, *, is_first: bool = True) -> None:
        self._send_rows(self, is_first)

    # -- single rows --------------------------------------------------------------------------------------------------

    def next_inputs(self) -> Inputs | None:
        """Wait for the next rows to send singly. Returns None if there are none for now."""
        while True:
            with self._threads.changed:
                if not self._threads.wait(self._can_take_rows, HOLD_S if self._is_holding_back else None):
                    self._max_unfinished *= 2  # the function is slow, and may need more rows at once
                    continue
                inputs = self._take_rows()
                if inputs is None:
                    self._is_sending_rows = False
                    return None
            inputs = self._without_unreadable(_parsed(inputs))
            if inputs.sequences:
                with self._threads.changed:
                    self._unfinished += len(inputs.sequences)
                return inputs

    @property
    def _is_holding_back(self) -> bool:
        return self._unfinished >= self._max_unfinished

    def _can_take_rows(self) -> bool:
        return bool(self._single_rows) or self._mode == "blocks" or self._has_input and not self._is_holding_back

    def _take_rows(self) -> Inputs | None:
        if self._single_rows:
            return self._single_rows.popleft()
        inputs = None if self._mode == "blocks" else self._take_input()
        if inputs is None or len(inputs.sequences) <= self._max_unfinished:
            return inputs
        inputs, count = _parsed(inputs), int(self._max_unfinished)
        self._undecided.appendleft(select_inputs(inputs, inputs.sequences[count:]))
        return select_inputs(inputs, inputs.sequences[:count])

    def record(self, progress: Progress) -> None:
        """Record the outcomes of single rows."""
        self._results.record(progress)
        with self._threads.changed:
            was_holding_back = self._is_holding_back
            self._unfinished -= len(progress.sequences)
            if self._mode == "rows":
                self._max_unfinished += len(progress.sequences)
            if was_holding_back and not self._is_holding_back:
                self._threads.changed.notify_all()
            if self._trials is None or not self._trials.is_due_after(len(progress.sequences), time.monotonic()):
                return
            if self._mode != "rows" or not (self._undecided or self._context.input_queue.backlog):
                return
            if self._context.traits.types.has_untyped_results() and self._context.traits.types.inherited_bytes():
                return  # the client compares such results with their payloads
            self._set_mode("trial")

    def _send_singly(self, inputs: Inputs) -> None:
        with self._threads.changed:
            self._single_rows.append(inputs)
            self._start_senders()

    # -- blocks -------------------------------------------------------------------------------------------------------

    def wants_blocks(self, open_blocks: int) -> bool:
        """Implements `BlockSupply`."""
        return self._has_input and (self._mode == "blocks" or self._mode == "trial" and not open_blocks)

    @property
    def has_no_more_blocks(self) -> bool:
        """Implements `BlockSupply`."""
        return self._mode == "rows" or self._has_all_inputs and not self._undecided

    def take_block(self) -> Inputs | None:
        """Implements `BlockSupply`."""
        inputs = self._take_input()
        if inputs is None:
            return None
        # Whole files and chunks have ids of their own. A retry belongs to no open chunk, as the results of a block do.
        is_retry = inputs.sequences[0] in self._context.open_messages.retrying
        if is_retry or not isinstance(inputs.ids, NumberedIds):
            self._send_singly(inputs)
            return None
        inputs = self._without_unreadable(inputs)
        return inputs if inputs.sequences else None

    def on_answer(self, answer: BlockAnswer) -> None:
        """Implements `BlockSupply`."""
        endings: dict[int, Ending] = self._errors_for(answer.unreadable)
        for sequence, (status, failure) in answer.failed.items():
            endings[sequence] = error_of(sequence, status, failure, self._context.route)
        if not self._keeps_blocks:
            for block in answer.results:
                endings.update(zip(block.sequences(), block.endings(), strict=True))
        blocks = answer.results if self._keeps_blocks else []
        if endings or blocks:
            self._keep_flat_blocks(blocks, answer.result_columns)
            self._results.record(Progress(list(endings), list(endings.values()), form=self._form, blocks=blocks))

    def _keep_flat_blocks(self, blocks: list[ResultBlock], result_columns: bytes) -> None:
        traits = self._context.traits
        if result_columns != result_columns_of(traits.types):  # a deploy has changed the return hint
            return
        for index, sink in enumerate(self._sinks):
            if isinstance(sink, FileConnector) and sink._palm_takes_blocks:
                kept = traits.flat_blocks.setdefault(index, {})
                kept.update((block.first, block.data) for block in blocks if block.names)

    def on_verdict(self, *, is_slow: bool) -> None:
        """Implements `BlockSupply`."""
        assert self._trials is not None, "only a trial leads to blocks"
        if not is_slow:
            self._trials.on_quick()
        elif self._mode != "rows":
            self._trials.on_slow()
            self._max_unfinished = inf if self._mode == "trial" else HELD_BACK_AFTER_ROWS
        self._set_mode("rows" if is_slow else "blocks")

    def on_returned(self, inputs: Inputs, sequences: Sequence[int]) -> None:
        """Implements `BlockSupply`."""
        self._send_singly(select_inputs(_parsed(inputs), sequences))

    def on_sender_ended(self) -> None:
        """Implements `BlockSupply`."""
        self._block_sender = None

    # -- both ---------------------------------------------------------------------------------------------------------

    @property
    def _has_input(self) -> bool:
        """Whether `_take_input` would return at once."""
        return bool(self._undecided) or self._results.has_inputs

    def _take_input(self) -> Inputs | None:
        inputs = self._undecided.popleft() if self._undecided else self._results.next_inputs()
        if inputs is None:
            self._has_all_inputs = True
            self._threads.changed.notify_all()
        return inputs

    def _set_mode(self, mode: Mode) -> None:
        if mode != self._mode:
            self._mode = mode
            self._context.traits.types.is_in_blocks = mode == "blocks"
            self._start_senders()

    def _start_senders(self) -> None:
        """Give each kind of waiting work its sender. The caller's own sender keeps the job from ending meanwhile."""
        if not self._is_sending_rows and (self._single_rows or self._mode != "blocks"):
            self._is_sending_rows = True
            self._threads.spawn("sender", partial(self.run, is_first=False))
        if self._block_sender is None and not self.has_no_more_blocks:
            self._block_sender = BlockSender(self._context, self._options, self._sinks, self)
            self._threads.spawn("sender", self._block_sender.run)
        self._threads.changed.notify_all()

    def _without_unreadable(self, inputs: Inputs) -> Inputs:
        """Fail the raw rows that have turned out to be unreadable."""
        if not inputs.unreadable:
            return inputs
        errors = self._errors_for(inputs.unreadable)
        self._results.record(Progress(list(errors), list(errors.values()), form=self._form))
        return select_inputs(inputs, [sequence for sequence in inputs.sequences if sequence not in errors])

    def _errors_for(self, reasons: Mapping[int, str]) -> dict[int, Ending]:
        errors: dict[int, Ending] = {}
        for sequence, reason in reasons.items():
            error = UnreadableRecord(with_reload_advice(reason) if self._context.is_incremental else reason)
            error.sequence = sequence
            errors[sequence] = error
        return errors


def _parsed(inputs: Inputs) -> Inputs:
    if not isinstance(inputs.payloads, RawRows):
        return inputs
    payloads, reasons = parse_rows(inputs.payloads)
    unreadable = {inputs.sequences[index]: reason for index, reason in reasons.items()}
    return inputs._replace(payloads=list(payloads), unreadable=unreadable)
