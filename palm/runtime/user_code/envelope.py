"""Implements `self.message`, the metadata of the message that a server function is handling.

The current message is stored in a context variable, so each real or simulated thread or coroutine sees its own message.
The attributes of `self.message` are computed only when they are accessed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextvars import Context, ContextVar
from functools import partial
from typing import Any, Protocol

from msgspec import Struct
from msgspec.structs import replace

from palm.core.delivery.parts import path_of
from palm.core.message import Batch, Header, Status
from palm.errors import BadRequest
from palm.payloads.json_codec import encode_json
from palm.ports.child import UNCOMMITTED_END
from palm.runtime.user_code.increment_counts import IncrementCounts, value_in
from palm.runtime.user_code.nested_calls import NestedCalls
from palm.wire.metadata import MAX_PROGRESS_BYTES, decode_progress, metadata_of
from palm.wire.source_record import Record, decode_record
from palm.wire.streams import StreamRequest

CLEANUP_NS = 5_000_000_000
"""How long a child process or an asynchronous generator may take to clean up after a cancellation. That often includes
a request to a database or another server.
"""

IDLE_POLL_NS = 100_000_000
"""How often a cancelled asynchronous generator is checked for being idle."""


class Cancellable(Protocol):
    """The part of `Invocation` that a running function uses to check for cancellation, and to report progress."""

    def is_cancelled(self, index: int) -> bool: ...

    def report_progress(self, fence: bytes, stage: int, value: bytes) -> None: ...

    def report_converted(self, result: Any) -> None: ...

    def is_requested(self, index: int) -> bool: ...

    def mark_seen(self, index: int) -> None: ...

    def postpone_kill(self, index: int) -> bool: ...


class Wait(Struct, eq=False):
    """A nested call of a coroutine function."""

    on_request: Callable[[Any], None]
    """Asks the call to stop. The argument is the function's asyncio task."""
    on_interrupt: Callable[[], None] | None
    """Cancels the call, if the cancellation of that task does not."""


