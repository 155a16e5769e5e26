"""Replacements for the standard library's clocks, which return the simulated time when user code or a test calls them.

A test keeps the real `perf_counter` and CPU clocks, so that it can measure itself.
"""

from __future__ import annotations

import copyreg
import datetime as datetime_module
import os
import sys
import time
from collections.abc import Callable
from datetime import date as _RealDate
from datetime import datetime as _RealDatetime
from functools import partial
from types import FrameType
from typing import Any

from palm.sim.kernel import NANOSECONDS
from palm.sim.libraries.django.project import application_zone
from palm.sim.user_code.environment import Clock, Environment, thread
from palm.sim.user_code.patching.patches import Patches, set_environment_variables
from palm.sim.user_code.user_files import TOOLS, is_library, is_user_file

_WALL_CLOCKS = {getattr(time, name) for name in ("CLOCK_REALTIME", "CLOCK_TAI") if hasattr(time, name)}
_real_gmtime, _real_localtime, _real_strftime = time.gmtime, time.localtime, time.strftime
_real_clock_gettime_ns = time.clock_gettime_ns
_REAL_HOST = ("palm.net.", "palm.dev_registry.")


def install(patches: Patches) -> None:
    """Patch the standard library's clocks and `sleep`, and set the local time zone to the application's."""

    def patch(name: str, find_clock: Callable[[], Clock | None], simulated: Callable[..., Any]) -> None:
        patches.wrap(time, name, partial(_with_clock, find_clock, simulated))

    patch("time", _wall_clock, lambda clock: clock.wall() / NANOSECONDS)
    patch("time_ns", _wall_clock, lambda clock: clock.wall())
    patch("monotonic", _waiting_clock, lambda clock: clock.monotonic() / NANOSECONDS)
    patch("monotonic_ns", _waiting_clock, lambda clock: clock.monotonic())
    patch("sleep", _waiting_clock, _sleep)
    patch("localtime", _wall_clock, _localtime)
    patch("gmtime", _wall_clock, lambda clock, secs=None: _real_gmtime(_seconds(clock, secs)))
    patch("ctime", _wall_clock, lambda clock, secs=None: time.asctime(_localtime(clock, secs)))
    patch("strftime", _wall_clock, _strftime)
    for name in ("perf_counter", "process_time", "thread_time"):
        patches.simulate(time, name, lambda environment: environment.monotonic() / NANOSECONDS)
        patches.simulate(time, f"{name}_ns", lambda environment: environment.monotonic())
    patch("clock_gettime", _waiting_clock, lambda clock, clock_id: _read_ns(clock, clock_id) / NANOSECONDS)
    patch("clock_gettime_ns", _waiting_clock, _read_ns)
    patches.simulate(os, "times", _times)
    patches.replace(datetime_module, "datetime", Datetime)
    patches.replace(datetime_module, "date", Date)
    for real in REAL_CLASSES.values():
        if real in copyreg.dispatch_table:  # freezegun has its own entry
            patches.undo.append(partial(copyreg.pickle, real, copyreg.dispatch_table[real]))
        else:
            patches.undo.append(partial(copyreg.dispatch_table.pop, real, None))
        copyreg.dispatch_table[real] = _reduce
    # Naive datetimes get the time zone from the C library, which no wrapper can intercept.
    patches.undo.append(partial(_set_time_zone, os.environ.get("TZ")))
    _set_time_zone(application_zone())


def _with_clock(
    find_clock: Callable[[], Clock | None], simulated: Callable[..., Any], real: Callable[..., Any]
) -> Callable[..., Any]:
    def call(*args: Any, **named: Any) -> Any:
        clock = thread.current or find_clock()
        return real(*args, **named) if clock is None else simulated(clock, *args, **named)

    return call


def _wall_clock() -> Clock | None:
    """Return the test's clock if the caller's caller works for the test, and not for pytest or a real client."""
    frame: FrameType | None = sys._getframe(2) if thread.test_clocks else None
    while frame is not None and not is_user_file(frame.f_code.co_filename):
        module = str(frame.f_globals.get("__name__"))
        if module.startswith(_REAL_HOST) or module.partition(".")[0] in TOOLS:
            return None
        frame = frame.f_back
    return None if frame is None else thread.test_clocks[-1]


def _waiting_clock() -> Clock | None:
    """Return the test's clock if the caller's caller is the test, or a library that the test has called.

    The standard library and PALM use `monotonic` and `sleep` to wait for real threads and processes.
    """
    frame: FrameType | None = sys._getframe(2) if thread.test_clocks else None
    while frame is not None and is_library(frame.f_code.co_filename):
        if str(frame.f_globals.get("__name__")).partition(".")[0] in TOOLS:
            return None
        frame = frame.f_back
    return thread.test_clocks[-1] if frame is not None and is_user_file(frame.f_code.co_filename) else None


def _set_time_zone(name: str | None) -> None:
    set_environment_variables({"TZ": name})
    time.tzset()


def _read_ns(clock: Clock, clock_id: int) -> int:
    if clock_id in _WALL_CLOCKS:
        return clock.wall()
    is_real = thread.current is None and clock_id != time.CLOCK_MONOTONIC  # the test keeps its CPU clocks
    return _real_clock_gettime_ns(clock_id) if is_real else clock.monotonic()


def _sleep(clock: Clock, secs: float) -> None:
    if secs < 0:
        raise ValueError("sleep length must be non-negative")
    clock.pause(round(secs * NANOSECONDS))


def _seconds(clock: Clock, secs: float | None) -> float:
    return clock.wall() / NANOSECONDS if secs is None else secs


def _localtime(clock: Clock, secs: float | None = None) -> time.struct_time:
    return _real_localtime(_seconds(clock, secs))


def _strftime(clock: Clock, format: str, moment: time.struct_time | None = None) -> str:
    return _real_strftime(format, _localtime(clock) if moment is None else moment)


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
        clock = thread.current or _wall_clock()
        return super().now(tz) if clock is None else cls.fromtimestamp(clock.wall() / NANOSECONDS, tz)

    @classmethod
    def utcnow(cls) -> Any:
        clock = thread.current or _wall_clock()
        return super().utcnow() if clock is None else cls.now(datetime_module.UTC).replace(tzinfo=None)

    @classmethod
    def today(cls) -> Any:
        return cls.now()


class Date(_RealDate, metaclass=_SameAsReal):
    _real = _RealDate

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        return _RealDate.__new__(_RealDate if cls is Date else cls, *args, **kwargs)

    @classmethod
    def today(cls) -> Any:
        return cls.fromordinal(Datetime.now().toordinal())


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
