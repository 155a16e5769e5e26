"""A leader's state for one worker: the messages assigned to it, and its send windows."""

from __future__ import annotations

from dataclasses import dataclass, field

from palm.core.message import Header
from palm.core.parallel.work_queue import WorkUnit
from palm.core.scheduling.send_window import Destination, SendWindow


@dataclass(slots=True)
class Worker:
    """One worker of a leader. An unresponsive worker is `paused`: it keeps its messages, but gets no new ones."""

    destination: Destination
    credit: int = 0
    """The maximum number of messages that the worker accepts; 0 if it is draining or cannot run anything."""
    is_paced: bool = False
    """Whether the worker returns unstarted messages on request (`Recall`). Workers of releases up to 0.2.0 do not."""
    paused: bool = False
    is_leaving: bool = False
    """Whether the worker has asked for no more work. An earlier request that arrives late cannot undo that."""
    takes_suspects: bool = True
    """Whether the worker may run suspected poison messages. False for the leader itself while it waits for workers."""
    given_at: int = 0
    """The time at which the worker was last assigned messages."""
    units: dict[WorkUnit, None] = field(default_factory=dict)

    @property
    def has(self) -> int:
        """The number of unfinished messages that are assigned to the worker."""
        return self.destination.out

    def window(self, header: Header, slots: int, *, beside: bool) -> SendWindow:
        """Return the send window for messages with this header. If `beside` is true, the worker's functions run
        concurrently, and each window may use all of `credit`.
        """
        window = self.destination.windows.get(header.flow)
        if window is None:
            function = f"{header.target.function}/{header.task}"
            window = self.destination.open(header.flow, function, slots, is_paced=self.is_paced)
        window.ceiling = self.credit if beside else self.credit - self.has + window.out
        return window

    def is_calm(self, since: int) -> bool:
        """Whether the worker has no messages, or was assigned none after the time `since`."""
        return not self.has or self.given_at <= since

    def record_assigned(self, unit: WorkUnit, window: SendWindow, now: int) -> None:
        self.given_at = now
        window.sent(unit.left, now)
        self.units[unit] = None

    def removed(self, flow: int, count: int) -> None:
        """Record that `count` messages of the send window `flow` have left this worker."""
        self.destination.windows[flow].add(-count)