class Work(Struct):
    """The messages that one thread or task is handling: a batch, its deadline, and the index of the current message.

    When the messages of a batch run one after another, they share one `Work` object and only its `index` attribute
    changes.
    """

    batch: Batch
    expires: int | None
    now: Callable[[], int]
    index: int = 0
    awaits: bool = False
    """Whether the function is a coroutine, and so must not block."""
    tries: int = 1
    together: Sequence[Work] = ()
    """One `Work` object for each message in the current call. Empty unless the function takes batches."""
    invocation: Cancellable | None = None
    """The object that reports whether a message has been cancelled."""
    first_called_at: int = 0
    """The time (ns) at which the function was first called for these messages, or 0 if it has not been called yet."""
    increments: tuple[tuple[int, str], IncrementCounts] | None = None
    """A pair that describes the last message that incremented counters in the key-value store. The first item is the
    message's index and `event_id`, and the second is the number of times that the message incremented each key.
    """
    stream_request: StreamRequest | None = None
    """The events in the current message, while a `KeyedServer` or `WindowedServer` handles one of them."""
    event_index: int = 0
    waits: dict[Wait, None] | None = None
    """For a coroutine, the nested calls that are in progress and have not been told of a cancellation."""
    loop: Any = None
    """A coroutine's event loop, once it has made a nested call or has been cancelled."""
    is_generating: bool = False
    """Whether the function is an asynchronous generator that may yield more, and is not yet due to be cancelled."""
    idle_timer: Any = None
    """The asyncio timer that cancels such a generator."""
    is_idle_cancelled: bool = False
    busy_checks: set[Callable[[Any], object]] | None = None
    """Functions that say whether such a generator's asyncio task is waiting for a nested call, or is handling the
    exception of one that was stopped.
    """
    returned_index: int = -1
    """The index of the last message whose function has returned."""
    later_calls_end_at: int | None = None
    """In a child process, the time (ns) at which the function stops waiting for calls made after its cancellation."""
    is_in_final_grace: bool = False
    """Whether it has been made to stop waiting for a call, after which no new call postpones the kill."""
    nested_calls: dict[int, NestedCalls] | None = None
    """The calls that the function has made, by the index of their message."""
    progress: dict[int, bytes] | None = None
    """The last checkpoints of `set_progress`, by the index of their message."""
    close_if_abandoned: Callable[[], None] | None = None
    """For a `def` live generator, what a wait without an end must call periodically. It may raise GeneratorExit."""

    @property
    def event_id(self) -> str:
        """The id of the stream's event that is being handled, or "" if there is none."""
        return "" if self.stream_request is None else self.stream_request.id_of(self.event_index)

    def is_cancelled(self) -> bool:
        return self.invocation is not None and self.invocation.is_cancelled(self.index)

    def is_running(self, index: int) -> bool:
        """Whether this message's function was called in this process, and has not returned."""
        return self.first_called_at != 0 and index == self.index != self.returned_index

    def calls_of(self, index: int) -> NestedCalls:
        if self.nested_calls is None:
            self.nested_calls = {}
        return self.nested_calls.get(index) or self.nested_calls.setdefault(index, NestedCalls())

    def increment_counts(self, index: int) -> IncrementCounts:
        """Return this message's counts, which are kept only while it is the current one."""
        message = index, self.event_id
        if self.increments is not None and self.increments[0] == message:
            return self.increments[1]
        counts = IncrementCounts()
        if index == self.index:
            self.increments = message, counts
        return counts

    def checkpoint_of(self, index: int, value: bytes) -> bytes:
        """Return the checkpoint to store for a progress value that this message sets now."""
        return value if self.increments is None else self.increment_counts(index).append_to(value)

    def stored_checkpoint(self, index: int) -> bytes:
        """Return the checkpoint with which this message's task was claimed, or b"" if its stage had none."""
        metadata = metadata_of(self.batch, index)
        return metadata.progress if metadata.progress_stage == self.batch.header.stage + metadata.first_stage else b""

    def resume(self, index: int) -> bytes:
        """Continue counting increments from the stored checkpoint, which the function is reading, and return it."""
        if checkpoint := self.stored_checkpoint(index):
            self.increment_counts(index).restore(checkpoint)
        return checkpoint

    def narrow_batch(self, works: Sequence[Work]) -> None:
        """Keep only these messages in a batch call. The object stays the same, because cancellations are sent to it."""
        narrowed = batch_work(works, works[0])
        for field in ("batch", "index", "tries", "expires", "together", "invocation"):
            setattr(self, field, getattr(narrowed, field))

    def is_over(self, index: int) -> bool:
        """Whether nobody will receive the message's result. After a mere request to stop, somebody does."""
        if self.invocation is not None and self.invocation.is_cancelled(index):
            return True
        if self.together:
            return all(other.status_if_unwanted() for other in self.together)
        return self.expires is not None and self.now() >= self.expires

    def time_left(self) -> tuple[float | None, float | None]:
        """Return the seconds until the deadline that the user has set, and until the first caller stops waiting because
        of that deadline or its timeout. Each is None without such a limit, and 0 once it has passed.
        """
        if not self.together:
            return self._own_time_left()
        # A batch continues for as long as any of its messages may.
        deadlines, patiences = zip(*(other._own_time_left() for other in self.together), strict=True)
        return None if None in deadlines else max(deadlines), None if None in patiences else max(patiences)

    def _own_time_left(self) -> tuple[float | None, float | None]:
        if self.expires is None:
            return None, None
        left_s, overtime_s = (self.expires - self.now()) / 1e9, self.batch.header.overtime_s
        patience_s = max(0.0, left_s - (overtime_s or 0))
        if overtime_s is None:
            return patience_s, patience_s
        lag_ns = metadata_of(self.batch, self.index).deadline_lag_ns if self.batch.metadata else 0
        return max(0.0, left_s + lag_ns / 1e9) if lag_ns else None, patience_s

    def begin_wait(
        self, on_request: Callable[[Any], None], on_interrupt: Callable[[], None] | None = None
    ) -> Callable[[], object]:
        """Add a nested call to `waits`, and return the thread-safe function that removes it."""
        if self.waits is None:
            self.waits = {}
        self.waits[wait := Wait(on_request, on_interrupt)] = None
        return partial(self.waits.pop, wait, None)

    def take_interrupt(self, task: Any, cancellable: bool | None) -> bool:
        """Pass a cancellation on to the coroutine's calls, and return whether its asyncio `task` must be cancelled now.

        Each call is told once, and the answer is True at most once.
        """
        assert self.invocation is not None, "a running coroutine has one"
        self.loop = task.get_loop()
        is_cancelled = self.invocation.is_cancelled(self.index)
        if not (is_cancelled or self.invocation.is_requested(self.index)):
            return False
        waits, self.waits = list(self.waits or ()), None
        is_idle_generator = is_cancelled and self.is_generating
        if is_cancelled:
            self.is_generating = False
        if cancellable and (waits or is_idle_generator):
            self.invocation.mark_seen(self.index)
            for on_interrupt in filter(None, (wait.on_interrupt for wait in waits)):
                on_interrupt()
            return True
        for wait in waits if cancellable is None else ():
            wait.on_request(task)
        if is_idle_generator:
            # A live generator is expected to wait for its source, and its reader cannot come back.
            is_prompt = self.batch.header.live and cancellable is None
            self._cancel_when_idle(task, IDLE_POLL_NS if is_prompt else CLEANUP_NS)
        return False

    def has_idled_out(self) -> bool:
        return self.is_idle_cancelled

    def _cancel_when_idle(self, task: Any, left_ns: int) -> None:
        """Cancel a generator once it has been idle for `left_ns` in total, but not a task that it is awaiting."""
        from palm.runtime.user_code.python_internals import cancel_alone  # it imports asyncio, which is slow

        if task.cancelling():
            return
        is_busy = any(check(task) for check in list(self.busy_checks or ()))
        if is_busy or left_ns > 0:
            left_ns -= 0 if is_busy else IDLE_POLL_NS
            # A cancelled timer keeps its context, and the current one may hold this object.
            self.idle_timer = task.get_loop().call_later(
                IDLE_POLL_NS / 1e9, self._cancel_when_idle, task, left_ns, context=Context()
            )
            return
        self.is_idle_cancelled = True
        cancel_alone(task)

    def status_if_unwanted(self) -> Status | None:
        """Return None if the running message's result is still needed. If the message was cancelled or has expired,
        return the status to report for it.
        """
        if self.is_cancelled():
            return cancelled_status(self.batch.header)
        return Status.EXPIRED if self.expires is not None and self.now() >= self.expires else None


