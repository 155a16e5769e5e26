"""Records each call that the simulator does not support, with its source line.

Raising an error is not enough, because user code could catch the error and the test would appear to pass.
"""

from __future__ import annotations

import linecache
import sys
from types import FrameType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from palm.errors import HarnessError
from palm.sim.user_code.environment import current_environment
from palm.sim.user_code.unsupported import refusals
from palm.sim.user_code.user_files import is_palm_file, is_user_file


class RefusedCall(NamedTuple):
    """A call from user code that the simulator does not support. `location` has the form `FILE:LINE: source text`."""

    location: str
    reason: str

    def __str__(self) -> str:
        return f"{self.location}: {self.reason}"


_recorded: WeakKeyDictionary[object, dict[RefusedCall, None]] = WeakKeyDictionary()
"""The unsupported calls that were made in each simulation."""


def refusal(reason: str, world: object) -> HarnessError:
    """Record that user code made a call that the simulator does not support, and return the error to raise.

    `world` identifies the simulation, and is None if the call was made before any simulated process existed. Such an
    early call is not recorded here. It is recorded later, when each simulated process runs the same code again.
    """
    if refusals.is_scenario:
        reason = refusals.IN_SCENARIO.get(reason, reason)
    elif reason == refusals.POSTGRES and reason not in refusals.lifted and _is_in_web_process():
        reason = refusals.POSTGRES_IN_WEB_TEST
    if world is not None:
        _recorded.setdefault(world, {})[RefusedCall(_location(), reason)] = None
    return HarnessError(reason)


def refused_in(world: object) -> tuple[RefusedCall, ...]:
    """Return the distinct unsupported calls that were made in a simulation, in the order of their first occurrence."""
    return tuple(_recorded.get(world, ()))


def _is_in_web_process() -> bool:
    process: Any = getattr(current_environment(), "process", None)
    return process is not None and process.state.is_web


def _location() -> str:
    """Return the source location of the innermost stack frame that belongs to the user's code. If the task runs only
    library code, return a location in the library instead.
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and is_palm_file(frame.f_code.co_filename):
        frame = frame.f_back
    innermost = ""
    while frame is not None and not is_palm_file(frame.f_code.co_filename):
        file, line = frame.f_code.co_filename, frame.f_lineno
        location = f"{file}:{line}: {linecache.getline(file, line).strip()}"
        if is_user_file(file):
            return location
        innermost = innermost or location
        frame = frame.f_back
    return innermost
