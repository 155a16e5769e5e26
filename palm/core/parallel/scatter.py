"""Tracks each message of a scatter-gather server through three steps: splitting it into parts (`scatter`), processing
the parts, and combining their results (`gather`).

Each of the three steps is run as one or more tasks on the server's workers. `palm.core.parallel.dispatch` chooses the
workers, and reassigns the tasks of a worker that is lost. The parts of a message may finish in any order, but their
results are passed to `gather` in the original order. A message is tracked until the user's `gather` function returns or
the message fails. Results of parts that arrive after their message has ended are discarded.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field, replace
from itertools import repeat
from typing import Any, Collection, Iterable, NamedTuple, Sequence

from msgspec import structs

from palm.core.delivery.parts import PartGroup, PartRange, PartRanges, item_at, make_parts, path_of, sibling_runs
from palm.core.delivery.sequence_ranges import as_range
from palm.core.effect import Invoke
from palm.core.event import Finished
from palm.core.kinds import ScatterPolicy
from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.core.message import (
    STOPPED,
    Batch,
    Death,
    Failure,
    Header,
    JobId,
    Joined,
    PartFailed,
    Payload,
    Split,
    Status,
    TaskKind,
)
from palm.core.parallel.unit_table import RemovedMessages
from palm.core.server.spread import CHUNK_RESULTS

GATHER_BYTES = MAX_PAYLOAD_BYTES
"""The limit on the total size of the results of one message's parts. The total is limited because the results of all of
a message's parts are sent to the `gather` function as one payload.
"""

FAILED_BYTES = 1_024
"""When a part of a split message fails, at most this many bytes of its error text count towards `GATHER_BYTES`.
`GATHER_BYTES` limits the total size of the results of one message's parts.
"""

MAX_STALE_DEADLINES = 256
"""The number of stale entries that may accumulate in the queue of timeouts before the queue is compacted. An entry is
stale if its message has already finished.
"""

_NOT_SPLIT = PartGroup((), 0, 0, 0)


class Task(NamedTuple):
    """A task to be queued for the workers. The fields are the arguments of `UnitTable.add()`."""

    invoke_id: int
    batch: Batch
    expires: int | None


class _NewTask(NamedTuple):
    first: OpenMessage
    items: list[Any]
    """The ids of the messages to gather, or a `PartRange` for each message whose parts are to be processed."""
    payloads: list[Payload]


@dataclass(eq=False, slots=True)
class ScatterUpdate:
    """Collects the changes that result from handling one event in a scatter-gather server: tasks to queue, tasks to
    cancel, and messages that have ended.
    """

    _tasks: dict[tuple[int, TaskKind, int | None, int, tuple[Death, ...]], _NewTask] = field(default_factory=dict)
    """The new tasks, by the fields that the messages in one batch must share."""
    cancelled_tasks: list[tuple[Header, list[int]]] = field(default_factory=list)
    """Parts of messages whose processing can be cancelled, because their results are no longer needed."""
    late_results: int = 0
    """The number of results from workers that arrived too late to be used."""
    _ended: dict[int, tuple[list[int], list[Payload], list[int]]] = field(default_factory=dict)
    """The IDs, payloads and statuses of the messages that have ended, grouped by the ID of the `Invoke` effect that
    queued them.
    """

    @property
    def new_tasks(self) -> list[Task]:
        """New tasks to assign to the workers. Each task either processes parts of split messages or gathers the results
        of those parts.
        """
        tasks = []
        for (invoke_id, kind, expires, attempt, deaths), (first, items, payloads) in self._tasks.items():
            ids = PartRanges(items, len(payloads)) if kind == TaskKind.PART else as_range(items)
            attempts = None if attempt == 1 else [attempt] * len(ids)
            header = first.header.with_task(kind, ids[0])
            if expires != first.expires:  # a `part_deadline` is a deadline that the user has set
                header = replace(header, overtime_s=None)
            batch = Batch(header, first.watermark, ids, payloads, None, attempts)
            batch.deaths, batch.metadata = deaths, first.metadata
            tasks.append(Task(invoke_id, batch, expires))
        return tasks

    def start_task(
        self, message: OpenMessage, kind: TaskKind, item: int | PartRange, payloads: Iterable[Payload]
    ) -> None:
        """Start the next step of a message. Messages that arrived together and reach a step together share a task."""
        message.task = kind
        expires = message.expires
        if message.parts_deadline is not None and kind == TaskKind.PART:
            expires = message.parts_deadline
        key = message.invoke_id, kind, expires, message.attempt, message.deaths
        task = self._tasks.get(key) or self._tasks.setdefault(key, _NewTask(message, [], []))
        task.items.append(item)
        task.payloads.extend(payloads)

    @property
    def ended(self) -> list[Finished]:
        """The messages that have ended, as `Finished` events."""
        return [
            Finished(invoke_id, as_range(items), payloads, statuses if any(statuses) else None)
            for invoke_id, (items, payloads, statuses) in self._ended.items()
        ]

    def end(self, invoke_id: int, item: int, payload: Payload, status: int) -> None:
        items, payloads, statuses = self._ended.setdefault(invoke_id, ([], [], []))
        items.append(item)
        payloads.append(payload)
        statuses.append(status)


class OpenMessage:
    """The progress of one scatter-gather message.

    `task` is the step that the message is waiting for (scatter, parts or gather), or `TaskKind.RUN` once the message
    has ended.
    """

    __slots__ = (
        "invoke_id",
        "header",
        "item",
        "watermark",
        "attempt",
        "expires",
        "deaths",
        "metadata",
        "task",
        "group",
        "payloads",
        "queued",
        "parts_deadline",
        "results",
        "results_bytes",
        "failure",
    )

    def __init__(self, invoke_id: int, batch: Batch, index: int, expires: int | None) -> None:
        self.invoke_id = invoke_id
        self.header = batch.header
        self.item = batch.sequences[index]
        self.watermark = batch.watermark
        self.attempt = 1 if batch.attempts is None else batch.attempts[index]
        self.expires = expires
        self.deaths = batch.deaths
        self.metadata = batch.metadata
        self.task = TaskKind.SCATTER
        self.group = _NOT_SPLIT
        """The split that the user's `scatter` function made, which includes the number of parts and an ID for this run
        of the function. If the message is retried, the ID keeps the parts from different attempts apart.
        """
        self.payloads: Sequence[bytes] = ()
        """The payloads of the message's parts, which are released once the last part has been queued."""
        self.queued = 0
        """The number of parts queued so far."""
        self.parts_deadline: int | None = None
        """The time by which the message's parts must finish. The value is None if the parts have no time limit, or if
        the whole message has an earlier or equal deadline.
        """
        self.results: dict[int, bytes | None | PartFailed] = {}
        """The results received so far, by part index. The value is None for a part that produced no result."""
        self.results_bytes = 0
        """The total size, in bytes, of the results received so far for the message's parts."""
        self.failure: tuple[Failure, int] | None = None
        """The error and the status code of the first part of the message that failed."""

    def unfinished_tasks(self) -> tuple[Header, list[int]]:
        """Return the header and ids of the message's queued tasks that have not finished."""
        if self.task != TaskKind.PART:
            return self.header.with_task(self.task, self.item), [self.item]
        parts = make_parts(repeat(int(self.item)), repeat(self.group), range(self.queued))
        items = [part for index, part in enumerate(parts) if index not in self.results]
        return self.header.with_task(self.task, parts[0]), items


