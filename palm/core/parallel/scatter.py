"""Tracks each message of a scatter-gather server through three steps: splitting it into parts (`scatter`), processing
the parts, and combining their results (`gather`).

Each of the three steps is run as one or more tasks on the server's workers. `palm.core.parallel.dispatch` chooses the
workers, and reassigns the tasks of a worker that is lost. The parts of a message may finish in any order, but their
results are passed to `gather` in the original order. A message is tracked until the user's `gather` function returns or
the message fails. Results of parts that arrive after their message has ended are discarded.
"""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from typing import Collection, Iterable, NamedTuple, Sequence

from palm.core.delivery.parts import FanOut, Part, item_at, path_of
from palm.core.effect import Invoke
from palm.core.event import Finished
from palm.core.kinds import ScatterPolicy
from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.core.message import Batch, Death, Failure, Header, JobId, Joined, PartFailed, Payload, Split, Status, TaskKind
from palm.core.parallel.dispatch import AdmissionEnded
from palm.core.server.spread import CHUNK_RESULTS

GATHER_BYTES = MAX_PAYLOAD_BYTES
"""The limit on the total size of the results of one message's parts. The total is limited because the results of all of
a message's parts are sent to the `gather` function as one payload.
"""

FAILED_BYTES = 1_024
"""The maximum number of bytes that the error text of a failed part counts towards the `GATHER_BYTES` size limit."""

MAX_STALE_DEADLINES = 256
"""The number of entries for finished messages that may accumulate in the queue of timeouts before the queue is
compacted.
"""


class Todo(NamedTuple):
    """A task to be queued for the workers. The fields are the arguments of `Dispatch.add()`."""

    invoke_id: int
    batch: Batch
    expires: int | None


class Turn:
    """Collects the consequences of one scatter-gather event: tasks to queue, tasks to cancel, and messages that have
    ended.
    """

    __slots__ = ("todo", "needless", "late", "_ended")

    def __init__(self) -> None:
        self.todo: list[Todo] = []
        """New tasks for the workers, each of which either processes parts of a message or gathers their results."""
        self.needless: list[tuple[Header, list[int]]] = []
        """Parts of messages whose processing can be cancelled, because their results are no longer needed."""
        self.late = 0
        """The number of results from workers that arrived too late to be used."""
        self._ended: dict[int, tuple[list[int], list[Payload], list[int]]] = {}
        """The IDs, payloads and statuses of the messages that have ended, grouped by the ID of the `Invoke` action that
        queued them.
        """

    @property
    def ended(self) -> list[Finished]:
        """The messages that have ended, as `Finished` events."""
        return [Finished(invoke_id, *columns) for invoke_id, columns in self._ended.items()]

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
        "fork",
        "count",
        "payloads",
        "parts",
        "due",
        "came",
        "size",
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
        self.fork = 0
        """An ID for this run of the user's `scatter` function. If the message is retried, the ID keeps the parts from
        different attempts apart.
        """
        self.count = 0
        """The number of parts that the message was split into."""
        self.payloads: Sequence[tuple[int, bytes]] = ()
        """The pipeline stage and the payload of every part of the message. The payloads are released once the last part
        has been queued.
        """
        self.parts: list[int] = []
        """The ids of the parts queued so far, in order."""
        self.due: int | None = None
        """The time by which the message's parts must finish, or None unless that time is earlier than the deadline of
        the whole message.
        """
        self.came: dict[int, bytes | None | PartFailed] = {}
        """The results received so far, by part index. The value is None for a part that produced no result."""
        self.size = 0
        """The total size, in bytes, of the results received so far for the message's parts."""
        self.failure: tuple[Failure, int] | None = None
        """The failure and status of the first part that failed."""

    def todo(self, task: TaskKind, items: list[int], payloads: list[Payload]) -> Todo:
        self.task = task
        header = self.header.with_task(task, items[0])
        attempts = None if self.attempt == 1 else [self.attempt] * len(items)
        expires = self.expires if task != TaskKind.PART or self.due is None else self.due
        batch = Batch(
            header, self.watermark, items, payloads, None, attempts, None, self.deaths, metadata=self.metadata
        )
        return Todo(self.invoke_id, batch, expires)

    def waiting(self) -> tuple[Header, list[int]]:
        """Return the header and ids of the message's queued tasks that have not finished."""
        if self.task != TaskKind.PART:
            return self.header.with_task(self.task, self.item), [self.item]
        items = [part for place, part in enumerate(self.parts) if place not in self.came]
        return self.header.with_task(self.task, self.parts[0]), items


