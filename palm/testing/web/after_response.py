"""Follows the handlers that are still running after their responses, under `serve_web(realistic=True)`.

The client no longer waits for such a handler, so no request can raise its exception, and the test may end before it
does. A background task that always crashes would then pass. So the end of the test waits for these handlers, and raises
the first exception that no fault explains.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable

from palm.search.idle_time import IdleTime
from palm.sim.kernel import NANOSECONDS
from palm.sim.timeline.functions import causes
from palm.sim.timeline.model import Execution
from palm.testing.web.connection import Exchange
from palm.testing.web.errors import mark_escaped

MAX_WAIT_S = 60
"""How long the end of a test waits. It is longer than any fault of `explore`, but a task may run forever."""


class AfterResponse:
    """The unfinished calls of one simulation's applications. `is_excused` tells whether a fault explains an error.

    Attributes:
        abandoned: The requests whose handlers `finish` has stopped waiting for.
    """

    def __init__(self, is_excused: Callable[[Execution], bool]) -> None:
        self.abandoned: list[str] = []
        self._is_excused = is_excused
        self._exchanges: list[Exchange] = []
        self._error: BaseException | None = None

    def follow(self, exchange: Exchange) -> None:
        self._exchanges = [other for other in self._exchanges if not other.is_over]
        self._exchanges.append(exchange)

    def on_error(self, exchange: Exchange, error: BaseException) -> None:
        assert exchange.execution is not None, "the application has been called"
        if self._error is not None or self._is_excused(exchange.execution):
            return
        # The frames keep the handler's connections open, and with them its locks.
        for cause in causes(error):
            traceback.clear_frames(cause.__traceback__)
        error.add_note(f"{exchange.name} raised this after its response, which had status {exchange.status}.")
        self._error = mark_escaped(error)

    def finish(self, idle_time: IdleTime, now_ns: int) -> None:
        """Wait for the handlers, and raise the first exception, unless an earlier call has."""
        __tracebackhide__ = True
        if self._running():
            idle_time.run(now_ns + MAX_WAIT_S * NANOSECONDS, lambda: not self._running())
        self.abandoned += [exchange.name for exchange in self._running()]
        self._exchanges = [exchange for exchange in self._exchanges if not exchange.is_answered]
        error, self._error = self._error, None
        if error is not None:
            raise error

    def _running(self) -> list[Exchange]:
        return [exchange for exchange in self._exchanges if exchange.is_answered and not exchange.is_over]
