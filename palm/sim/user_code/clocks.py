"""Replacements for the standard library's clocks, which return the simulated process's time when user code calls
them.
"""

from __future__ import annotations

import datetime as datetime_module
import os
import time
from collections.abc import Callable
from datetime import date as _RealDate
from datetime import datetime as _RealDatetime
from typing import Any

from palm.sim.kernel import NANOSECONDS
from palm.sim.user_code.surroundings import Surroundings, around


def seconds(real: Callable[[], float], read: Callable[[Surroundings], int]) -> Callable[[], float]:
    def seconds() -> float:
        here = around()
        return real() if here is None else read(here) / NANOSECONDS

    return seconds


def nanoseconds(real: Callable[[], int], read: Callable[[Surroundings], int]) -> Callable[[], int]:
    def nanoseconds() -> int:
        here = around()
        return real() if here is None else read(here)

    return nanoseconds


def sleep(real: Callable[[float], None]) -> Callable[[float], None]:
    def sleep(secs: float) -> None:
        here = around()
        if here is None:
            real(secs)
        elif secs < 0:
            raise ValueError("sleep length must be non-negative")
        else:
            here.pause(round(secs * NANOSECONDS))

    return sleep


def at_present(real: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `localtime`, `gmtime` or `ctime`, whose argument defaults to the current time."""
    utc = time.asctime if real is time.ctime else None
    to_utc = time.gmtime

    def at_present(secs: float | None = None) -> Any:
        here = around()
        if here is None:
            return real(secs)
        moment = to_utc(here.wall() / NANOSECONDS if secs is None else secs)
        return moment if utc is None else utc(moment)

    return at_present


def of_clock(real: Callable[[int], Any], scale: Callable[[int], Any]) -> Callable[[int], Any]:
    def of_clock(clk_id: int) -> Any:
        here = around()
        if here is None:
            return real(clk_id)
        return scale(here.wall() if clk_id in _WALL_CLOCKS else here.monotonic())

    return of_clock


_WALL_CLOCKS = {getattr(time, name) for name in ("CLOCK_REALTIME", "CLOCK_TAI") if hasattr(time, name)}


def times(real: Callable[[], os.times_result]) -> Callable[[], os.times_result]:
    def times() -> os.times_result:
        here = around()
        if here is None:
            return real()
        passed = here.monotonic() / NANOSECONDS
        return os.times_result((passed, 0.0, 0.0, 0.0, passed))

    return times


def strftime(real: Callable[..., str]) -> Callable[..., str]:
    to_utc = time.gmtime

    def strftime(format: str, *moment: Any) -> str:
        here = around()
        return real(format, *moment) if here is None or moment else real(format, to_utc(here.wall() / NANOSECONDS))

    return strftime


class _Same(type):
    """A metaclass that makes a replacement class equivalent to the real class in `isinstance` and `issubclass`."""

    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, STANDS_FOR[cls]) if cls in STANDS_FOR else super().__instancecheck__(instance)

    def __subclasscheck__(cls, subclass: type) -> bool:
        return issubclass(subclass, STANDS_FOR[cls]) if cls in STANDS_FOR else super().__subclasscheck__(subclass)

    # Libraries keep tables by type, which they may have built before the sandbox was installed.
    def __eq__(cls, other: object) -> bool:
        return cls is other or vars(cls).get("_real") is other

    def __hash__(cls) -> int:
        return type.__hash__(vars(cls).get("_real", cls))


class Datetime(_RealDatetime, metaclass=_Same):
    _real = _RealDatetime

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        return _RealDatetime.__new__(_RealDatetime if cls is Datetime else cls, *args, **kwargs)

    @classmethod
    def now(cls, tz: datetime_module.tzinfo | None = None) -> Any:
        here = around()
        if here is None:
            return super().now(tz)
        moment = cls.fromtimestamp(here.wall() / NANOSECONDS, tz or datetime_module.UTC)
        return moment if tz is not None else moment.replace(tzinfo=None)

    @classmethod
    def utcnow(cls) -> Any:
        return super().utcnow() if around() is None else cls.now()

    @classmethod
    def today(cls) -> Any:
        return super().today() if around() is None else cls.now()


class Date(_RealDate, metaclass=_Same):
    _real = _RealDate

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        return _RealDate.__new__(_RealDate if cls is Date else cls, *args, **kwargs)

    @classmethod
    def today(cls) -> Any:
        here = around()
        if here is None:
            return super().today()
        return cls.fromordinal(_RealDatetime.fromtimestamp(here.wall() / NANOSECONDS, datetime_module.UTC).toordinal())


STANDS_FOR: dict[type, type] = {Datetime: _RealDatetime, Date: _RealDate}

for _stand_in, _real in STANDS_FOR.items():
    _stand_in.__module__, _stand_in.__qualname__ = _real.__module__, _real.__qualname__


def reduce(moment: datetime_module.date) -> tuple[Any, ...]:
    # pickle checks that `datetime.datetime` is the class of the object. The replacement has the same name, so the data
    # loads as the real class anywhere.
    stand_in = Datetime if type(moment) is _RealDatetime else Date
    return (stand_in, moment.__reduce_ex__(4)[1])
