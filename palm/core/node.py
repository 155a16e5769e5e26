"""The interface of PALM's state machines."""

from __future__ import annotations

from typing import Protocol

from palm.core.effect import Effect
from palm.core.event import Event

NEVER = 1 << 63
"""A time that is later than any deadline."""


class Node(Protocol):
    """The state machine of a client or server. It reads no clock, does no I/O and never sees wire formats.

    The current time is passed in as `now`, and I/O actions ("effects") are returned for a driver to perform. The same
    state machine therefore runs unchanged in production and in the simulator, and its behaviour depends only on the
    events that it receives.
    """

    @property
    def deadline(self) -> int | None:
        """The time of the next `Tick` event that is needed, in ns on the clock of `now`, or None. Any event may change
        it.
        """
        ...

    def handle(self, event: Event, now: int) -> list[Effect]:
        """Handle one event, and return the I/O actions to perform, in order.

        This method never raises because of input from a socket, a user's function or the registry.
        """
        ...


class FastPath(Protocol):
    """Handles the most common events of a `Node` in fewer steps, with the same result. It shares the node's state."""

    def handle(self, event: Event, now: int) -> list[Effect] | None:
        """Return the effects that the node would return, or None if the node must handle the event itself."""
        ...

    def settle(self) -> int:
        """Complete the event that `handle` has accepted. Call this once its effects are performed, so that a message
        does not wait for the bookkeeping.

        Returns the earliest timer that the event may have set, or `NEVER`. The node's `deadline` is otherwise no
        earlier than before, so the caller need not compute it again.
        """
        ...
