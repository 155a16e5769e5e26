"""Replacements for the standard library's clocks, which return the simulated process's time when user code calls
them.
"""

from __future__ import annotations

import copyreg
import datetime as datetime_module
import os
import time
from collections.abc import Callable
from datetime import date as _RealDate
from datetime import datetime as _RealDatetime
from functools import partial
from typing import Any

from palm.sim.kernel import NANOSECONDS
from palm.sim.user_code.environment import Environment, current_environment
from palm.sim.user_code.patching.patches import Patches, set_environment_variables

_WALL_CLOCKS = {getattr(time, name) for name in ("CLOCK_REALTIME", "CLOCK_TAI") if hasattr(time, name)}
_real_gmtime, _real_strftime = time.gmtime, time.strftime


def install(patches: Patches) -> None:
    """Patch the standard library's clocks and `sleep`, and set the local time zone to UTC."""
    patches.simulate(time, "time", lambda environment: environment.wall() / NANOSECONDS)
    patches.simulate(time, "time_ns", lambda environment: environment.wall())
    for name in ("monotonic", "perf_counter", "process_time", "thread_time"):
        patches.simulate(time, name, lambda environment: environment.monotonic() / NANOSECONDS)
        patches.simulate(time, f"{name}_ns", lambda environment: environment.monotonic())
    patches.simulate(time, "clock_gettime", lambda environment, clock: _read_ns(environment, clock) / NANOSECONDS)
    patches.simulate(time, "clock_gettime_ns", _read_ns)
    patches.simulate(time, "sleep", _sleep)
    patches.simulate(time, "localtime", _gmtime)
    patches.simulate(time, "gmtime", _gmtime)
    patches.simulate(time, "ctime", lambda environment, secs=None: time.asctime(_gmtime(environment, secs)))
    patches.simulate(time, "strftime", _strftime)
    patches.simulate(os, "times", _times)
    patches.replace(datetime_module, "datetime", Datetime)
    patches.replace(datetime_module, "date", Date)
    for real in REAL_CLASSES.values():
        copyreg.dispatch_table[real] = _reduce
        patches.undo.append(partial(copyreg.dispatch_table.pop, real, None))
    # Naive datetimes get the time zone from the C library, which no wrapper can intercept.
    patches.undo.append(partial(_set_time_zone, os.environ.get("TZ")))
    _set_time_zone("UTC")


def _set_time_zone(name: str | None) -> None:
    set_environment_variables({"TZ": name})
    time.tzset()


def _read_ns(environment: Environment, clock: int) -> int:
    return environment.wall() if clock in _WALL_CLOCKS else environment.monotonic()


def _sleep(environment: Environment, secs: float) -> None:
    if secs < 0:
        raise ValueError("sleep length must be non-negative")
    environment.pause(round(secs * NANOSECONDS))


def _gmtime(environment: Environment, secs: float | None = None) -> time.struct_time:
    return _real_gmtime(environment.wall() / NANOSECONDS if secs is None else secs)


def _strftime(environment: Environment, format: str, moment: time.struct_time | None = None) -> str:
    return _real_strftime(format, _gmtime(environment) if moment is None else moment)


def _times(environment: Environment) -> os.times_result:
    elapsed_s = environment.monotonic() / NANOSECONDS
    return os.times_result((elapsed_s, 0.0, 0.0, 0.0, elapsed_s))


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
        return super().today() if current_environment() is None else cls.fromordinal(Datetime.now().toordinal())


REAL_CLASSES: dict[type, type] = {Datetime: _RealDatetime, Date: _RealDate}

for _replacement, _real in REAL_CLASSES.items():
    _replacement.__module__, _replacement.__qualname__ = _real.__module__, _real.__qualname__


def with_current_date_class(match_type: Callable[..., object]) -> Callable[..., object]:
    """Wrap the method in which pydantic before 2.14 tests `kind is datetime.date`, so that it also knows a type hint
    that was evaluated before the class was replaced.
    """

    def match(self: object, kind: Any, *others: object) -> object:
        is_real = kind is _RealDate or kind is _RealDatetime
        return match_type(self, getattr(datetime_module, kind.__name__) if is_real else kind, *others)

    return match


def _reduce(moment: datetime_module.date) -> tuple[Any, ...]:
    # pickle checks that `datetime.datetime` is the class of the object. The replacement has the same name, so the data
    # loads as the real class anywhere.
    replacement = Datetime if type(moment) is _RealDatetime else Date
    return (replacement, moment.__reduce_ex__(4)[1])
