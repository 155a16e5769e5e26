"""The interface of PALM's state machines."""

from __future__ import annotations

from typing import Protocol

from palm.core.effect import Effect
from palm.core.event import Event


class Node(Protocol):
    """A state machine that reads no clock, does no I/O and never sees wire formats.

    The current time is passed in as `now`, and actions are returned as effects for a driver to perform. The same node
    therefore runs unchanged in production and in the simulator, and a run is fully described by its events.
    """

    @property
    def deadline(self) -> int | None:
        """When the node needs a `Tick`, in ns on the host's clock, or None. Any event may change it."""
        ...

    def handle(self, event: Event, now: int) -> list[Effect]:
        """Handle one event, and return the effects to perform in order.

        It never raises because of input from a socket, a user's function or the registry.
        """
        ...