class Scatter:
    """Tracks the unfinished scatter-gather messages of one leader, during one election term."""

    def __init__(self, policy: ScatterPolicy) -> None:
        self._policy = policy
        self._open: dict[tuple[JobId, int], dict[int, OpenMessage]] = {}
        """The unfinished messages, indexed first by job and pipeline stage, and then by message ID."""
        # The messages whose parts have a timeout. The timeout is the same for all messages, so the queue is in deadline
        # order.
        self._due: deque[tuple[int, OpenMessage]] = deque()
        self._unfolding: deque[OpenMessage] = deque()
        """The messages that have been split but whose parts have not all been queued yet. Messages that have ended in
        the meantime are skipped when they reach the front.
        """
        self._unfolds_at = 0
        """The time at which to queue the next chunk of parts."""

    @property
    def deadline(self) -> int | None:
        if self._unfolding:
            return self._unfolds_at
        return self._due[0][0] if self._due else None

    def __len__(self) -> int:
        return sum(map(len, self._open.values()))

    def begin(self, invoke: Invoke) -> Todo:
        """Start tracking a batch of new messages, and return the task that runs the user's `scatter` function on
        them.
        """
        batch = invoke.batch
        rows = self._open.setdefault((batch.header.job, batch.header.stage), {})
        for index, item in enumerate(batch.sequences):
            rows[item] = OpenMessage(invoke.invoke_id, batch, index, invoke.expires)
        header = batch.header.with_task(TaskKind.SCATTER, batch.sequences[0])
        return Todo(invoke.invoke_id, replace(batch, header=header, remaining=None), invoke.expires)

    def over(
        self,
        header: Header,
        items: Sequence[int],
        payloads: Sequence[Payload],
        statuses: Sequence[int] | None,
        now: int,
    ) -> Turn:
        """Record the outcomes of finished scatter, part or gather tasks, and return the actions that follow from
        them.
        """
        turn = Turn()
        rows = self._open.get((header.job, header.stage), {})
        for item, payload, status in zip(items, payloads, statuses or [Status.OK] * len(items), strict=True):
            row = rows.get(_message(header, item))
            if row is None or row.task != header.task:
                turn.late += 1
            elif status == Status.CANCELLED:  # the task never started, so its message is returned
                self._end(row, payload, status, turn)
            elif header.task == TaskKind.SCATTER:
                self._scattered(row, payload, status, turn, now)
            elif header.task == TaskKind.PART:
                self._part_over(row, path_of(item)[-1], payload, status, turn)
            else:
                self._end(row, payload, status, turn)
        return turn

    def overdue(self, now: int) -> Turn:
        """Fail the message parts that have timed out, and queue the next chunk of parts that are waiting to be
        queued.
        """
        turn = Turn()
        while self._due and self._due[0][0] <= now:
            row = self._due.popleft()[1]
            if row.task == TaskKind.PART:
                self._time_is_up(row, turn)
        if self._unfolding:
            row = self._unfolding.popleft()
            if row.task == TaskKind.PART:
                self._unfold(row, turn, now)
        return turn

    # -- a message ----------------------------------------------------------------------------------------------------

    def _scattered(self, row: OpenMessage, payload: Payload, status: int, turn: Turn, now: int) -> None:
        if status not in (Status.MANY, Status.OK, Status.EMPTY):
            self._end(row, payload, status, turn)
            return
        if not isinstance(payload, Split):
            text = (
                f"scatter returned no parts for message {int(row.item)} of job {row.header.job.number}: yield at least "
                "one, or return None from an earlier stage"
            )
            self._end(row, _failure(row, "BAD_RESULT", "NoParts", text, "scatter"), Status.FAILED, turn)
            return
        row.fork, row.count, row.payloads = payload.fork, len(payload.results), payload.results
        if self._policy.part_deadline is not None:
            due = now + self._policy.part_deadline
            if row.expires is None or due < row.expires:
                row.due = due
                self._due.append((due, row))
        self._unfold(row, turn, now)

    def _unfold(self, row: OpenMessage, turn: Turn, now: int) -> None:
        """Queue the next chunk of a message's parts. A message can have 65,536 parts, and queuing them all at once
        would delay all other work.
        """
        path, stage, first = path_of(row.item), row.header.stage, len(row.parts)
        some = row.payloads[first : first + CHUNK_RESULTS]
        # Even a message with only one part records the part's position, so that the user's function can read its index.
        places = range(first, first + len(some))
        parts: list[int] = [Part(row.item, (*path, FanOut(stage, row.fork, place, row.count))) for place in places]
        row.parts += parts
        turn.todo.append(row.todo(TaskKind.PART, parts, [payload for _, payload in some]))
        if len(row.parts) < row.count:
            self._unfolding.append(row)
            self._unfolds_at = now
        else:
            row.payloads = ()

    def _time_is_up(self, row: OpenMessage, turn: Turn) -> None:
        if self._policy.partial != "fail":
            turn.needless.append(row.waiting())
        for place in [place for place in range(row.count) if place not in row.came]:
            self._failed(row, place, self._timed_out(row), Status.FAILED, turn)
            if row.task != TaskKind.PART:
                break

    def _timed_out(self, row: OpenMessage) -> Failure:
        assert self._policy.part_deadline is not None, "parts time out only if there is a part_deadline"
        text = f"did not finish within {self._policy.part_deadline / 1e9:g} s of being scattered"
        return _failure(row, "TIMED_OUT", "PartTimedOut", text, row.header.target.function)

    def _part_over(self, row: OpenMessage, step: FanOut, payload: Payload, status: int, turn: Turn) -> None:
        if step.fork != row.fork or step.place in row.came:
            turn.late += 1
        elif status == Status.EXPIRED and row.due is None:
            self._end(row, payload, status, turn)
        elif status == Status.EXPIRED:
            self._failed(row, step.place, self._timed_out(row), Status.FAILED, turn)
        elif status == Status.OK and isinstance(payload, bytes):
            self._came(row, step.place, payload, len(payload), turn)
        elif status == Status.EMPTY:
            self._came(row, step.place, None, 0, turn)
        else:
            assert isinstance(payload, Failure), "a failed part carries a Failure"
            self._failed(row, step.place, payload, status, turn)

    def _failed(self, row: OpenMessage, place: int, failure: Failure, status: int, turn: Turn) -> None:
        named = failure._replace(text=f"part {place} of {row.count}: {failure.text}")
        row.failure = row.failure or (named, status)
        if self._policy.partial == "fail":
            self._end(row, *row.failure, turn)
        else:
            shown = PartFailed(place, failure.reason, failure.kind, failure.text)
            self._came(row, place, shown, min(FAILED_BYTES, len(failure.text)), turn)

    def _came(self, row: OpenMessage, place: int, result: bytes | None | PartFailed, size: int, turn: Turn) -> None:
        row.came[place] = result
        row.size += size
        if row.size > GATHER_BYTES:
            text = f"the results of its parts are over {GATHER_BYTES} bytes in total: return less from each part"
            self._end(row, _failure(row, "TOO_LARGE", "PayloadTooLarge", text, "gather"), Status.FAILED, turn)
        elif len(row.came) == row.count:
            self._gather(row, turn)

    def _gather(self, row: OpenMessage, turn: Turn) -> None:
        results: Joined = tuple(row.came[place] for place in range(row.count))
        if self._policy.partial == "skip":
            results = tuple(result for result in results if not isinstance(result, PartFailed))
        if not results:
            assert row.failure is not None, "only failed parts are skipped"
            self._end(row, *row.failure, turn)
            return
        turn.todo.append(row.todo(TaskKind.GATHER, [row.item], [results]))
        row.came, row.parts = {}, []

    def _end(self, row: OpenMessage, payload: Payload, status: int, turn: Turn) -> None:
        self._forget(row, turn.needless)
        turn.end(row.invoke_id, row.item, payload, status)

    def _forget(self, row: OpenMessage, needless: list[tuple[Header, list[int]]]) -> None:
        """Stop tracking a message, and append its unfinished parts to the `needless` list so that they can be
        cancelled.
        """
        if row.task == TaskKind.PART:
            needless.append(row.waiting())
        row.task, row.came, row.parts, row.payloads = TaskKind.RUN, {}, [], ()
        key = (row.header.job, row.header.stage)
        rows = self._open[key]
        del rows[row.item]
        if not rows:
            del self._open[key]
        if len(self._due) > 2 * len(self) + MAX_STALE_DEADLINES:
            self._due = deque(one for one in self._due if one[1].task == TaskKind.PART)

    # -- lost, returned and cancelled messages ------------------------------------------------------------------------

    def record_deaths(
        self, header: Header, sequences: Sequence[int], deaths: tuple[Death, ...]
    ) -> list[tuple[Header, list[int]]]:
        """Record the worker crashes that a client reports for these messages, and return the messages' unfinished
        tasks.
        """
        rows = self._open.get((header.job, header.stage), {})
        for sequence in filter(rows.__contains__, sequences):
            rows[sequence].deaths = deaths
        return self.tasks_of(header, sequences)

    def tasks_of(self, header: Header, items: Iterable[int]) -> list[tuple[Header, list[int]]]:
        """Return the unfinished tasks of these messages."""
        rows = self._open.get((header.job, header.stage), {})
        return [rows[item].waiting() for item in items if item in rows]

    def abandon(self, header: Header, items: Iterable[int]) -> None:
        """Stop tracking messages that were removed from the queue before any worker could split them."""
        for item in items:
            self._forget(self._open[header.job, header.stage][item], [])

    def drop(self, job: JobId | None = None, sequences: Collection[int] | None = None) -> list[AdmissionEnded]:
        """Stop tracking the given messages of a job, and return them. If `sequences` is None, all of the job's messages
        are dropped, and if `job` is None, the messages of all jobs are dropped.
        """
        gone = [rows for key, rows in self._open.items() if job is None or key[0] == job]
        ended: list[AdmissionEnded] = []
        for row in [row for rows in gone for row in rows.values() if sequences is None or int(row.item) in sequences]:
            self._forget(row, [])
            ended.append(AdmissionEnded(row.invoke_id, row.header, [row.item]))
        return ended


def _message(header: Header, item: int) -> int:
    """Return the id of the message that a task belongs to."""
    return item_at(item, path_of(item)[:-1]) if header.task == TaskKind.PART else item


def _failure(row: OpenMessage, reason: str, kind: str, text: str, function: str) -> Failure:
    return Failure(reason, kind, text, "", row.header.target.server, function, "", row.attempt)
