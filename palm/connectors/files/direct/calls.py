"""Runs the rows of a split as messages of the worker's own instance.

They wait in its scheduler like any others, so they get the function's options and middleware, and calls can overtake
them. The thread of the split uses this module, and hands everything else to the event loop.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field, replace
from functools import cache, partial
from itertools import groupby
from operator import itemgetter
from typing import Any, Callable, Iterable, Iterator, Mapping, Sequence, TypeVar

from palm.connectors.files.block import ColumnRows
from palm.connectors.files.direct.ranges import Rows
from palm.connectors.files.direct.splits import Failed, Request
from palm.core.effect import Abandon, Invoke, Withdraw
from palm.core.event import Finished
from palm.core.message import Batch, Failure, JobId, Split, Status
from palm.core.route import Stage
from palm.errors import JobCancelled
from palm.named_jobs.unreadable import Unreadable
from palm.ports.host import Signal
from palm.runtime.server_instance import ServerInstance
from palm.runtime.user_code.queues.invocation import Invocation
from palm.runtime.user_code.results.outcomes import Outcomes
from palm.wire.failure import encode_failure
from palm.wire.metadata import encode_metadata
from palm.wire.source_record import Record, encode_record

Outcome = bytes | list[bytes] | tuple[()] | Failed | Unreadable | None
"""The result of a row, its results, `FLAT`, or why it has none. None means that it has not run."""

FLAT = ()
"""The outcome of a row whose result is in `Rows.result_cells`."""

Block = tuple[Rows, list[Outcome]]
Value = TypeVar("Value")

POLL_S = 0.25
"""How often a waiting split checks whether it must end."""

SLICE_NS = 20_000_000
"""How long a split keeps the functions' thread when it bypasses the scheduler. Calls wait for at most this long."""

UNLIMITED_ROWS = 1024
"""The number of unfinished rows below which a function without a concurrency limit gets more."""

MAX_WAITING_ROWS, MAX_WAITING_BYTES = 32_768, 64 << 20
"""The most rows that are kept behind a slow one."""

_FIRST_JOB, _FIRST_INVOKE_ID = 1 << 31, 1 << 61
"""Above the numbers of a client's jobs and of the state machine's requests, and below the requests for tasks."""


@dataclass(slots=True)
class _Running:
    """The messages of one block at one stage. `indexes` has the row of each, if they are not simply all rows."""

    block: Block
    invoke_id: int = 0
    first_sequence: int = 0
    size_bytes: int = 0
    unfinished: int = 0
    outcomes: list[Outcome] = field(default_factory=list)
    indexes: list[int] | None = None
    expires: int | None = None


@dataclass(slots=True)
class _SameMetadata(Mapping[int, bytes]):
    """The metadata of flat rows. Few functions look at it, and a dict would add an entry for every row."""

    sequences: range
    encoded: bytes

    def __getitem__(self, sequence: int) -> bytes:
        if sequence not in self.sequences:
            raise KeyError(sequence)
        return self.encoded

    def __iter__(self) -> Iterator[int]:
        return iter(self.sequences)

    def __len__(self) -> int:
        return len(self.sequences)


class _Bypassing(Invocation):
    __slots__ = ("_split",)

    def __init__(self, effect: Invoke, outcomes: Outcomes, split: Invocation) -> None:
        super().__init__(effect, outcomes)
        self._split = split

    def is_cancelled(self, index: int) -> bool:
        return self._split.is_cancelled(0)