def cancelled_status(header: Header) -> Status:
    """Return the status of a message that was cancelled after its function had started."""
    # A client that was only cut off sends a cancelled message again, which at_most_once forbids.
    return Status.UNKNOWN_FATE if header.at_most_once else Status.CANCELLED


class _AllOf(Struct):
    """The `Cancellable` of a batch call, whose results are needed for as long as one of its messages is."""

    works: Sequence[Work]

    def is_cancelled(self, index: int) -> bool:
        return all(work.is_cancelled() for work in self.works)

    def report_progress(self, fence: bytes, stage: int, value: bytes) -> None:
        if (invocation := self.works[0].invocation) is not None:  # all report to the same place
            invocation.report_progress(fence, stage, value)

    def report_converted(self, result: Any) -> None:
        if (invocation := self.works[0].invocation) is not None:  # a batch seldom has the messages of several jobs
            invocation.report_converted(result)

    def is_requested(self, index: int) -> bool:
        return all(invocation.is_requested(own) or invocation.is_cancelled(own) for invocation, own in self._messages())

    def mark_seen(self, index: int) -> None:
        for invocation, own_index in self._messages():
            invocation.mark_seen(own_index)

    def postpone_kill(self, index: int) -> bool:
        return any(invocation.postpone_kill(own_index) for invocation, own_index in self._messages())

    def _messages(self) -> list[tuple[Cancellable, int]]:
        return [(work.invocation, work.index) for work in self.works if work.invocation is not None]


