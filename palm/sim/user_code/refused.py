"""What user code was refused, and where it asked: code that swallows the error would leave a run that looks right."""

from __future__ import annotations

import linecache
import sys
from types import FrameType
from typing import NamedTuple
from weakref import WeakKeyDictionary

from palm.errors import HarnessError
from palm.sim.user_code.blame import is_palms, is_users


class RefusedCall(NamedTuple):
    """`place` is `FILE:LINE: the line`."""

    place: str
    reason: str

    def __str__(self) -> str:
        return f"{self.place}: {self.reason}"


_noted: WeakKeyDictionary[object, dict[RefusedCall, None]] = WeakKeyDictionary()
"""By world."""


def refusal(reason: str, world: object) -> HarnessError:
    """The error for whoever asks now, kept in mind for `refused_in`. `world` is None where there is none yet: what is
    made there is made again in each process."""
    if world is not None:
        _noted.setdefault(world, {})[RefusedCall(_place(), reason)] = None
    return HarnessError(reason)


def refused_in(world: object) -> tuple[RefusedCall, ...]:
    """Each once, in the order in which it was first asked for."""
    return tuple(_noted.get(world, ()))


def _place() -> str:
    """Where the user's own code is; or that of a library, where a task of its own runs that alone."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and is_palms(frame.f_code.co_filename):
        frame = frame.f_back
    innermost = ""
    while frame is not None and not is_palms(frame.f_code.co_filename):
        file, line = frame.f_code.co_filename, frame.f_lineno
        said = f"{file}:{line}: {linecache.getline(file, line).strip()}"
        if is_users(file):
            return said
        innermost = innermost or said
        frame = frame.f_back
    return innermost