class Calls:
    """Calls the functions of the route for one split, whose own message is `split`.

    Attributes:
        is_slice_over: Tells the work of `on_main_thread` to return.
        is_full: Set this to end the split early, because its answer is large.
        has_unread_rows: Whether the split has ended before its last block.
    """

    def __init__(
        self, instance: ServerInstance, split: Invocation, request: Request, signal: Signal, numbers: Iterator[int]
    ) -> None:
        self.instance, self.split = instance, split
        self.is_slice_over = self.is_full = self.has_unread_rows = False
        self._request, self._signal, self._numbers = request, signal, numbers
        self._host = instance.host
        self._ends_at = instance.host.now() + int(request.run_s * 1e9)
        header = split.effect.batch.header
        self._job = JobId(header.job.client, header.job.incarnation, _FIRST_JOB + next(numbers))
        route = tuple(Stage(instance.name, function) for function in request.functions)
        self._header = replace(header, job=self._job, route=route)
        capacities = [instance.capacities[function] for function in request.functions]
        # Reading ahead would only compete with a plain function for the GIL.
        self._enough_rows = [1 if one.is_plain else 2 * one.slots or UNLIMITED_ROWS for one in capacities]
        self._uncounted: deque[tuple[int, list[Failure], int]] = deque()
        """The rows, failures and time of blocks for the statistics. Waking the event loop for them would be slow."""
        self._sequences = 0
        self._has_progress = False
        self._running: dict[int, _Running] = {}

    def run(self, blocks: Iterable[Rows], shortcut: Callable[[Rows], list[Outcome] | None]) -> Iterator[Block]:
        """Yield each block with its outcomes, in order. If the split ends early, the last block has not run at all.

        `shortcut` may run a block in its own way. Raises JobCancelled if the client no longer needs the split.
        """
        ended = self._run_first_stage(blocks, shortcut)
        for stage in range(1, len(self._request.functions)):
            ended = self._run_later_stage(stage, ended)
        return ended

    def must_end(self, rows: Rows) -> bool:
        """Whether to start no more of these rows."""
        self.check_cancelled()
        is_late = self._host.now() >= self._ends_at and not rows.runs_to_end
        is_late &= self._has_progress  # or a split that waits behind other messages would never run
        return is_late or self.is_full or not all(map(self.instance.can_run, self._request.functions))

    def close(self) -> None:
        """Cancel the messages that are left, and wait for those that have started."""
        self._host.submit(partial(self.instance.scheduler.abandon, Abandon(self._job)))
        while any(running.unfinished for running in self._running.values()):
            self._signal.wait(POLL_S)
        self._host.submit(self._forget)

    def _forget(self) -> None:
        self._count()
        self.instance.scheduler.local_jobs.pop(self._job, None)

    def check_cancelled(self) -> None:
        if self.split.is_cancelled(0):
            raise JobCancelled("the job has been cancelled")

    # -- through the scheduler ----------------------------------------------------------------------------------------

    def _run_first_stage(
        self, blocks: Iterable[Rows], shortcut: Callable[[Rows], list[Outcome] | None]
    ) -> Iterator[Block]:
        queue, previous = deque[_Running](), None
        for rows in blocks:
            is_between_files = self._has_progress and rows.range is not previous
            if self.must_end(rows) or is_between_files and self._host.now() >= self._ends_at:
                queue.append(_Running((rows, [None] * len(rows.lines)), indexes=[]))
                self.has_unread_rows = True
                break
            previous = rows.range
            outcomes = shortcut(rows)
            queue.append(self._start(0, (rows, list(rows.records))) if outcomes is None else _Running((rows, outcomes)))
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
            if not queue[0].unfinished:
                self._running.pop(queue[0].invoke_id, None)
                yield _block_of(queue.popleft())
                continue
            has_room = sum(len(running.outcomes) for running in queue) < MAX_WAITING_ROWS
            has_room &= sum(running.size_bytes for running in queue) < MAX_WAITING_BYTES
            if not is_last and has_room and sum(running.unfinished for running in queue) < self._enough_rows[stage]:
                return
            self._signal.wait(POLL_S)
            self.check_cancelled()
            # A row that has passed its first stage is finished here, because only whole rows can be given back.
            for running in reversed(queue) if stage == 0 else ():
                if running.unfinished and self.must_end(running.block[0]):
                    self._host.submit(partial(self.instance.scheduler.withdraw, Withdraw(running.invoke_id)))

    def _start(self, stage: int, block: Block) -> _Running:
        rows, inputs = block
        payloads: list[Any] = inputs
        indexes, parts = None, dict[int, int]()
        if set(map(type, inputs)) != {bytes}:
            payloads, indexes = [], []
            for index, one in enumerate(inputs):
                if isinstance(one, list):
                    parts.update(enumerate(range(len(one)), len(payloads)))
                results = [one] if isinstance(one, bytes) else one if isinstance(one, list) else []
                payloads += results
                indexes += [index] * len(results)
        invoke = self._invoke_for(rows, stage, payloads, indexes, parts)
        running = self._running[invoke.invoke_id] = _Running(
            block,
            invoke.invoke_id,
            first_sequence=self._sequences - len(invoke.batch),
            size_bytes=sum(map(len, payloads)),
            unfinished=len(payloads),
            outcomes=[None] * len(payloads),
            indexes=indexes,
            expires=invoke.expires,
        )
        if payloads:
            self._host.submit(partial(self._submit, invoke))
        return running

    def _invoke_for(
        self, rows: Rows, stage: int, payloads: Any, indexes: list[int] | None, parts: dict[int, int]
    ) -> Invoke:
        """Return a request for the rows at `indexes`, or for all. `parts` numbers the results of an earlier stage."""
        lines: Sequence[int] = rows.lines if indexes is None else [rows.lines[index] for index in indexes]
        sequences = range(self._sequences, self._sequences + len(lines))
        self._sequences = sequences.stop

        @cache
        def metadata_for(lead: int) -> bytes:
            """Return the metadata of the messages whose line is this far ahead of their sequence number."""
            if rows.id_prefix is None:
                return encode_metadata(id=rows.file, record=encode_record(Record(file=rows.file), 0))
            record = encode_record(Record(file=rows.file, line=lead), 0)
            return encode_metadata(id=rows.id_prefix, id_offset=lead, record=record)

        metadata: Any
        if isinstance(lines, range):
            for_all = _SameMetadata if isinstance(payloads, ColumnRows) else dict.fromkeys
            metadata = for_all(sequences, metadata_for(lines.start - sequences.start))
        else:
            metadata = {
                sequence: metadata_for(line - sequence) for sequence, line in zip(sequences, lines, strict=True)
            }
        for number, part in parts.items():
            assert indexes is not None, "parts do not correspond to rows"
            record = encode_record(Record(file=rows.file, line=lines[number] or None), sequences[number])
            metadata[sequences[number]] = encode_metadata(id=f"{rows.id_of(indexes[number])}#{part}", record=record)
        batch = Batch(replace(self._header, stage=stage), 0, sequences, payloads, metadata=metadata)
        deadline_s = self._request.deadline_s
        expires = None if deadline_s is None else self._host.now() + int(deadline_s * 1e9)
        return Invoke(_FIRST_INVOKE_ID + next(self._numbers), batch, expires)

    def _submit(self, invoke: Invoke) -> None:
        self.instance.leave_fast_path()
        self.instance.scheduler.local_jobs[self._job] = self._on_finished
        self.instance.scheduler.submit(invoke)

    def _on_finished(self, event: Finished) -> None:
        running = self._running[event.invoke_id]
        outcomes: Any = event.payloads if event.statuses is None else map(outcome_of, event.payloads, event.statuses)
        if running.expires is not None and self._host.now() >= running.expires:  # a client would have given up
            outcomes = [None if one is None else Failed(Status.EXPIRED, b"") for one in outcomes]
        for sequence, outcome in zip(event.sequences, outcomes, strict=True):
            running.outcomes[sequence - running.first_sequence] = outcome
        self._has_progress = True
        running.unfinished -= len(event.sequences)
        if running.unfinished < max(self._enough_rows):
            self._signal.set()

    # -- past the scheduler -------------------------------------------------------------------------------------------

    def invocation_for(self, rows: Rows) -> Invocation:
        """Return the record of a block that is not in the scheduler. Its rows are cancelled when the split is."""
        return _Bypassing(self._invoke_for(rows, 0, rows.records, None, {}), self.instance.invoker.outcomes, self.split)

    def on_main_thread(self, work: Callable[[], Value]) -> Value:
        """Call `work` on the thread of the server's plain functions, in turn with them, and wait for it."""
        ended: list[tuple[Any, Exception | None]] = []

        def run(_: None) -> tuple[Any, Exception | None]:
            try:
                return work(), None
            except Exception as error:  # raised again below
                return None, error

        def start() -> None:
            self._count()
            # The simulator gives each call of `run` the time of one message.
            self.is_slice_over = self.instance.invoker.context.begins is not None
            timer = self._host.call_at(self._host.now() + SLICE_NS, partial(setattr, self, "is_slice_over", True))

            def on_end(results: list[Any]) -> None:
                timer.cancel()
                ended.extend(results)
                self._signal.set()

            self.instance.invoker.executor.execute(self._request.functions[0], run, [None], on_end)

        self._host.submit(start)
        while not ended:
            self._signal.wait(POLL_S)
        [(value, error)] = ended
        if error is not None:
            raise error
        return value  # type: ignore[no-any-return]  # from `work`

    def run_in_slices(self, rows: Rows, run_some: Callable[[list[Any]], None]) -> list[Outcome]:
        """Run a block on the main thread. `run_some` appends outcomes like those of `Runner` until the slice ends."""
        outcomes: list[Any] = []
        began = self._host.now()
        while True:
            self.on_main_thread(partial(run_some, outcomes))
            self._has_progress = True
            if len(outcomes) == len(rows.lines) or self.must_end(rows):
                break
        failures = []
        if not classes_of(outcomes) <= {tuple, bytes, list}:
            failures = [outcome for outcome in outcomes if type(outcome) is Failure]
            outcomes = [outcome_of(one, _status_of(one)) if type(one) in _RUNNER_TYPES else one for one in outcomes]
        self._uncounted.append((len(outcomes), failures, self._host.now() - began))
        return outcomes + [None] * (len(rows.lines) - len(outcomes))

    def _count(self) -> None:
        stats, now = self.instance.invoker.stats_of[self._request.functions[0]], self._host.now()
        while self._uncounted:
            ran, failures, took_ns = self._uncounted.popleft()
            stats.in_flight += ran
            stats.run_time_ns += took_ns
            stats.record_ends(failures, [Status.FAILED] * len(failures), took_ns // ran, now)
            stats.record_ends([b""] * (ran - len(failures)), None, took_ns // ran, now)


_RUNNER_TYPES = Failure, Split, Status


def classes_of(outcomes: list[Any]) -> set[type]:
    """Return the classes of a block's outcomes. They are often all one object, which is much faster to count."""
    is_uniform = outcomes and outcomes[0] is outcomes[-1] and outcomes.count(outcomes[0]) == len(outcomes)
    return set(map(type, outcomes[:1] if is_uniform else outcomes))


def _status_of(outcome: Failure | Split | Status) -> Status:
    return outcome if isinstance(outcome, Status) else Status.MANY if isinstance(outcome, Split) else Status.FAILED


def outcome_of(payload: Any, status: int) -> Outcome:
    if status == Status.OK:
        return payload  # type: ignore[no-any-return]  # bytes
    if status in (Status.MANY, Status.EMPTY):
        return list(payload.results) if isinstance(payload, Split) else []
    if status in (Status.BUSY, Status.CANCELLED):
        return None
    return Failed(status, encode_failure(payload) if isinstance(payload, Failure) else b"")


def _block_of(running: _Running) -> Block:
    """Give each row the results of its messages, or the first of their failures."""
    rows, outcomes = running.block
    if running.indexes is None:
        return rows, running.outcomes or outcomes
    for index, group in groupby(zip(running.indexes, running.outcomes, strict=True), itemgetter(0)):
        ends: list[Any] = [end for _, end in group]
        others = [end for end in ends if not isinstance(end, bytes | list)]
        if others or isinstance(outcomes[index], bytes):
            outcomes[index] = (others or ends)[0]
        else:
            outcomes[index] = [result for end in ends for result in ([end] if isinstance(end, bytes) else end)]
    return rows, outcomes