def batch_work(works: Sequence[Work], current: Work) -> Work:
    """Return the `Work` of a batch call. It describes the message `current`, but has the latest deadline of all the
    messages, and is cancelled only when all of them are.
    """
    deadlines = [work.expires for work in works if work.expires is not None]
    expires = max(deadlines) if len(deadlines) == len(works) else None
    return replace(current, expires=expires, together=works, invocation=_AllOf(works))


CURRENT: ContextVar[Work | None] = ContextVar("palm.message", default=None)
"""The messages that the current thread or task is handling."""


class Envelope:
    """Metadata of the message that a function is handling.

    A server function gets this object from `self.message`. The current message is not available in threads that the
    function starts itself.
    """

    __slots__ = ("_work", "_index")

    def __init__(self, work: Work, index: int) -> None:
        self._work = work
        self._index = index

    @property
    def id(self) -> str:
        """An id that is the same each time the message is delivered, for use as an idempotency key.

        In a named job or a background task, this is the id of the input record or of the task, so it stays the same
        even if the client restarts. For any other message, the id is built from the `client`, `job` and `sequence`
        properties. If the message was split, each part has the id of the original message followed by its `part`
        numbers, as in `"order-7#2.0"`.
        """
        if event_id := self._work.event_id:
            return event_id
        sequence, part, metadata = self._batch_sequence, self.part, metadata_of(self._work.batch, self._index)
        message_id = metadata.id_of(sequence) or f"{self.client}/{self.job}/{sequence}"
        if metadata.part is not None:
            # A task's dispatcher has appended this position to the id, and `part` has it too. Released dispatchers and
            # servers rely on that format, and no field on the wire has the bare id.
            message_id = message_id.removesuffix(f"#{metadata.part}")
        return f"{message_id}#{'.'.join(map(str, part))}" if part else message_id

    @property
    def headers(self) -> dict[str, str]:
        """A copy of the headers that the message was sent with. Names are case-sensitive."""
        return dict(metadata_of(self._work.batch, self._index).headers)

    @property
    def record(self) -> Record:
        """The origin of a named job's message: the key, headers and timestamp of a Kafka record, or the file and line
        of a row. The attributes that the source does not have are None or empty.
        """
        if self._work.stream_request is not None:
            return self._work.stream_request.record_of(self._work.event_index)
        return decode_record(metadata_of(self._work.batch, self._index).record, self._batch_sequence)

    @property
    def caller(self) -> str:
        """The name of the client that sent the message. If a function of another server sent the message, this is the
        name of that server.
        """
        return self._work.batch.header.caller

    @property
    def client(self) -> str:
        """The client's peer id, which changes each time the client starts."""
        return self._work.batch.header.job.client

    @property
    def job(self) -> int:
        """The job's number, which is unique per client."""
        return self._work.batch.header.client_job_number

    @property
    def sequence(self) -> int:
        """The message's index in its job, starting at 0."""
        return metadata_of(self._work.batch, self._index).index_in_job(self._batch_sequence)

    @property
    def _batch_sequence(self) -> int:
        return int(self._work.batch.sequences[self._index])

    @property
    def part(self) -> tuple[int, ...]:
        """The position of this message among the parts into which an earlier message was split.

        The position is a tuple with one number for each split that led to this message. The tuple is empty if this
        message does not come from a split.
        """
        first = metadata_of(self._work.batch, self._index).part
        positions = tuple(step.position for step in path_of(self._work.batch.sequences[self._index]))
        return positions if first is None else (first, *positions)

    @property
    def stage(self) -> int:
        """The position of the current function in the message's route, counting stages in the order in which the route
        lists them.
        """
        return self._work.batch.header.stage + metadata_of(self._work.batch, self._index).first_stage

    @property
    def attempt(self) -> int:
        """The number of times that the client has sent this message to the first server of its route.

        On every server after the first one in the route, the value is always 1.
        """
        attempts = self._work.batch.attempts
        return 1 if attempts is None else attempts[self._index]

    @property
    def tries(self) -> int:
        """The number of times that the function has been called for this message, including the current call. See
        `@palm.function(retries=...)`.
        """
        return self._work.tries

    @property
    def deadline_s(self) -> float | None:
        """The seconds left until the message's deadline, 0.0 once it has passed, or None if there is no deadline.

        In a function with `batch`, `self.message.deadline_s` is the latest deadline of the batch.
        """
        return self._work.time_left()[1]

    @property
    def cancelled(self) -> bool:
        """Whether the result of this message is no longer needed.

        The result is no longer needed if the job was cancelled, if its client has exited, or if the message's deadline
        or the function's timeout has passed. A long-running function should poll this property and return early when it
        becomes true. In a function with `batch`, `self.message.cancelled` is true only if no result is needed.

        Reading it as true marks your result as possibly partial: see docs/functions.md#cancellation for nested calls,
        and docs/tasks.md#cancelling for tasks.
        """
        invocation, is_over = self._work.invocation, self._work.is_over(self._index)
        if invocation is not None and (is_over or invocation.is_requested(self._index)):
            invocation.mark_seen(self._index)
            return True
        return is_over

    @property
    def progress(self) -> Any:
        """The last value of `set_progress`, decoded from JSON, or None if there is none.

        A later try of a background task starts with the last value that its stage has stored, so it can serve as a
        checkpoint. If a replay has changed the stage's input, it starts with None.

        A try that reads this must continue from it: see docs/tasks.md#progress-and-checkpoints.
        """
        return decode_progress(value_in(self._own_checkpoint() or self._work.resume(self._index)))

    def set_progress(self, value: Any) -> None:
        """Report a background task's progress, which `Task.info` shows within about two seconds.

        The method never blocks, and is cheap enough for a tight loop. It does nothing if the message is not a task, or
        if another worker has taken the task over.

        Args:
            value: Anything that can be encoded as up to 4 KiB of JSON.

        Raises:
            palm.errors.BadRequest: The value is too large.
            TypeError: The value cannot be encoded as JSON.
        """
        encoded = self._encode_progress(value)
        if encoded is not None:
            self._set_checkpoint(self._work.checkpoint_of(self._index, encoded))

    def _set_checkpoint(self, checkpoint: bytes) -> None:
        if self._work.progress is None:
            self._work.progress = {}
        self._work.progress[self._index] = checkpoint
        self._report_progress(checkpoint)

    def _show_progress(self, value: Any) -> bytes | None:
        """Report progress that a transaction may yet roll back, and return the checkpoint to set after its commit."""
        encoded = self._encode_progress(value)
        if encoded is None:
            return None
        committed = self._own_checkpoint() or self._work.stored_checkpoint(self._index)
        self._report_progress(encoded + UNCOMMITTED_END + committed)
        return self._work.checkpoint_of(self._index, encoded)

    def _own_checkpoint(self) -> bytes | None:
        return self._work.progress.get(self._index) if self._work.progress else None

    def _encode_progress(self, value: Any) -> bytes | None:
        """Return the value's JSON, or None if the message is not a task."""
        if not metadata_of(self._work.batch, self._index).fence:
            return None
        encoded = encode_json(value)
        if len(encoded) > MAX_PROGRESS_BYTES:
            raise BadRequest(
                f"the progress has {len(encoded):,} bytes of JSON, but the limit is {MAX_PROGRESS_BYTES:,}: "
                "save large state elsewhere, and report where it is"
            )
        return encoded

    def _report_progress(self, report: bytes) -> None:
        if self._work.invocation is not None:
            self._work.invocation.report_progress(metadata_of(self._work.batch, self._index).fence, self.stage, report)

    @property
    def session(self) -> str:
        """The job's session, or "" if it has none."""
        return self._work.batch.header.session

    @property
    def trace(self) -> bytes:
        """The 16-byte trace id of the call or job, or empty if it has none."""
        return metadata_of(self._work.batch, self._index).trace


def current() -> Envelope:
    """Return the current message. Raises LookupError outside a function."""
    work = CURRENT.get()
    if work is None:
        raise LookupError("`self.message` is only available while a function is handling a message")
    return Envelope(work, work.index)


def all_current() -> list[Envelope]:
    """Return all messages of the current batch call, in order. If the running function does not take batches, the list
    contains only the current message.
    """
    work = CURRENT.get()
    if work is None or not work.together:
        return [current()]
    return [Envelope(work, work.index) for work in work.together]
