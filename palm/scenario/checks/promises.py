"""Scenario checks for at-most-once execution, deadlines, throughput, per-key order and up-to-date registry caches.

Like the checks in `palm.scenario.checks.checkers`, these checks depend only on the recorded events of a run.
"""

from __future__ import annotations

from collections import Counter
from typing import Mapping, Sequence

from palm.scenario.checks.verdict import CheckResult, broken, holds, late, message, ms, of, some, unclear, window
from palm.scenario.units import Rate, moment, show_duration
from palm.sim.history import ENDS, OVERLOADED, Entry, EntryKind, History

GONE = (EntryKind.DEREGISTERED, EntryKind.LEASE_EXPIRED)


def at_most_once(history: History, *, job: str, visits: Mapping[str, int]) -> CheckResult:
    """Check that no server processed a message more often than that server appears in the job's route (its list of
    stages).
    """
    runs = Counter((entry.server, entry.sequence) for entry in of(history, job, EntryKind.HANDLING))
    again = [f"{sequence} by {server}" for (server, sequence), count in runs.items() if count > visits.get(server, 0)]
    if again:
        return broken("at-most-once", f"{job}: ran more often than its route allows: {some(again)}")
    if not runs:
        return unclear("at-most-once", f"{job}: nothing was run")
    return holds("at-most-once", f"{job}: {len(runs)} runs, none of them a second time")


def per_key_order(history: History, *, job: str, keys: Sequence[bytes]) -> CheckResult:
    """Check that the results of messages with the same key arrived in the order in which the messages were sent.

    The argument `keys` holds the key of each message, indexed by the message's sequence number.
    """
    name = "per-key-order"
    highest: dict[bytes, int] = {}
    delivered = 0
    for entry in of(history, job, EntryKind.DELIVERED):
        key = keys[entry.sequence]
        if entry.sequence <= highest.get(key, -1):
            return broken(
                name, f"{message(entry)} was delivered after message {highest[key]}, with the same key {key!r:.80}"
            )
        highest[key] = entry.sequence
        delivered += 1
    if delivered == len(highest):
        return unclear(name, f"{job}: {delivered} delivered, no two with the same key")
    return holds(name, f"{job}: {delivered} delivered, of {len(highest)} keys, in order for each key")


def deadline_honest(history: History, *, job: str, deadline_ns: int, grace_ns: int) -> CheckResult:
    """Check that every message ended within its deadline plus the grace period, and that none expired early.

    A message that an overloaded server rejects before its deadline does not count as having expired early.
    """
    name = "deadline-honest"
    sent = {entry.sequence: entry.at for entry in of(history, job, EntryKind.SENT)}
    latest = 0
    for entry in of(history, job, *ENDS):
        took = entry.at - sent.pop(entry.sequence, entry.at)
        latest = max(latest, took)
        if took > deadline_ns + grace_ns:
            return broken(name, f"{message(entry)} ended as {entry.kind.value} after {ms(took)}: {_limit(deadline_ns)}")
        if entry.kind is EntryKind.EXPIRED and took < deadline_ns and entry.detail != OVERLOADED:
            return broken(name, f"{message(entry)} expired after {ms(took)} already: {_limit(deadline_ns)}")
    silent = [sequence for sequence, at in sent.items() if history.end_ns - at > deadline_ns + grace_ns]
    if silent:
        return broken(name, f"{job}: never ended, though their deadline has passed: {some(silent)}")
    return holds(name, f"{job}: the slowest message ended after {ms(latest)}; {_limit(deadline_ns)}")


def _limit(deadline_ns: int) -> str:
    return f"its deadline is {show_duration(deadline_ns)}"


def goodput(history: History, *, job: str, least: Rate, during: str | None) -> CheckResult:
    """Check that a job's results arrived at or above the minimum rate `least`.

    The rate is averaged over the whole job, or over the time when the fault named by `during` was active.
    """
    name = "goodput"
    times = [entry.at for entry in of(history, job, EntryKind.DELIVERED)]
    if during is not None:
        spans = [(span.start, span.end) for span in history.active.get(during, ()) if span.end > span.start]
    else:
        sent = [entry.at for entry in of(history, job, EntryKind.SENT)]
        spans = [(sent[0], times[-1])] if sent and times and times[-1] > sent[0] else []
    if not spans:
        return unclear(name, f"{job}: " + ("nothing was delivered" if during is None else f"{during} was never active"))
    span_ns = sum(end - start for start, end in spans)
    count = sum(start <= at <= end for at in times for start, end in spans)
    where = f"in {moment(span_ns)}" + (f" of {during}" if during else "")
    why = f"{job}: {count} delivered {where}; the minimum is {least.count} in {show_duration(least.per_ns)}"
    return holds(name, why) if count * least.per_ns >= least.count * span_ns else broken(name, why)


def stale_route(history: History, *, server: str | None, within_ns: int) -> CheckResult:
    """Check that no server instance processes a message more than `within_ns` nanoseconds after it was removed from the
    registry.
    """
    name = "stale-route"
    gone: dict[tuple[str, str], int] = {}
    left = 0
    for entry in history.entries:
        life = (entry.instance, entry.detail)
        if server not in (None, entry.server):
            continue
        if entry.kind in GONE:
            gone[life] = entry.at
            left += 1
        elif entry.kind is EntryKind.REGISTERED:
            gone.pop(life, None)
        elif entry.kind is EntryKind.HANDLING and entry.at > gone.get(life, entry.at) + within_ns:
            since = ms(entry.at - gone[life])
            return broken(name, f"{message(entry)} ran at {entry.instance}, {since} after it left the registry")
    if not left:
        return unclear(name, "no instance left the registry")
    return holds(name, f"{left} left the registry, and were sent nothing {show_duration(within_ns)} later")


def converged(history: History, *, within_ns: int, after: str | None) -> CheckResult:
    """Check that there is a moment at which every running process has an up-to-date cache of the registry.

    That moment must come at most `within_ns` nanoseconds after the end of the script step named by `after`.
    """
    name = "converged"
    span = window(history, within_ns, after)
    if span is None:
        return unclear(name, f"step {after} never ran")
    looks = [entry for entry in history.entries if entry.kind in (EntryKind.CONVERGED, EntryKind.DIVERGED)]
    if not looks:
        return unclear(name, "registry views were not recorded")
    before = [entry for entry in looks if entry.at <= span.start]
    behind: Entry | None = None
    for entry in [*before[-1:], *(one for one in looks if span.start < one.at <= span.end)]:
        if entry.kind is EntryKind.CONVERGED:
            at = max(entry.at, span.start)
            return holds(name, f"all views agreed at {moment(at)}, {ms(at - span.start)} after {after or 'the start'}")
        behind = entry
    who = behind.detail if behind is not None else "no views were recorded"
    return late(name, f"views differ: {who}", span, history)
