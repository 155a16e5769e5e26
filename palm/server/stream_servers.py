"""The base classes of servers whose state is kept in the journal of a named job."""

from __future__ import annotations

from typing import Any

from palm.core.windows import YEAR_S, Window
from palm.errors import BadRequest
from palm.runtime.user_code.timed_steps import CLOCK
from palm.server.properties import explain_read_only
from palm.server.servers import RegisteredServer


class KeyedServer(RegisteredServer):
    """A server that keeps a state for each key of a stream. This server can be used only in the route of a job that is
    started with `Client.run`.

    Each function takes the key's state and an event, and returns a pair of the new state and the result. The state is
    None for a new key, and returning None as the state deletes the key's state. The result is None, one value, or a
    list of values.

    The events of one key are applied in source order. Each changes the state exactly once, even if its function runs
    again. The state is in the job's journal, so any number of instances can run the functions.

    Example:
        class Balances(KeyedServer):
            def key(self, payment: Payment) -> str:
                return payment.account

            def update(self, balance: int | None, payment: Payment) -> tuple[int, str | None]:
                balance = (balance or 0) + payment.cents
                return balance, payment.account if balance < 0 else None

    See docs/streams.md for options, encodings, limits and failures.
    """

    kind = "KeyedServer"

    def key(self, event: Any) -> Any:
        """Return the key of an event. Every subclass must override this method.

        Args:
            event: The event.

        Returns:
            A string, bytes, a number or a tuple of such values. The key must take at most 1,024 bytes when encoded as
            JSON.
        """
        return None


@explain_read_only
class TimedServer(KeyedServer):
    """A `KeyedServer` that gets each key's events in the order of their times, and has one timer for each key.

    An event waits until the watermark has passed it. After each call, `due` computes the key's timer from its state.
    When the watermark reaches that time, or the source is finished, `on_due` is called. Stopping a job fires nothing.

    Attributes:
        late: How many seconds an event may be older than the newest one. `math.inf` sorts a finite source.
        idle: After this many seconds without an event, the watermark moves to the newest event and follows the clock.
            It stops while a broker does not answer, and waits for earlier stages as that of a `Window` does.
        ahead: As for `Window`.

    Example:
        class Visits(TimedServer):
            late = 5

            def key(self, click: Click) -> str:
                return click.user

            def time(self, click: Click) -> float:
                return click.at

            def add(self, visit: Visit | None, click: Click) -> tuple[Visit, None]:
                return Visit(click.user, self.now, visit.clicks + 1 if visit else 1), None

            def due(self, visit: Visit) -> float:
                return visit.last + 1800

            def on_due(self, visit: Visit) -> tuple[None, Visit]:
                return None, visit

    Without a `time` method, a result belongs to its event's message, unless the event was held behind a failed timer.

    See docs/streams.md for order, failures, and servers without `time`.
    """

    kind = "TimedServer"
    late: float = 0
    idle: float | None = None
    ahead: float | None = YEAR_S

    @property
    def now(self) -> float:
        """The time of the current event or timer, in seconds."""
        return _clock()[0]

    @property
    def is_ending(self) -> bool:
        """Whether the current timer is later than the last event, and fires only because the source is finished."""
        return _clock()[1]

    def time(self, event: Any) -> Any:
        """Return the time at which an event happened. By default it is the time at which the journal stored the event.

        Args:
            event: The event.

        Returns:
            Seconds, such as a Unix time, or a `datetime`. A `datetime` without a time zone is taken as UTC.
        """
        return None

    def due(self, state: Any) -> Any:
        """Return the time at which `on_due` is to be called. It must depend only on the state.

        Args:
            state: The key's state, which is never None.

        Returns:
            A time as for `time`, or None for no timer, which is the default.
        """
        return None

    def on_due(self, state: Any) -> Any:
        """Handle a key's timer, with the options of the route's function. By default the state is deleted.

        Args:
            state: The key's state.

        Returns:
            The new state and the result, as for an event. The new state must not be due until after `now`.
        """
        return None, None


def _clock() -> tuple[float, bool]:
    if (clock := CLOCK.get(None)) is None:
        raise BadRequest("self.now and self.is_ending exist only while a named job runs an event or a timer")
    return clock


class WindowedServer(RegisteredServer):
    """A server that combines the events in each time window. This server can be used only in the route of a job that is
    started with `Client.run`.

    Each function takes two events and returns a single combined event of the same type, like a function of a
    `ReduceServer`. When a window closes, the stage produces a `WindowResult` for each key. A late event fails with
    `LateEvent`, but is still added to those of its sliding windows that are open.

    Attributes:
        window: The size of the windows, and when they close. Every subclass must set this attribute.

    Example:
        class Minutes(WindowedServer):
            window = Window(60, late=10, idle=30)

            def time(self, hit: Hit) -> float:
                return hit.at

            def add(self, one: Hit, other: Hit) -> Hit:
                return Hit(one.at, one.count + other.count)

    See docs/streams.md#results-of-windows for the order of results, and for replays.
    """

    kind = "WindowedServer"
    window: Window

    def time(self, event: Any) -> Any:
        """Return the time at which an event happened. Every subclass must override this method.

        Args:
            event: The event.

        Returns:
            Seconds, such as a Unix time, or a `datetime`. A `datetime` without a time zone is taken as UTC.
        """
        return None

    def key(self, event: Any) -> Any:
        """Override this method to get one result for each key and window, instead of one for each window.

        Args:
            event: The event.

        Returns:
            A string, bytes, a number or a tuple of such values. The key must take at most 1,024 bytes when encoded as
            JSON.
        """
        return None
