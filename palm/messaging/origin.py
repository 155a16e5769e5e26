"""The link between a nested call and the server function that makes it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from enum import Enum

from msgspec import Struct

CANCELLATION_POLL_S = 0.05
"""How often a blocking nested call checks whether its function's message has been cancelled."""

REPEAT_REQUEST_NS = 200_000_000
"""How often a request to stop is repeated, so that it follows a message that moves or is sent again."""


class Stop(Enum):
    REQUEST = "ask the called function to stop, and keep waiting for it"
    CANCEL = "cancel the call"


class Origin(Struct, eq=False):
    """The server function that makes a nested call."""

    function: str
    patience_s: float | None
    """How long the function's own caller will still wait, if that limit is a timeout rather than a deadline."""
    watch: Callable[[], Stop | None] | None = None
    """For a blocking call, returns what the cancellation of the function's message means for the call."""
    limit: Callable[[Origin], Stop | None] | None = None
    """Returns what a timeout means for the call by now. Unlike `watch`, it need not be polled often."""
    must_finish: Callable[[], bool] | None = None
    """Returns whether the call continues although its wait has been cancelled."""
    wake: Callable[[], None] | None = None
    """Wakes the code that waits for the call."""
    on_read: Callable[[], None] | None = None
    """For a stream, called before each attempt to read a result."""
    on_error: Callable[[Origin, BaseException], Awaitable[None]] | None = None
    """For a stream, awaited before its iterator raises this exception."""
    before_cancelled: Callable[[], Awaitable[None]] | None = None
    """Awaited before a call that was asked to stop raises `JobCancelled`."""
    is_requested: bool = False
    repeat_at: int = 0

    @property
    def needs_polling(self) -> bool:
        return self.is_requested or self.watch is not None

    def request_stop(self) -> None:
        self.is_requested = True
        if self.wake is not None:
            self.wake()

    def poll(self, now: int) -> Stop | None:
        """Return what the waiting code must do now, if anything."""
        stops = [self.watch and self.watch(), self.limit and self.limit(self)]
        if Stop.CANCEL in stops:
            self.before_cancelled = None  # the function has no time left
            return Stop.CANCEL
        if not (Stop.REQUEST in stops or self.is_requested) or now < self.repeat_at:
            return None
        self.repeat_at = now + REPEAT_REQUEST_NS
        return Stop.REQUEST
