"""The child port: a process that belongs to a server instance and runs some of its functions.

The process has a server object of its own, and does one thing at a time. `palm.net.children.process` implements the
port with real processes, `palm.sim.user_code.children` with simulated ones. All calls, in both directions, are made on
the host's thread.
"""

from __future__ import annotations

from logging import LogRecord
from typing import Any, Callable, NamedTuple, Protocol, Sequence

from palm.core.message import Header, Payload, Peer


class ChildMessages(NamedTuple):
    """Messages of one `Invoke`, in columns of equal length, with all that their function may know of them."""

    ticket: int
    header: Header
    sequences: Sequence[int]
    payloads: list[Payload]
    attempts: list[int] | None
    """None: the first attempt for all messages."""
    tries: int
    """Number of the present try of the function, by message."""
    left: int | None
    """Time until the messages' deadline (ns)."""

    def part(self, first: int, stop: int) -> ChildMessages:
        """The messages from one place to another."""
        attempts = None if self.attempts is None else self.attempts[first:stop]
        columns = self.sequences[first:stop], self.payloads[first:stop], attempts
        return ChildMessages(self.ticket, self.header, *columns, self.tries, self.left)


class ChildConfig(NamedTuple):
    """What a child process is for: the server, its functions, and the limits for their results."""

    server: str
    peer: Peer
    functions: tuple[str, ...]
    consume: bool
    max_payload_bytes: int
    results_bytes: int
    """Limit for all results of one message."""
    is_watched: bool
    """`Parent.begun` is wanted for each message."""


class Parent(Protocol):
    """What a child process reports."""

    def ready(self) -> None:
        """The child has run `on_start`, and can take work."""
        ...

    def begun(self, header: Header, sequence: int, attempt: int) -> None:
        """The function is about to run for this message. Only called with `ChildConfig.is_watched`."""
        ...

    def ended(self, outcomes: Sequence[Any], took: int, *, over: bool) -> None:
        """The outcomes of the next calls, one for each message. `took`: how long these calls ran together (ns), 0 if
        unknown. `over`: the child can take more work."""
        ...

    def yielded(self, header: Header, sequence: int, place: int, result: bytes) -> None:
        """The function has given this result for the message, and goes on; `place` counts from 0. Only called where
        `header` asks for it."""
        ...

    def logged(self, record: LogRecord) -> None:
        """Code in the child process has logged this."""
        ...

    def marked(self, name: str, header: Header | None, sequence: int) -> None:
        """User code has reached a place that it has named, while it handled this message."""
        ...

    def died(self, how: str) -> None:
        """The process has ended, and its work is lost. Nothing is reported after this. `how` continues a sentence that
        begins with the child's name: "was killed by SIGSEGV"."""
        ...


class Child(Protocol):
    name: str
    """For people: "process 4711"."""

    def give(self, function: str, messages: Sequence[ChildMessages], sizes: Sequence[int] | None) -> None:
        """Call the function for these messages, one call after another. `sizes`: the number of messages in each call,
        for a function that takes batches."""
        ...

    def take_back(self) -> int:
        """Take back the calls that have not begun. Reports what has ended, and returns how many calls of the last
        `give` will not run. Also works after the child has died."""
        ...

    def kill(self) -> None:
        """End the process at once. `died` is called when it has ended."""
        ...

    def end(self) -> None:
        """Let the child finish its work, run `on_stop` and end. `died` is called when it has ended."""
        ...


StartChild = Callable[[ChildConfig, Parent], Child]
