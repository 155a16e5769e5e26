"""The interface between a named job and its *sender*, the thread that sends the job's messages to the servers.

The job reads its source, commits the inputs to the journal, and passes them to the sender. The sender reports the
outcomes of finished messages. The job commits these outcomes in the order of the reports, together with the writes to
the sinks. After a restart, the sender again receives every input whose outcome was not committed, in source order.
"""

from __future__ import annotations

from typing import Callable, ContextManager, Mapping, NamedTuple, Protocol, Sequence, TypeVar

from palm.client.jobs.result_buffer import Ending as Ending
from palm.core.message import Instance
from palm.core.route import Route
from palm.errors import PalmError
from palm.ports.journal import Journal, Transaction
from palm.wire.declared import StringForm, convert
from palm.wire.source_record import Record

Value = TypeVar("Value")


class Inputs(NamedTuple):
    """Messages that have been read from the source and committed to the journal.

    Attributes:
        sequences: The index of each message in the job, in ascending order.
        ids: The stable id of each message.
        payloads: The encoded payloads.
        forms: The `StringForm` of each payload, one character each, or "" if none of them is a string.
        records: The source's records of the messages (see `palm.client.durable.source_records`).
    """

    sequences: Sequence[int]
    ids: Sequence[str]
    payloads: Sequence[bytes]
    forms: str = ""
    records: Mapping[int, Record] = {}

    def payloads_as(self, form: StringForm) -> Sequence[bytes]:
        """Return the payloads, with strings converted to the encoding `form` (plain text or JSON)."""
        if not self.forms or form is StringForm.OTHER:
            return self.payloads
        return [
            convert(payload, StringForm(code), form) for payload, code in zip(self.payloads, self.forms, strict=True)
        ]


class Progress(NamedTuple):
    """Finished messages, results and state changes that must be committed in the same transaction.

    Attributes:
        sequences: The sequence numbers of the finished messages. Each message must be reported exactly once.
        endings: The results or the error of each finished message.
        emitted: `(id, payload)` pairs of results that belong to no single message, such as the totals of time windows.
            A pair may hold an error instead of a payload. `Run.outcomes` and `Run.failures` report such errors.
        form: Whether string results are encoded as plain text or as JSON.
        write: A callback that saves additional state, such as that of a stream. The callback runs on another thread,
            and runs again if the transaction is retried. Any table that the callback writes must reference `palm_jobs
            (id)` with `ON DELETE CASCADE`, so that deleting the job deletes the state.
    """

    sequences: Sequence[int] = ()
    endings: Sequence[Ending] = ()
    emitted: Sequence[tuple[str, bytes | PalmError]] = ()
    form: StringForm = StringForm.OTHER
    write: Callable[[Transaction], None] | None = None


class CaughtUp(NamedTuple):
    """The state of a source's partition that has been read to its end."""

    sequence: int
    """All of the partition's messages have lower sequence numbers."""
    since: float
    """The monotonic time at which the job reached the end."""


class StageTypes(Protocol):
    """The part of `JobTypes` that tells a sender when to undo the rounding of numbers."""

    def is_untyped_stage(self, index: int, *, is_windowed: bool) -> bool: ...

    def may_lose_digits(self, payload: bytes) -> bool: ...


class SenderContext(Protocol):
    """The operations that a running named job offers to the code that sends its messages.

    Once the job is stopping, the blocking methods raise `JobStopped`.
    """

    id: int
    """The job's key in the table `palm_jobs`."""
    prefix: str
    """A prefix for the ids that the job gives to the results of windowed stages and reductions. The prefix is unique to
    the job and stable across restarts.
    """
    route: Route
    journal: Journal

    @property
    def types(self) -> StageTypes:
        """The job's column types."""
        ...

    def instances(self) -> list[Instance]:
        """Return one server instance for each stage of the route, as registered when the run began."""
        ...

    def next_inputs(self, timeout_s: float | None = None) -> Inputs | None:
        """Wait for the next batch of inputs, and return it.

        Returns an empty batch if `timeout_s` passes first, and None once the source has no more inputs.
        """
        ...

    def send(self, route: Route, inputs: Inputs) -> tuple[list[Ending], StringForm]:
        """Send messages through `route`, which may be a part of the job's route, and wait for them to finish.

        Returns a list and a `StringForm`. The list holds each message's results or error, in the order of the messages.
        The `StringForm` says how string results are encoded. Several threads may call this method at the same time.
        """
        ...

    def concurrently(self, work: Callable[[], None]) -> ContextManager[None]:
        """Run `work` on another thread during a `with` block, and wait for it at the end of the block."""
        ...

    def read(self, query: Callable[[Transaction], Value]) -> Value:
        """Call `query` in a read-only transaction, retrying while the journal is unavailable."""
        ...

    def source_wait_s(self) -> float:
        """Return the total seconds that this run has spent waiting for its source to supply records."""
        ...

    def has_backlog(self) -> bool:
        """Whether any records have been read from the source but not yet returned by `next_inputs`."""
        ...

    def partitions(self) -> Mapping[int, CaughtUp | None]:
        """Return the source's partitions, with None for each one that has unread records.

        The mapping is empty if the source has no partitions, and until this run has read the source.
        """
        ...

    def retries(self) -> int:
        """Return a number that changes when an operator asks for a retry or a reset."""
        ...

    def record(self, progress: Progress) -> None:
        """Queue a `Progress` report for the next commit. This method blocks only if a large backlog of reports is
        waiting to be committed.
        """
        ...

    def flush(self) -> None:
        """Wait until all recorded progress is committed."""
        ...


class JobStopped(Exception):
    """An internal exception that ends the threads of a named job that has failed or was interrupted."""
