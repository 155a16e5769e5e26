"""The time in a model: the values that a call's `now` can have, and the waits that lead up to an expiry.

A call may have read a clock at any instant at which it was active, and the search can try only a few. It tries those
that the simulator has seen, because the true one is among them.

A call's `now` need not fit the order of the calls. A correct server may read its clock, be paused, and write after a
later call has ended.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from palm.sim.history import Interval
from palm.sim.kernel import NANOSECONDS
from palm.testing.machine.history import Call

LEAD_S = 2
"""How long before an expiry a call starts if a delay is to carry it across."""
ACROSS_S = 2 * LEAD_S
"""The length of that delay."""
TOGETHER_NS = 200_000_000
"""How long a wait continues once it has delayed a write, so that the sweepers of other instances get to theirs."""
RENEWAL_AT = 0.6
"""One such part of a duration ends before the expiry. Two end after it, unless a call between them has renewed it."""
RESOLUTION_NS = 100_000_000
"""Instants of a call that are closer together count as one, until that would fail a history."""


class Clock(NamedTuple):
    """A machine's `palm_durations` in seconds, shortest first, and its `palm_tolerance_s`."""

    durations_s: tuple[float, ...]
    tolerance_s: float

    @property
    def margin_s(self) -> float:
        """The distance from an expiry at which only one answer is right."""
        return self.tolerance_s + LEAD_S

    @property
    def waits_s(self) -> list[float]:
        """The waits of the random examples, simplest first."""
        margin_s = self.margin_s
        around = [(one + margin_s, one - margin_s, one * RENEWAL_AT, one - LEAD_S) for one in self.durations_s]
        return list(dict.fromkeys(rounded(seconds) for waits in around for seconds in waits if seconds > 0))


def rounded(seconds: float) -> float:
    """Return a wait that reads well in the steps of a failure."""
    seconds = max(0, round(seconds, 1))
    return int(seconds) if seconds == int(seconds) else seconds


class Instants:
    """The candidates for the `now` of each call of one history, in nanoseconds since the simulation's start."""

    def __init__(self, clock: Clock, history: Sequence[Call], faults: Sequence[Interval]) -> None:
        self.lenient_tolerance_ns = round(max(clock.durations_s[0] / 2, 2 * clock.tolerance_s) * NANOSECONDS)
        self._clock = clock
        self._faults = sorted(faults)
        self._starts_ns = [call.called_ns for call in history]
        self._slack_ns = round(clock.tolerance_s * NANOSECONDS / 2)
        """Half of the tolerance goes to the call that sets an expiry, and half to the one that sees it."""
        self._resolution_ns = min(RESOLUTION_NS, self._slack_ns // 2)

    def likely(self, call: Call) -> list[int]:
        """Return one instant from each stretch in which the call was running. Most calls have only one."""
        return _spaced(self._seen(call), self._resolution_ns)

    def tolerated(self, call: Call) -> list[int]:
        """Also return those that make an expiry as late or as early as the tolerance allows."""
        seen = self._seen(call)
        first_ns, last_ns = seen[0], max(seen[-1], call.ended_ns)
        # Nothing shows when a service read its clock during a long wait. Only another call's answer can depend on it.
        durations_ns = [round(seconds * NANOSECONDS) for seconds in self._clock.durations_s]
        expiring = sorted(start_ns - duration_ns for start_ns in self._starts_ns for duration_ns in durations_ns)
        unseen = _spaced((at_ns for at_ns in expiring if first_ns < at_ns < last_ns), self._slack_ns // 2)
        return [*self.likely(call), first_ns - self._slack_ns, last_ns + self._slack_ns, *unseen]

    def renewals(self, call: Call) -> list[tuple[int, int]]:
        """Return pairs of instants for `Model.renew`. A call that sees one expiry and sets another has both halves."""
        return [(at_ns - ns, at_ns + ns) for at_ns in self.likely(call) for ns in (self._slack_ns, -self._slack_ns)]

    def exact(self, call: Call) -> list[int]:
        """Also return each instant that was seen, for a model that predicts a time without a margin."""
        return list(dict.fromkeys([*self._seen(call), *self.tolerated(call)]))

    def lenient(self, call: Call) -> list[int]:
        """Also return those for `lenient_tolerance_ns`. They only add a hint to a report."""
        slack_ns = self.lenient_tolerance_ns // 2
        return [*self.tolerated(call), call.called_ns - slack_ns, call.ended_ns + slack_ns]

    def _seen(self, call: Call) -> list[int]:
        """Return the times of the call's start, of its steps and clock reads, and of the ends of its faults."""
        active = {call.called_ns}
        for step, _ in call.moments:
            active.update([step.at_ns, step.done_ns] if step.is_done else [step.at_ns])
        # A request that a fault has held up arrives when that fault ends, even if nobody waits for it any longer.
        for fault in self._faults:
            if fault.start <= max(active) and fault.end > call.called_ns:
                active.add(fault.end)
        # A thread that the call has started may read the clock much later.
        last_ns = max(*active, call.ended_ns)
        active.update(at_ns for at_ns in call.clock_reads_ns if at_ns <= last_ns)
        return sorted(at_ns for at_ns in active if call.returned is None or at_ns <= call.ended_ns)


def _spaced(instants_ns: Iterable[int], gap_ns: int) -> list[int]:
    """Leave out each of the ascending instants that follows the last remaining one too closely."""
    kept: list[int] = []
    for at_ns in instants_ns:
        if not kept or at_ns - kept[-1] > gap_ns:
            kept.append(at_ns)
    return kept
