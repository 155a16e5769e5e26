"""The result of a check, and helpers that the checks share."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum
from typing import Iterator, Sequence

from palm.scenario.units import format_seconds
from palm.sim.history import Entry, EntryKind, History, Interval, belongs_to_job

MAX_EXAMPLES = 5
"""The maximum number of example items, such as message numbers, that the explanation of a check result lists."""


class Verdict(Enum):
    HOLDS = "holds"
    BROKEN = "broken"
    INCONCLUSIVE = "inconclusive"

    @property
    def exit_code(self) -> int:
        return {"holds": 0, "broken": 1, "inconclusive": 2}[self.value]

    @property
    def severity(self) -> int:
        return ("holds", "inconclusive", "broken").index(self.value)


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckResult:
    """The result of one scenario check. The attribute `why` explains the verdict by citing the relevant times and
    messages, even if the check passed.
    """

    check: str
    """The name of the check. `run_check` fills it in for the checks that a scenario can list."""
    verdict: Verdict
    why: str
    subject: str = ""
    """The name of the job, server or function that was checked. The name distinguishes several checks of the same
    kind.
    """


def job_entries(history: History, job: str, *kinds: EntryKind) -> Iterator[Entry]:
    return (entry for entry in history.entries if entry.kind in kinds and entry.job == job)


def message_spans(history: History, job: str, *ends: EntryKind) -> list[Interval]:
    """Return, for each message of a job, the interval from its sending to an event of one of the kinds `ends`.

    The intervals are in the order in which they ended. An empty `job` selects all jobs.
    """
    sent: dict[tuple[str, int], int] = {}
    spans = []
    for entry in history.entries:
        if not job or belongs_to_job(entry.job, job):
            if entry.kind is EntryKind.SENT:
                sent.setdefault((entry.job, entry.sequence), entry.at)
            elif entry.kind in ends and (entry.job, entry.sequence) in sent:
                spans.append(Interval(sent[entry.job, entry.sequence], entry.at))
    return spans


def durations_outside(spans: Iterable[Interval], faults: Sequence[Interval]) -> list[int]:
    """Return the lengths of the intervals that overlap none of `faults`, in ascending order."""
    return sorted(
        span.end - span.start
        for span in spans
        if not any(span.start <= fault.end and fault.start <= span.end for fault in faults)
    )


def percentile(ascending: Sequence[int], percent: int) -> int:
    """Return a percentile by the nearest-rank method."""
    return ascending[(len(ascending) * percent + 99) // 100 - 1]


def window_after(history: History, within_ns: int | None, after: str | None) -> Interval | None:
    """Return a time interval of `within_ns` nanoseconds. The interval starts at the end of the script step named by
    `after`.

    Returns None if the named step never ran.
    """
    start = 0
    if after is not None:
        if not history.active.get(after):
            return None
        start = history.active[after][-1].end
    return Interval(start, history.end_ns if within_ns is None else start + within_ns)


def missed_deadline(problem: str, window: Interval, history: History) -> CheckResult:
    """Return the result of a check whose expected event did not occur within the time interval `window`.

    The result is normally a failure. However, the result is inconclusive if the run ended before the end of the
    interval.
    """
    span = f"from {format_seconds(window.start)} to {format_seconds(window.end)}"
    if history.end_ns < window.end:
        return inconclusive(f"{problem}, {span}; the run ended at {format_seconds(history.end_ns)}")
    return broken(f"{problem}, {span}")


def describe_message(entry: Entry) -> str:
    return f"message {entry.sequence} of {entry.job} (at {format_seconds(entry.at)})"


def format_examples(items: Sequence[object]) -> str:
    return ", ".join(str(item) for item in items[:MAX_EXAMPLES]) + (", ..." if len(items) > MAX_EXAMPLES else "")


def format_ms(ns: int) -> str:
    return f"{ns / 1_000_000:.3f}ms"


def holds(explanation: str, *, check: str = "") -> CheckResult:
    return CheckResult(check=check, verdict=Verdict.HOLDS, why=explanation)


def broken(explanation: str, *, check: str = "") -> CheckResult:
    return CheckResult(check=check, verdict=Verdict.BROKEN, why=explanation)


def inconclusive(explanation: str, *, check: str = "") -> CheckResult:
    return CheckResult(check=check, verdict=Verdict.INCONCLUSIVE, why=explanation)
