"""The interface between a named job and its *flow*, the part that passes messages through the route.

The job reads its source, commits the inputs, and hands them to the flow. The flow reports progress, which the job
commits in the order reported, together with the writes to the sinks. After a restart, the flow again receives every
input whose outcome was not committed, in source order.
"""

from __future__ import annotations

from typing import Callable, NamedTuple, Protocol, Sequence, TypeVar

from palm.client.result_buffer import Ending as Ending
from palm.core.message import Instance
from palm.core.route import Route
from palm.errors import PalmError
from palm.ports.journal import Journal, Transaction
from palm.wire.declared import Form, convert

Value = TypeVar("Value")


class Inputs(NamedTuple):
    """Messages that have been read from the source and committed to the journal.

    Attributes:
        sequences: The index of each message in the job, in ascending order.
        ids: The stable id of each message.
        payloads: The encoded payloads.
        forms: The `Form` of each payload, one character each, or "" if none of them is a string.
    """

    sequences: Sequence[int]
    ids: Sequence[str]
    payloads: Sequence[bytes]
    forms: str = ""

    def payloads_as(self, form: Form) -> Sequence[bytes]:
        """Return the payloads for a function that expects strings in this form."""
        if not self.forms or form is Form.OTHER:
            return self.payloads
        return [convert(payload, Form(own), form) for payload, own in zip(self.payloads, self.forms, strict=True)]


class Progress(NamedTuple):
    """Changes that are committed in one transaction.

    Attributes:
        sequences: The messages that have ended. Each must be reported once.
        endings: How each of them ended.
        emitted: `(id, payload)` pairs of results that belong to no single message, such as closed windows. An error
            in place of a payload is reported by `outcomes` and `failures`.
        form: How the results encode strings.
        write: Saves the flow's own state. It runs on another thread, and again if the transaction is retried. Its
            tables refer to `palm_jobs (id)` with `ON DELETE CASCADE`, so that deleting the job deletes the state.
    """

    sequences: Sequence[int] = ()
    endings: Sequence[Ending] = ()
    emitted: Sequence[tuple[str, bytes | PalmError]] = ()
    form: Form = Form.OTHER
    write: Callable[[Transaction], None] | None = None


class FlowJob(Protocol):
    """A running named job, as its flow sees it. Once the job is stopping, the blocking methods raise `JobStopped`."""

    id: int
    """The job's key in the table `palm_jobs`."""
    prefix: str
    """Text that is unique to the job and stable across restarts, for the ids of emitted results."""
    route: Route
    journal: Journal

    def instances(self) -> list[Instance]:
        """Return one instance of the server of each stage, as registered when the run began."""
        ...

    def take(self, timeout_s: float | None = None) -> Inputs | None:
        """Return the next inputs, empty ones after `timeout_s`, or None if the source is finished and all are taken."""
        ...

    def send(self, route: Route, inputs: Inputs) -> tuple[list[Ending], Form]:
        """Send messages along a part of the route, and return their endings in order and the form of the results.

        Several threads may call this at the same time.
        """
        ...

    def read(self, query: Callable[[Transaction], Value]) -> Value:
        """Call `query` in a read-only transaction, and again while the journal is unavailable."""
        ...

    def quiet_s(self) -> float:
        """Return how long this run has waited for its source in total. Other waits do not count."""
        ...

    def has_backlog(self) -> bool:
        """Whether records have been read from the source that `take` has not returned yet."""
        ...

    def record(self, progress: Progress) -> None:
        """Queue progress for the next commit. This waits only if the journal has fallen far behind."""
        ...

    def flush(self) -> None:
        """Wait until all recorded progress is committed."""
        ...


Flow = Callable[[FlowJob], None]
"""A blocking function that runs on its own thread, and returns when it has recorded the ending of every input."""


class JobStopped(Exception):
    """Ends the threads of a named job that has failed or was interrupted. Users never see it."""
