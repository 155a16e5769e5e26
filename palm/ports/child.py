"""The interface to a child process that runs some of a server instance's functions.

The child has its own server object and runs one call at a time, except through `Child.start_call`.
`palm.net.children.process` implements this interface with real processes, and `palm.sim.user_code.processes.children`
with simulated ones. All calls, in both directions, are made on the parent's event loop thread.
"""

from __future__ import annotations

from enum import IntEnum
from logging import LogRecord
from typing import Any, Callable, NamedTuple, Protocol, Sequence

from palm.core.message import Batch, Header, Peer, select_messages
from palm.errors import BadRequest


class ChildMessages(NamedTuple):
    """A batch of messages for a child process to run. It includes the ID of the `Invoke` request in which the server's
    state machine asked for the messages to be run.

    The child computes the messages' deadline from `batch.remaining`, which is negative if the deadline has passed.
    """

    invoke_id: int
    batch: Batch

    def slice(self, first: int, stop: int) -> ChildMessages:
        """Return the messages from index `first` up to, but excluding, `stop`."""
        return ChildMessages(self.invoke_id, select_messages(self.batch, range(first, stop)))


class ChildConfig(NamedTuple):
    """The configuration of a child process: its server, its functions and the size limits for their results."""

    server: str
    peer: Peer
    functions: tuple[str, ...]
    consume: bool
    max_payload_bytes: int
    results_bytes: int
    """Limit on the total size of all results of one message."""
    reports_starts: bool
    """Whether the child process must notify its parent (`Parent.on_started`) before it starts each message."""
    reduces: bool = False
    """Whether the server's functions combine values of several messages."""


class Parent(Protocol):
    """The callbacks through which a child process reports to its parent."""

    def on_loaded(self) -> None:
        """Called when a child with a `Catalog` has repeated its parent's start-up, and is about to run the checks."""

    def on_ready(self) -> None:
        """Called when the child has run `on_start` and is ready for work."""

    def on_started(self, header: Header, sequence: int, attempt: int) -> None:
        """Called just before the function runs for this message, but only if `ChildConfig.reports_starts` is set."""

    def on_ended(self, outcomes: Sequence[Any], duration_ns: int, *, is_idle: bool) -> None:
        """Called when more of the child's calls have finished, with one outcome per message, in order.

        `duration_ns` is the total run time of those calls (ns), or 0 if unknown. `is_idle` is true if the child is
        ready for more work.
        """

    def on_yielded(self, header: Header, sequence: int, index: int, result: bytes | tuple[str, bytes]) -> None:
        """Called when the function has yielded a result for this message and is still running.

        `index` counts the message's results from 0. This callback is used only if `header` asks for results to be
        streamed as they are yielded.
        """

    def on_cleanup(self, header: Header, sequence: int) -> None:
        """Called when the function has seen that this message is cancelled, and may be cleaning up. Called again
        while it waits for a nested call.
        """

    def on_logged(self, record: LogRecord) -> None:
        """Called when code in the child process has logged this record."""

    def on_marked(self, name: str, header: Header | None, sequence: int) -> None:
        """Called when user code has reached the fault injection point `mark(name)` while handling this message."""

    def on_progress(self, fence: bytes, stage: int, value: bytes) -> None:
        """Called when a task's function has set its progress. See `ProgressCallback`."""

    def on_lost_types(self, message: Any) -> None:
        """Called with a `palm.wire.monitoring.LostTypes` for a job's client, before the result that it describes."""

    def on_died(self, cause: str) -> None:
        """Called when the child process has exited. Its unfinished work is lost, and no further callbacks are made.

        `cause` describes the exit for a log message, as a phrase such as "was killed by SIGSEGV".
        """


MarkCallback = Callable[[str, Header | None, int], None]
"""Receives the name that user code passed to `self.mark`, and the current message's header and sequence number."""

ProgressCallback = Callable[[bytes, int, bytes], None]
"""Receives the fence in a task's metadata, the stage that has set its progress, and the value as JSON."""

UNCOMMITTED_END = b"\0"
"""In a report of progress, ends a value that is only to be shown. The checkpoint follows. JSON never has this byte."""

CallEnded = Callable[[Sequence[Any], int], None]
"""Called when a concurrent call has finished, with one outcome per message and the call's run time (ns)."""


class Notice(IntEnum):
    """A notice of cancellation for a call in a child process. Each notice includes the weaker ones."""

    NONE = 0
    REQUEST = 1
    """The caller has asked the function to stop, but is still waiting for it."""
    CANCEL = 2
    INTERRUPT = 3
    """The thread of a concurrent call is interrupted too."""


CancelCall = Callable[[Notice], None]
"""A function that notifies a concurrent call."""


class Child(Protocol):
    """The parent's handle on a child process."""

    name: str
    """A name for log and error messages, such as "process 4711"."""

    def submit(self, function: str, messages: Sequence[ChildMessages], sizes: Sequence[int] | None) -> None:
        """Call the function for these messages, one call after another.

        For a batch function, `sizes` is the number of messages in each call.
        """

    def start_call(
        self, function: str, messages: Sequence[ChildMessages], sizes: Sequence[int] | None, ended: CallEnded
    ) -> CancelCall:
        """Start one function call that runs in the child process concurrently with other calls.

        This method is for functions with `Options.shares_process`. Call this method only after the child has finished
        all calls that were passed to `submit`. The `ended` callback is not called if the child dies first.
        """

    def withdraw_unstarted(self) -> int:
        """Take back the calls that the child process has not started. Return how many calls were taken back, counted
        from the end of the calls that were passed to `submit`.

        The outcomes of finished calls are reported to the parent before this method returns. This method also works
        after the child has died.
        """

    def cancel(self, notice: Notice) -> None:
        """Notify the running call. Repeating a notice has no effect."""

    def kill(self) -> None:
        """Kill the process immediately. `Parent.on_died` is called once it has exited."""

    def end(self) -> None:
        """Ask the child to finish its work, run `on_stop` and exit. `Parent.on_died` is called once it has exited."""


StartChild = Callable[[ChildConfig, Parent], Child]


class LoadFailed(BadRequest):
    """The user's program failed while it was loading, which a restart may cure."""
