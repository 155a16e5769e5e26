"""The kinds of fault that `--faults` accepts. The command's parser imports this, so it imports nothing of PALM."""

from __future__ import annotations

from enum import Enum


class FaultKind(Enum):
    """The members are in the order in which a search tries them."""

    KILL = "kill"
    KILL_PROGRAM = "kill-program"
    DELAY = "delay"
    REFUSE = "refuse"

    @property
    def is_kill(self) -> bool:
        return self in (FaultKind.KILL, FaultKind.KILL_PROGRAM)


DEFAULT_KINDS = (FaultKind.KILL,)