class Scatter:
    """Tracks the unfinished scatter-gather messages of one leader, during one election term."""

    def __init__(self, policy: ScatterPolicy) -> None:
        self._policy = policy
        self._open: dict[tuple[JobId, int], dict[int, OpenMessage]] = {}
        """The unfinished messages, indexed first by job and pipeline stage, and then by message ID."""
        # The messages whose parts have a timeout. The timeout is the same for all messages, so the queue is in deadline
        # order.
        self._timeouts: deque[tuple[int, OpenMessage]] = deque()
        self._partly_queued: deque[OpenMessage] = deque()
        """The messages that have been split but whose parts have not all been queued yet. Messages that have ended in
        the meantime are skipped when they reach the front.
        """
        self._next_chunk_at = 0
        """The time at which to queue the next chunk of parts."""

    @property
    def deadline(self) -> int | None:
        if self._partly_queued:
            return self._next_chunk_at
        return self._timeouts[0][0] if self._timeouts else None

    def __len__(self) -> int:
        return sum(map(len, self._open.values()))

    def start(self, invoke: Invoke) -> Task:
        """Start tracking a batch of new messages, and return the task that runs the user's `scatter` function on
        them.
        """
        batch = invoke.batch
        messages = self._open.setdefault((batch.header.job, batch.header.stage), {})
        for index, item in enumerate(batch.sequences):
            messages[item] = OpenMessage(invoke.invoke_id, batch, index, invoke.expires)
        header = batch.header.with_task(TaskKind.SCATTER, batch.sequences[0])
        return Task(invoke.invoke_id, structs.replace(batch, header=header, remaining=None), invoke.expires)

    def on_tasks_finished(
        self,
        header: Header,
        items: Sequence[int],
        payloads: Sequence[Payload],
        statuses: Sequence[int] | None,
        now: int,
    ) -> ScatterUpdate:
        """Record the outcomes of finished scatter, part or gather tasks, and return the new tasks and ended messages
        that follow from them.
        """
        update = ScatterUpdate()
        messages = self._open.get((header.job, header.stage), {})
        if header.task == TaskKind.PART:
            stop = 0
            for siblings, results in sibling_runs(items, payloads):
                start, stop = stop, stop + len(results)
                parent = siblings.group.parent
                message = messages.get(item_at(siblings.sequence, parent) if parent else siblings.sequence)
                self._on_parts_finished(message, siblings, results, statuses and statuses[start:stop], update)
            return update
        for item, payload, status in zip(items, payloads, statuses or repeat(0), strict=False):
            message = messages.get(item)
            if message is None or message.task != header.task:
                update.late_results += 1
            elif header.task == TaskKind.SCATTER:
                self._on_scattered(message, payload, status, update, now)
            else:
                self._end(message, payload, status, update)
        return update

    def tick(self, now: int) -> ScatterUpdate:
        """Fail the message parts that have timed out. If a split message still has parts that are not in the work
        queue, also queue the next chunk of those parts.
        """
        update = ScatterUpdate()
        while self._timeouts and self._timeouts[0][0] <= now:
            message = self._timeouts.popleft()[1]
            if message.task == TaskKind.PART:
                self._on_parts_timed_out(message, update)
        if self._partly_queued:
            message = self._partly_queued.popleft()
            if message.task == TaskKind.PART:
                self._queue_next_parts(message, update, now)
        return update

    # -- a message ----------------------------------------------------------------------------------------------------

    def _on_scattered(
        self, message: OpenMessage, payload: Payload, status: int, update: ScatterUpdate, now: int
    ) -> None:
        if status not in (Status.MANY, Status.OK, Status.EMPTY):
            self._end(message, payload, status, update)
            return
        if not isinstance(payload, Split):
            text = (
                f"scatter returned no parts for message {int(message.item)} of job {message.header.job.number}: "
                "yield at least one, or return None from an earlier stage"
            )
            self._end(message, _failure(message, "BAD_RESULT", "NoParts", text, "scatter"), Status.FAILED, update)
            return
        # Even a message with only one part records the part's position, so that the user's function can read its index.
        message.group = PartGroup(path_of(message.item), message.header.stage, payload.fork, len(payload.results))
        message.payloads = payload.results
        if self._policy.part_deadline is not None:
            due = now + self._policy.part_deadline
            if message.expires is None or due < message.expires:
                message.parts_deadline = due
                self._timeouts.append((due, message))
        self._queue_next_parts(message, update, now)

    def _queue_next_parts(self, message: OpenMessage, update: ScatterUpdate, now: int) -> None:
        """Queue the next chunk of a message's parts. A message can have 65,536 parts, and queuing them all at once
        would delay all other work.
        """
        first = message.queued
        chunk = message.payloads[first : first + CHUNK_RESULTS]
        message.queued += len(chunk)
        parts = PartRange(int(message.item), message.group, range(first, message.queued))
        update.start_task(message, TaskKind.PART, parts, chunk)
        if message.queued < message.group.parts:
            self._partly_queued.append(message)
            self._next_chunk_at = now
        else:
            message.payloads = ()

    def _on_parts_timed_out(self, message: OpenMessage, update: ScatterUpdate) -> None:
        if self._policy.partial != "fail":
            update.cancelled_tasks.append(message.unfinished_tasks())
        for index in [index for index in range(message.group.parts) if index not in message.results]:
            self._on_part_failed(message, index, self._timeout_failure(message), Status.FAILED, update)
            if message.task != TaskKind.PART:
                break

    def _timeout_failure(self, message: OpenMessage) -> Failure:
        assert self._policy.part_deadline is not None, "parts time out only if there is a part_deadline"
        text = f"did not finish within {self._policy.part_deadline / 1e9:g} s of being scattered"
        return _failure(message, "TIMED_OUT", "PartTimedOut", text, message.header.target.function)

    def _on_parts_finished(
        self,
        message: OpenMessage | None,
        siblings: PartRange,
        payloads: Sequence[Any],
        statuses: Sequence[int] | None,
        update: ScatterUpdate,
    ) -> None:
        positions = siblings.positions
        if message is None or message.task != TaskKind.PART or siblings.group != message.group:
            update.late_results += len(positions)
        elif not (statuses and any(statuses)) and message.results.keys().isdisjoint(positions):
            self._add_results(message, zip(positions, payloads, strict=True), sum(map(len, payloads)), update)
        else:
            for index, payload, status in zip(positions, payloads, statuses or repeat(0), strict=False):
                self._on_part_finished(message, index, payload, status, update)

    def _on_part_finished(
        self, message: OpenMessage, index: int, payload: Payload, status: int, update: ScatterUpdate
    ) -> None:
        if message.task != TaskKind.PART or index in message.results:
            update.late_results += 1
        elif not status and isinstance(payload, bytes):
            self._add_results(message, [(index, payload)], len(payload), update)
        elif status == Status.CANCELLED or (status == Status.EXPIRED and message.parts_deadline is None):
            self._end(message, payload, status, update)
        elif status == Status.EXPIRED:
            self._on_part_failed(message, index, self._timeout_failure(message), Status.FAILED, update)
        elif status == Status.EMPTY:
            self._add_results(message, [(index, None)], 0, update)
        else:
            assert isinstance(payload, Failure), "a failed part carries a Failure"
            self._on_part_failed(message, index, payload, status, update)

    def _on_part_failed(
        self, message: OpenMessage, index: int, failure: Failure, status: int, update: ScatterUpdate
    ) -> None:
        text = failure.text if failure.status else f"part {index} of {message.group.parts}: {failure.text}"
        labelled = failure._replace(text=text, indefinite=True)  # the other parts may take effect
        message.failure = message.failure or (labelled, status)
        if failure.kind == STOPPED:  # `gather` would hide that its result is partial
            self._end(message, labelled, status, update)
        elif self._policy.partial == "fail":
            self._end(message, *message.failure, update)
        else:
            part_failed = PartFailed(index, failure.reason, failure.kind, failure.text)
            self._add_results(message, [(index, part_failed)], min(FAILED_BYTES, len(failure.text)), update)

    def _add_results(
        self,
        message: OpenMessage,
        results: Iterable[tuple[int, bytes | None | PartFailed]],
        size: int,
        update: ScatterUpdate,
    ) -> None:
        message.results.update(results)
        message.results_bytes += size
        if message.results_bytes > GATHER_BYTES:
            text = (
                f"the results of the message's parts exceed {GATHER_BYTES} bytes in total: return less from each part"
            )
            self._end(message, _failure(message, "TOO_LARGE", "PayloadTooLarge", text, "gather"), Status.FAILED, update)
        elif len(message.results) == message.group.parts:
            self._gather(message, update)

    def _gather(self, message: OpenMessage, update: ScatterUpdate) -> None:
        results: Joined = tuple(map(message.results.__getitem__, range(message.group.parts)))
        if self._policy.partial == "skip":
            results = tuple(result for result in results if not isinstance(result, PartFailed))
        if not results:
            assert message.failure is not None, "only failed parts are skipped"
            self._end(message, *message.failure, update)
            return
        update.start_task(message, TaskKind.GATHER, message.item, [results])
        message.results = {}

    def _end(self, message: OpenMessage, payload: Payload, status: int, update: ScatterUpdate) -> None:
        self._forget(message, update.cancelled_tasks)
        update.end(message.invoke_id, message.item, payload, status)

    def _forget(self, message: OpenMessage, cancelled_tasks: list[tuple[Header, list[int]]]) -> None:
        """Stop tracking a message, and append its unfinished parts to the `cancelled_tasks` list so that they can be
        cancelled.
        """
        if message.task == TaskKind.PART:
            cancelled_tasks.append(message.unfinished_tasks())
        message.task, message.results, message.payloads = TaskKind.RUN, {}, ()
        key = (message.header.job, message.header.stage)
        messages = self._open[key]
        del messages[message.item]
        if not messages:
            del self._open[key]
        if self._timeouts and len(self._timeouts) > 2 * len(self) + MAX_STALE_DEADLINES:
            self._timeouts = deque(entry for entry in self._timeouts if entry[1].task == TaskKind.PART)

    # -- lost, returned and cancelled messages ------------------------------------------------------------------------

    def record_deaths(
        self, header: Header, sequences: Sequence[int], deaths: tuple[Death, ...]
    ) -> list[tuple[Header, list[int]]]:
        """Record the worker crashes that a client reports for these messages, and return the messages' unfinished
        tasks.
        """
        messages = self._open.get((header.job, header.stage), {})
        for sequence in filter(messages.__contains__, sequences):
            messages[sequence].deaths = deaths
        return self.tasks_of(header, sequences)

    def tasks_of(self, header: Header, items: Iterable[int]) -> list[tuple[Header, list[int]]]:
        """Return the unfinished tasks of these messages."""
        messages = self._open.get((header.job, header.stage), {})
        return [messages[item].unfinished_tasks() for item in items if item in messages]

    def abandon(self, header: Header, items: Iterable[int]) -> None:
        """Stop tracking messages that were removed from the queue before any worker could split them."""
        for item in items:
            self._forget(self._open[header.job, header.stage][item], [])

    def drop(self, job: JobId | None = None, sequences: Collection[int] | None = None) -> list[RemovedMessages]:
        """Stop tracking the given messages of a job, and return them. If `sequences` is None, all of the job's messages
        are dropped, and if `job` is None, the messages of all jobs are dropped.
        """
        tables = [messages for key, messages in self._open.items() if job is None or key[0] == job]
        ended: list[RemovedMessages] = []
        for message in [
            message
            for messages in tables
            for message in messages.values()
            if sequences is None or int(message.item) in sequences
        ]:
            self._forget(message, [])
            ended.append(RemovedMessages(message.invoke_id, message.header, [message.item]))
        return ended


def _failure(message: OpenMessage, reason: str, kind: str, text: str, function: str) -> Failure:
    return Failure(reason, kind, text, "", message.header.target.server, function, "", message.attempt)
