"""The result of a check, and helpers that the checks share."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import Iterator, Sequence

from palm.scenario.units import moment
from palm.sim.history import Entry, EntryKind, History, Interval

SHOWN = 5
"""The maximum number of example items, such as message numbers, that the explanation of a check result lists."""


class Verdict(Enum):
    HOLDS = "holds"
    BROKEN = "broken"
    INCONCLUSIVE = "inconclusive"

    @property
    def exit_code(self) -> int:
        return {"holds": 0, "broken": 1, "inconclusive": 2}[self.value]


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckResult:
    """The result of one scenario check. The attribute `why` explains the verdict by citing the relevant times and
    messages, even if the check passed.
    """

    check: str
    verdict: Verdict
    why: str
    of: str = ""
    """The name of the job, server or function that was checked, which distinguishes several checks of the same kind."""


def of(history: History, job: str, *kinds: EntryKind) -> Iterator[Entry]:
    return (entry for entry in history.entries if entry.kind in kinds and entry.job == job)


def window(history: History, within_ns: int | None, after: str | None) -> Interval | None:
    """Return the time interval that starts when the script step named by `after` ends and lasts `within_ns`
    nanoseconds.

    Returns None if the named step never ran.
    """
    start = 0
    if after is not None:
        if not history.active.get(after):
            return None
        start = history.active[after][-1].end
    return Interval(start, history.end_ns if within_ns is None else start + within_ns)


def late(name: str, what: str, window: Interval, history: History) -> CheckResult:
    """Return the result of a check whose expected event did not occur within the time interval `window`.

    The result is a failure, unless the run ended before the interval was over, in which case it is inconclusive.
    """
    span = f"from {moment(window.start)} to {moment(window.end)}"
    if history.end_ns < window.end:
        return unclear(name, f"{what}, {span}; the run ended at {moment(history.end_ns)}")
    return broken(name, f"{what}, {span}")


def message(entry: Entry) -> str:
    return f"message {entry.sequence} of {entry.job} (at {moment(entry.at)})"


def some(things: Sequence[object]) -> str:
    return ", ".join(str(one) for one in things[:SHOWN]) + (", ..." if len(things) > SHOWN else "")


def ms(ns: int) -> str:
    return f"{ns / 1_000_000:.3f}ms"


def holds(check: str, why: str) -> CheckResult:
    return CheckResult(check=check, verdict=Verdict.HOLDS, why=why)


def broken(check: str, why: str) -> CheckResult:
    return CheckResult(check=check, verdict=Verdict.BROKEN, why=why)


def unclear(check: str, why: str) -> CheckResult:
    return CheckResult(check=check, verdict=Verdict.INCONCLUSIVE, why=why)
