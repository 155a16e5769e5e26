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
from palm.sim.user_code.environment import Environment, current_environment


def seconds(real: Callable[[], float], read: Callable[[Environment], int]) -> Callable[[], float]:
    def seconds() -> float:
        environment = current_environment()
        return real() if environment is None else read(environment) / NANOSECONDS

    return seconds


def nanoseconds(real: Callable[[], int], read: Callable[[Environment], int]) -> Callable[[], int]:
    def nanoseconds() -> int:
        environment = current_environment()
        return real() if environment is None else read(environment)

    return nanoseconds


def sleep(real: Callable[[float], None]) -> Callable[[float], None]:
    def sleep(secs: float) -> None:
        environment = current_environment()
        if environment is None:
            real(secs)
        elif secs < 0:
            raise ValueError("sleep length must be non-negative")
        else:
            environment.pause(round(secs * NANOSECONDS))

    return sleep


def time_converter(real: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `localtime`, `gmtime` or `ctime`, whose argument defaults to the current time."""
    utc = time.asctime if real is time.ctime else None
    to_utc = time.gmtime

    def time_converter(secs: float | None = None) -> Any:
        environment = current_environment()
        if environment is None:
            return real(secs)
        moment = to_utc(environment.wall() / NANOSECONDS if secs is None else secs)
        return moment if utc is None else utc(moment)

    return time_converter


def clock_gettime(real: Callable[[int], Any], scale: Callable[[int], Any]) -> Callable[[int], Any]:
    def clock_gettime(clk_id: int) -> Any:
        environment = current_environment()
        if environment is None:
            return real(clk_id)
        return scale(environment.wall() if clk_id in _WALL_CLOCKS else environment.monotonic())

    return clock_gettime


_WALL_CLOCKS = {getattr(time, name) for name in ("CLOCK_REALTIME", "CLOCK_TAI") if hasattr(time, name)}


def times(real: Callable[[], os.times_result]) -> Callable[[], os.times_result]:
    def times() -> os.times_result:
        environment = current_environment()
        if environment is None:
            return real()
        elapsed_s = environment.monotonic() / NANOSECONDS
        return os.times_result((elapsed_s, 0.0, 0.0, 0.0, elapsed_s))

    return times


def strftime(real: Callable[..., str]) -> Callable[..., str]:
    to_utc = time.gmtime

    def strftime(format: str, *moment: Any) -> str:
        environment = current_environment()
        return (
            real(format, *moment)
            if environment is None or moment
            else real(format, to_utc(environment.wall() / NANOSECONDS))
        )

    return strftime


class _SameAsReal(type):
    """A metaclass that makes a replacement class equivalent to the real class in `isinstance` and `issubclass`."""

    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, REAL_CLASSES[cls]) if cls in REAL_CLASSES else super().__instancecheck__(instance)

    def __subclasscheck__(cls, subclass: type) -> bool:
        return issubclass(subclass, REAL_CLASSES[cls]) if cls in REAL_CLASSES else super().__subclasscheck__(subclass)

    # Libraries keep tables by type, which they may have built before the sandbox was installed.
    def __eq__(cls, other: object) -> bool:
        return cls is other or vars(cls).get("_real") is other

    def __hash__(cls) -> int:
        return type.__hash__(vars(cls).get("_real", cls))


class Datetime(_RealDatetime, metaclass=_SameAsReal):
    _real = _RealDatetime

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        return _RealDatetime.__new__(_RealDatetime if cls is Datetime else cls, *args, **kwargs)

    @classmethod
    def now(cls, tz: datetime_module.tzinfo | None = None) -> Any:
        environment = current_environment()
        if environment is None:
            return super().now(tz)
        moment = cls.fromtimestamp(environment.wall() / NANOSECONDS, tz or datetime_module.UTC)
        return moment if tz is not None else moment.replace(tzinfo=None)

    @classmethod
    def utcnow(cls) -> Any:
        return super().utcnow() if current_environment() is None else cls.now()

    @classmethod
    def today(cls) -> Any:
        return super().today() if current_environment() is None else cls.now()


class Date(_RealDate, metaclass=_SameAsReal):
    _real = _RealDate

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        return _RealDate.__new__(_RealDate if cls is Date else cls, *args, **kwargs)

    @classmethod
    def today(cls) -> Any:
        environment = current_environment()
        if environment is None:
            return super().today()
        return cls.fromordinal(
            _RealDatetime.fromtimestamp(environment.wall() / NANOSECONDS, datetime_module.UTC).toordinal()
        )


REAL_CLASSES: dict[type, type] = {Datetime: _RealDatetime, Date: _RealDate}

for _replacement, _real in REAL_CLASSES.items():
    _replacement.__module__, _replacement.__qualname__ = _real.__module__, _real.__qualname__


def reduce(moment: datetime_module.date) -> tuple[Any, ...]:
    # pickle checks that `datetime.datetime` is the class of the object. The replacement has the same name, so the data
    # loads as the real class anywhere.
    replacement = Datetime if type(moment) is _RealDatetime else Date
    return (replacement, moment.__reduce_ex__(4)[1])
