"""The kinds of fault that a search can inject. The command's parser imports this, so it imports nothing of PALM."""

from __future__ import annotations

from typing import NamedTuple


class FaultKind(NamedTuple):
    """How reports name a kind of fault.

    Attributes:
        noun: Its name in a sentence, as in "tried 3 refusals".
        label: Its entry in a timeline, with `{}` for its duration in seconds.
    """

    noun: str
    label: str


FAULTS = {
    "kill": FaultKind("kill", "killed"),
    "duplicate": FaultKind("duplicate", "killed before the reply was sent"),
    "pause": FaultKind("pause", "paused for {:g} s"),
    "delay": FaultKind("delay", "delayed by {:g} s"),
    "reorder": FaultKind("reordering", "a message is lost and will be resent"),
    "slow": FaultKind("slow request", "the request takes {:g} s to arrive"),
    "refuse": FaultKind("refusal", "the connection is refused"),
    "lose-reply": FaultKind("lost reply", "the request is executed, but its reply is lost"),
}
PLANNED_FAULTS = ("kill", "delay", "refuse", "lose-reply")
"""The kinds that every search tries at every place."""
SCENARIO_FAULTS = ("kill", "kill-program", "delay", "refuse", "lose-reply")
"""The same kinds in `palm simulate --faults`, which tells the kill of a program from that of a server."""
LONG_FAULTS = frozenset({"pause", "slow", "lose-reply"})
"""The kinds that hold up a process or a request for several seconds."""

SHORT_DELAY_MS = 2_500
"""Long enough for other messages to overtake, and shorter than the usual timeouts of 3 s and more. A delay up to this
length is ordinary timing, which a correct server must survive.
"""
PAUSE_MS = 8_000
"""Outlasts the detection of a failed instance, so that a message runs again while its first run is frozen."""
MAX_FAILED_STARTS = 4
"""How often an instance may fail to start after a fault. A start may fail because of the fault itself."""
_LOST_HTTP_REPLY_MS = 35_000
"""Outlasts the usual timeouts of HTTP clients and of calls, which are up to 30 s."""


def lost_reply_ms(step_kind: str, at_least_ms: int = PAUSE_MS) -> int:
    """Return how long a client waits for a lost reply until its connection is reset, unless it times out first."""
    return max(at_least_ms, _LOST_HTTP_REPLY_MS if step_kind in ("http", "call") else 0)
