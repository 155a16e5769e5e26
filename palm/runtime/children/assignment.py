"""The work that a function's queue hands to the pool of child processes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from palm.ports.child import ChildMessages


class Assignment(Protocol):
    """A batch of calls to one function, which is assigned to one child process."""

    @property
    def function(self) -> str: ...

    @property
    def messages(self) -> Sequence[ChildMessages]: ...

    @property
    def sizes(self) -> Sequence[int] | None: ...

    @property
    def is_concurrent(self) -> bool:
        """Whether this assignment is a single call that may run concurrently with other calls in the same child
        process.
        """
        ...

    def on_assigned(self, kill: Callable[[], None]) -> None:
        """Called when a child process receives this batch of calls. The `kill` callback stops the work: it kills the
        child process or, if other calls share that process, interrupts only this call.
        """
        ...

    def on_outcomes(self, outcomes: Sequence[Any], took_ns: int) -> None:
        """Called when some of the calls have finished. `outcomes` has one item per message, and `took_ns` is the total
        duration of those calls (ns).
        """
        ...

    def on_withdrawn(self, count: int) -> None:
        """Called when the last `count` calls of the batch have been taken back from the child process before they
        started.
        """
        ...

    def on_no_child(self) -> None:
        """Called if no child process can be started to run the calls."""
        ...

    def on_done(self, cause: str) -> None:
        """Called when the child process has finished the batch or has died. The `cause` argument describes how the
        process died, and is "" if it is still alive.
        """
        ...

    def is_cancelled(self) -> bool:
        """Whether clients have cancelled every message of this batch that is not yet finished."""
        ...

    def is_wanted(self, cutoff: int) -> bool:
        """Return whether the result of at least one unfinished message is still needed. A result is needed unless the
        message was cancelled or its deadline is at or before the timestamp `cutoff`.
        """
        ...
