"""The checks of executions, deadlines, rates, keys and routes, on handwritten histories."""

from __future__ import annotations

from palm.scenario.checks.checkers import Verdict
from palm.scenario.checks.guarantees import (
    at_most_once,
    converged,
    deadline_honest,
    goodput,
    per_key_order,
    stale_route,
)
from palm.scenario.units import Rate
from palm.sim.history import OVERLOADED, Entry, EntryKind, History, Interval

HOLDS, BROKEN, INCONCLUSIVE = Verdict.HOLDS, Verdict.BROKEN, Verdict.INCONCLUSIVE
S = 10**9


def entry(at_s: float, kind: EntryKind, sequence: int = -1, instance: str = "", incarnation: str = "") -> Entry:
    server = instance.partition("[")[0]
    return Entry(round(at_s * S), kind, "main" if sequence >= 0 else "", sequence, server, instance, 1, incarnation)


def history(*entries: Entry, end_s: float = 100, **active: tuple[float, float]) -> History:
    spans = {step: (Interval(round(a * S), round(b * S)),) for step, (a, b) in active.items()}
    return History(entries=sorted(entries), end_ns=round(end_s * S), active=spans)


def ran(sequence: int, server: str = "count") -> Entry:
    return entry(1, EntryKind.HANDLING, sequence, f"{server}[0]")


def test_at_most_once_allows_one_execution_per_visit():
    """A route that visits a server twice may run a message there twice, and no more."""
    run = history(ran(0), ran(0), ran(1))
    assert at_most_once(run, job="main", visits={"count": 1}).verdict is BROKEN
    assert at_most_once(run, job="main", visits={"count": 2}).verdict is HOLDS
    assert at_most_once(history(), job="main", visits={"count": 1}).verdict is INCONCLUSIVE


def delivered(*sequences: int) -> History:
    return history(*(entry(at, EntryKind.DELIVERED, sequence) for at, sequence in enumerate(sequences)))


def test_order_is_required_only_within_a_key():
    """Messages of different keys may overtake each other."""
    keys = [b"a", b"b", b"a"]
    assert per_key_order(delivered(1, 0, 2), job="main", keys=keys).verdict is HOLDS
    assert per_key_order(delivered(2, 1, 0), job="main", keys=keys).verdict is BROKEN
    assert per_key_order(delivered(1, 0), job="main", keys=keys).verdict is INCONCLUSIVE


def ended(kind: EntryKind | None, at_s: float) -> History:
    entries = [entry(0, EntryKind.SENT, 0)]
    return history(*entries, *([] if kind is None else [entry(at_s, kind, 0)]))


def test_deadline_check_rejects_late_early_and_missing_endings():
    """A message must end by its deadline plus the grace period, and must not expire before the deadline."""

    def verdict(run: History) -> Verdict:
        return deadline_honest(run, job="main", deadline_ns=10 * S, grace_ns=S).verdict

    assert verdict(ended(EntryKind.DELIVERED, 10.5)) is HOLDS
    assert verdict(ended(EntryKind.EXPIRED, 10)) is HOLDS
    assert verdict(ended(EntryKind.DELIVERED, 12)) is BROKEN
    assert verdict(ended(EntryKind.EXPIRED, 9)) is BROKEN
    assert verdict(ended(None, 0)) is BROKEN
    assert (
        verdict(history(entry(0, EntryKind.SENT, 0), entry(1, EntryKind.EXPIRED, 0, incarnation=OVERLOADED))) is HOLDS
    )


def test_goodput_is_measured_in_the_requested_interval():
    """Ten deliveries in the first ten seconds and none in the next are enough overall, but too few during the fault."""
    entries = [entry(0, EntryKind.SENT, 0), *(entry(second, EntryKind.DELIVERED, second) for second in range(1, 11))]
    run = history(*entries, dark=(10.5, 20), blink=(3, 3))
    assert goodput(run, job="main", min_rate=Rate(1, S), during=None).verdict is HOLDS
    assert goodput(run, job="main", min_rate=Rate(1, S), during="dark").verdict is BROKEN
    assert goodput(run, job="main", min_rate=Rate(1, S), during="blink").verdict is INCONCLUSIVE


def test_deregistered_instance_must_soon_stop_running_messages():
    """The check is per incarnation, and an instance that registers again counts as present."""
    registered = entry(0, EntryKind.REGISTERED, instance="count[0]", incarnation="old")
    deregistered = entry(5, EntryKind.LEASE_EXPIRED, instance="count[0]", incarnation="old")
    again = entry(7, EntryKind.REGISTERED, instance="count[0]", incarnation="old")
    late = entry(9, EntryKind.HANDLING, 0, "count[0]", "old")
    assert stale_route(history(registered, deregistered, late), server=None, within_ns=3 * S).verdict is BROKEN
    assert stale_route(history(registered, deregistered, late), server=None, within_ns=5 * S).verdict is HOLDS
    assert stale_route(history(registered, deregistered, again, late), server="count", within_ns=3 * S).verdict is HOLDS
    assert stale_route(history(registered, late), server=None, within_ns=3 * S).verdict is INCONCLUSIVE


def test_views_must_agree_at_one_moment_of_the_window():
    """Agreement before the step counts only if it lasts into the window."""
    comparisons = [entry(0, EntryKind.DIVERGED), entry(1, EntryKind.CONVERGED), entry(8, EntryKind.DIVERGED)]
    run = history(*comparisons, entry(20, EntryKind.CONVERGED), early=(2, 3), late=(9, 10))
    assert converged(run, within_ns=S, after="early").verdict is HOLDS
    assert converged(run, within_ns=5 * S, after="late").verdict is BROKEN
    assert converged(run, within_ns=11 * S, after="late").verdict is HOLDS
    assert converged(run, within_ns=S, after="none").verdict is INCONCLUSIVE
