"""Makes SQLite's date and time functions read the simulated clock.

SQLite reads the system clock from C. The functions are therefore overridden on each connection: they replace 'now' with
the simulated time, and leave the rest to the built-in function, on a connection of their own.
"""

from __future__ import annotations

import sqlite3
import time
from functools import cache, partial
from typing import Any

from palm.sim.user_code.environment import thread

_TIME_VALUES: dict[str, tuple[int, ...]] = {
    "date": (0,),
    "time": (0,),
    "datetime": (0,),
    "julianday": (0,),
    "strftime": (1,),
}
"""The positions of the arguments that may be 'now', by function."""
if sqlite3.sqlite_version_info >= (3, 38):
    _TIME_VALUES["unixepoch"] = (0,)
if sqlite3.sqlite_version_info >= (3, 43):
    _TIME_VALUES["timediff"] = (0, 1)
_KEYWORDS = {"current_date": "date", "current_time": "time", "current_timestamp": "datetime"}


class _Calculator(sqlite3.Connection):
    """A connection that still has the built-in functions."""

    _palm = None  # marks it as the simulator's, so that its statements are not reported as real I/O


def use_simulated_clock(connection: sqlite3.Connection) -> None:
    """Override the date and time functions of a new connection."""
    for name in _TIME_VALUES:  # only deterministic functions are allowed in indexes and generated columns
        connection.create_function(name, -1, partial(_evaluate, name), deterministic=True)
    for keyword, name in _KEYWORDS.items():
        connection.create_function(keyword, 0, partial(_evaluate, name))


def _evaluate(name: str, *given: Any) -> Any:
    arguments = list(given)
    for index in _TIME_VALUES[name]:
        if index == len(arguments):
            arguments.append("now")
        if index < len(arguments) and str(arguments[index]).lower() == "now":
            arguments[index] = _now()
    return _calculator().execute(f"SELECT {name}({','.join('?' * len(arguments))})", arguments).fetchone()[0]


def _now() -> str:
    """Return the simulated time as an SQLite time value, or 'now' if the connection has outlived the simulation."""
    clock = thread.current or next(reversed(thread.test_clocks), None)
    if clock is None:
        return "now"
    seconds, milliseconds = divmod(clock.wall() // 1_000_000, 1000)
    return time.strftime(f"%Y-%m-%d %H:%M:%S.{milliseconds:03}Z", time.gmtime(seconds))


@cache
def _calculator() -> _Calculator:
    return _Calculator(":memory:", check_same_thread=False)
