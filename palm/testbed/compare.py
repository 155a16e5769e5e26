"""Compares a simulated run of a scenario with a run on real processes, by check results, latency quantiles and event
counts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import chain
from typing import Iterator, Sequence

from palm.scenario.checks.checkers import CheckResult
from palm.scenario.checks.verdict import durations_outside, message_spans, percentile
from palm.scenario.scenario import Scenario
from palm.sim.history import ENDS, EntryKind, History, Interval, belongs_to_job

QUANTILES = (50, 90, 99, 100)
COUNTED = (
    EntryKind.REDELIVERED,
    EntryKind.REMEMBERED,
    EntryKind.BUSY,
    EntryKind.HANDLING,
    EntryKind.REGISTERED,
    EntryKind.LEASE_EXPIRED,
    EntryKind.ELECTED,
)
OUTSIDE = "outside the faults"


@dataclass(frozen=True, slots=True)
class Measurement:
    """One measured quantity, with its value in the simulated run and its value in the real run. The quantity is either
    a duration in milliseconds or a count. A value is None if that run has no data for the measurement.
    """

    name: str
    sim: float | None
    real: float | None
    unit: str = "ms"

    @property
    def relative_error(self) -> float | None:
        """The simulated value's error relative to the real value. The error is negative if the simulated value is too
        small.
        """
        if self.sim is None or not self.real:
            return None
        return self.sim / self.real - 1.0


def checks_side_by_side(
    sim: Sequence[CheckResult], real: Sequence[CheckResult]
) -> list[tuple[str, CheckResult, CheckResult]]:
    """Pair each check's result from the simulated run with its result from the real run."""
    return [(simulated.check, simulated, measured) for simulated, measured in zip(sim, real, strict=True)]


def measurements(scenario: Scenario, sim: History, real: History) -> Iterator[Measurement]:
    """Yield the measurements on which the simulated run and the real run are compared.

    The measurements are each job's duration and latency (overall, and while no fault was active), each server's
    handling time, and the counts of selected events.
    """
    for job in scenario.load:
        yield from _quantiles(f"{job.id}: in flight", _in_flight(sim, job.id), _in_flight(real, job.id))
        fault_free = (_in_flight(history, job.id, history.active.values()) for history in (sim, real))
        yield from _quantiles(f"{job.id}: in flight, {OUTSIDE}", *fault_free)
        yield Measurement(f"{job.id}: from first to last", _span(sim, job.id), _span(real, job.id))
    for server in scenario.world.servers:
        yield from _quantiles(f"{server}: handling", _handling(sim, server), _handling(real, server))
    sim_counts = Counter(entry.kind for entry in sim.entries)
    real_counts = Counter(entry.kind for entry in real.entries)
    for kind in COUNTED:
        if sim_counts[kind] or real_counts[kind]:
            yield Measurement(kind.value, sim_counts[kind], real_counts[kind], "times")


def _in_flight(history: History, job: str, faults: Iterable[Sequence[Interval]] = ()) -> list[int]:
    """Return the latency of each of a job's delivered messages that was not in flight during any of `faults`."""
    return durations_outside(message_spans(history, job, EntryKind.DELIVERED), [*chain.from_iterable(faults)])


def _span(history: History, job: str) -> float | None:
    times = [
        entry.at
        for entry in history.entries
        if belongs_to_job(entry.job, job) and (entry.kind is EntryKind.SENT or entry.kind in ENDS)
    ]
    return (times[-1] - times[0]) / 1e6 if times else None


def _handling(history: History, server: str) -> list[int]:
    """Return, for each message that a server handled, the time from the start of the user's function to the
    response.
    """
    began: dict[tuple[str, str, int], int] = {}
    times = []
    for entry in history.entries:
        if entry.server == server:
            key = (entry.instance, entry.job, entry.sequence)
            if entry.kind is EntryKind.HANDLING:
                began[key] = entry.at
            elif entry.kind is EntryKind.ANSWERED and key in began:
                times.append(entry.at - began.pop(key))
    return times


def _quantiles(label: str, sim: list[int], real: list[int]) -> Iterator[Measurement]:
    sim, real = sorted(sim), sorted(real)
    for percent in QUANTILES:
        name = f"{label} " + ("max" if percent == 100 else f"p{percent}")
        yield Measurement(name, _percentile_ms(sim, percent), _percentile_ms(real, percent))


def _percentile_ms(times: list[int], percent: int) -> float | None:
    return percentile(times, percent) / 1e6 if times else None
