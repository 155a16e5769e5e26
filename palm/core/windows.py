"""`Window` and `WindowResult`: the event-time windows of a `WindowedServer`.

Times are whole microseconds internally, so that rounding cannot move an event into another window.
"""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass
from numbers import Real
from typing import Any, Generic, NamedTuple, TypeVar

from palm.errors import BadRequest

US_PER_S = 1_000_000
YEAR_S = 366 * 86_400

MAX_TIME_S = 4e12
"""The limit on event times and window sizes, in seconds. The sum of an event time and a window size, in microseconds,
must fit in a database's 64-bit integer.
"""

MAX_WINDOWS_PER_EVENT = 1000
"""The maximum number of sliding windows that one event may belong to (`size / step`). The user's function is called
once for each window of each event.
"""

Key = TypeVar("Key")
Value = TypeVar("Value")


@dataclass(frozen=True)
class Window:
    """Settings that define how a `WindowedServer` groups events into time windows. Windows are aligned to time 0. Each
    window includes its start time but not its end time. An event can be in at most 1,000 sliding windows. Changes to
    `late`, `idle` and `ahead` take effect at the job's next start.

    Attributes:
        size: The length of a window, in seconds of event time.
        step: The seconds between the starts of two windows. By default the step equals `size`, which gives
            tumbling windows. A smaller step gives sliding windows, which overlap.
        late: The allowed lateness in seconds. A window closes when the newest event time reaches its end plus `late`.
        idle: Close all open windows after this many seconds of real time without an event. By default a window stays
            open until a newer event arrives or the source is finished.
        ahead: An event fails if its time is more than this many seconds ahead of both the clock and the watermark,
            because it would make the events after it late. The default is a year, and None lifts the limit. The default
            also accepts a stream that is ahead as a whole, such as one that counts milliseconds.

    Raises:
        palm.errors.BadRequest: A value is out of range.

    Example:
        window = Window(60, step=10, late=5, idle=30)

    See docs/streams.md#idle-partitions for the details of `idle`.
    """

    size: float
    _: KW_ONLY
    step: float | None = None
    late: float = 0
    idle: float | None = None
    ahead: float | None = YEAR_S

    def __post_init__(self) -> None:
        for name, minimum in (("size", 1e-6), ("step", 1e-6), ("late", 0), ("idle", 1e-6), ("ahead", 0)):
            value = getattr(self, name)
            if value is None and name in ("step", "idle", "ahead"):
                continue
            if isinstance(value, bool) or not isinstance(value, int | float) or not minimum <= value <= MAX_TIME_S:
                wanted = "above 0" if minimum else "of at least 0"
                raise BadRequest(f"Window has {name}={value!r:.80}; expected a number of seconds {wanted}")
        size_us, step_us, _, _ = WindowSpec.of(self)
        if step_us > size_us:
            raise BadRequest(
                f"Window has step={self.step} above size={self.size}, so some events would be in no window"
            )
        if size_us > MAX_WINDOWS_PER_EVENT * step_us:
            raise BadRequest(
                f"Window has size={self.size} and step={self.step}, which puts each event into more than "
                f"{MAX_WINDOWS_PER_EVENT} windows: use a larger step"
            )


@dataclass(frozen=True)
class WindowResult(Generic[Key, Value]):
    """The result that a `WindowedServer` produces for one key and one time window. The result is sent as a JSON object.

    Use this class as the type hint of the next stage, or for `returns`, as in `WindowResult[str, Hit]`.

    Bytes appear in base64. In a table or a Parquet file, the key has the type of the `key` method's return hint.

    Attributes:
        key: The events' key, or None if the server has no `key` method.
        start: The event time at which the window starts, in seconds.
        end: The event time at which the window ends. An event at exactly this time is not in the window.
        value: The value computed by combining all events in the window.
    """

    key: Key
    start: float
    end: float
    value: Value


class WindowSpec(NamedTuple):
    """The settings of a `Window`, in the form in which a server sends them to clients. An individual time window is
    identified by its end time.
    """

    size_us: int
    step_us: int
    late_us: int
    idle_s: float | None

    @classmethod
    def of(cls, window: Window) -> WindowSpec:
        lengths = window.size, window.step or window.size, window.late
        size_us, step_us, late_us = (round(seconds * US_PER_S) for seconds in lengths)
        return cls(size_us, step_us, late_us, window.idle)

    def ends_of(self, time_us: int) -> range:
        """Return the ends of the windows that contain this time, in ascending order."""
        last = time_us - time_us % self.step_us + self.size_us
        return range(last - (last - time_us - 1) // self.step_us * self.step_us, last + 1, self.step_us)


def microseconds_of(time: Any) -> int:
    """Convert seconds or a `datetime` to an event time. A `datetime` without a time zone counts as UTC.

    Raises ValueError, whose text says what was expected.
    """
    if type(time) not in (float, int):
        if hasattr(time, "timestamp"):
            time = time.timestamp() if time.tzinfo else (time - type(time)(1970, 1, 1)).total_seconds()
        elif not isinstance(time, Real) or isinstance(time, bool):
            raise ValueError("seconds or a datetime")
    if not abs(time) <= MAX_TIME_S:  # also NaN
        raise ValueError(f"seconds, at most {MAX_TIME_S:g}")
    return int(round(time * US_PER_S))
