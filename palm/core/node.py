"""The interface of PALM's state machines."""

from __future__ import annotations

from typing import Iterable, Protocol

from palm.core.effect import Effect
from palm.core.event import Event

NEVER_NS = 1 << 63
"""A time that is later than any deadline."""


def earliest(deadlines: Iterable[int | None]) -> int | None:
    """Return the earliest of the deadlines that are set. This runs after most events, and is faster than `min`."""
    first = None
    for due in deadlines:
        if due is not None and (first is None or due < first):
            first = due
    return first


class Node(Protocol):
    """The state machine of a client or server. The state machine reads no clock, does no I/O and never sees wire
    formats.

    The current time is passed in as `now`, and I/O actions ("effects") are returned for a driver to perform. The same
    state machine therefore runs unchanged in production and in the simulator, and its behaviour depends only on the
    events that it receives.
    """

    @property
    def deadline(self) -> int | None:
        """The time at which the state machine next needs a `Tick` timer event, or None if it needs none. The time is in
        nanoseconds, on the same clock as the `now` argument of `handle`. Handling any event may change the deadline.
        """

    def handle(self, event: Event, now: int) -> list[Effect]:
        """Handle one event, and return the I/O actions to perform, in order.

        This method never raises because of input from a socket, a user's function or the registry.
        """


class FastPath(Protocol):
    """An optimization that handles the most common events of a client or server state machine (`Node`) with less work.
    A fast path shares the state of its `Node`, and produces the same results.
    """

    def handle(self, event: Event, now: int) -> list[Effect] | None:
        """Return the I/O actions that the full state machine would return for the event, or None if the event must be
        passed to the full state machine.
        """

    def finish_bookkeeping(self) -> int:
        """Do the deferred bookkeeping for the event that `handle` has just accepted. Call this method after performing
        the event's I/O actions, so that the bookkeeping does not delay outgoing messages.

        Returns the time of the earliest timer that the event may have set, or `NEVER_NS`. Handling the event sets no
        timer earlier than the returned time, so the caller does not need to recompute the state machine's `deadline`.
        """
