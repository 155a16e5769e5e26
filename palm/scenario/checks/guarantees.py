"""Scenario checks for at-most-once execution, deadlines, throughput, per-key order and up-to-date registry caches.

Like the checks in `palm.scenario.checks.checkers`, these checks depend only on the recorded events of a run.
"""

from __future__ import annotations

from collections import Counter
from typing import Mapping, Sequence

from palm.scenario.checks.verdict import (
    CheckResult,
    broken,
    describe_message,
    format_examples,
    format_ms,
    holds,
    inconclusive,
    job_entries,
    missed_deadline,
    window_after,
)
from palm.scenario.units import Rate, format_duration, format_seconds
from palm.sim.history import ENDS, OVERLOADED, EntryKind, History

REMOVAL_EVENTS = (EntryKind.DEREGISTERED, EntryKind.LEASE_EXPIRED)


def at_most_once(history: History, *, job: str, visits: Mapping[str, int]) -> CheckResult:
    """Check that no server processed a message more often than that server appears in the job's route (its list of
    stages).
    """
    runs = Counter((entry.server, entry.sequence) for entry in job_entries(history, job, EntryKind.HANDLING))
    repeated = [
        f"{sequence} by {server}" for (server, sequence), count in runs.items() if count > visits.get(server, 0)
    ]
    if repeated:
        return broken(f"{job}: ran more often than its route allows: {format_examples(repeated)}")
    if not runs:
        return inconclusive(f"{job}: nothing was run")
    return holds(f"{job}: {len(runs)} executions, none repeated")


def per_key_order(history: History, *, job: str, keys: Sequence[bytes]) -> CheckResult:
    """Check that the results of messages with the same key arrived in the order in which the messages were sent.

    The argument `keys` holds the key of each message, indexed by the message's sequence number.
    """
    highest: dict[bytes, int] = {}
    delivered = 0
    for entry in job_entries(history, job, EntryKind.DELIVERED):
        key = keys[entry.sequence]
        if entry.sequence <= highest.get(key, -1):
            return broken(
                f"{describe_message(entry)} was delivered after message {highest[key]}, with the same key {key!r:.80}"
            )
        highest[key] = entry.sequence
        delivered += 1
    if delivered == len(highest):
        return inconclusive(f"{job}: {delivered} delivered, no two with the same key")
    return holds(f"{job}: {delivered} delivered, of {len(highest)} keys, in order for each key")


def deadline_honest(history: History, *, job: str, deadline_ns: int, grace_ns: int) -> CheckResult:
    """Check that every message reached its final outcome no later than a grace period after the message's deadline.
    Also check that no message expired before its deadline.

    A message that an overloaded server rejects before its deadline does not count as having expired early.
    """
    sent = {entry.sequence: entry.at for entry in job_entries(history, job, EntryKind.SENT)}
    max_elapsed_ns = 0
    deadline = f"its deadline is {format_duration(deadline_ns)}"
    for entry in job_entries(history, job, *ENDS):
        elapsed_ns = entry.at - sent.pop(entry.sequence, entry.at)
        max_elapsed_ns = max(max_elapsed_ns, elapsed_ns)
        if elapsed_ns > deadline_ns + grace_ns:
            return broken(
                f"{describe_message(entry)} ended as {entry.kind.value} after {format_ms(elapsed_ns)}: {deadline}"
            )
        if entry.kind is EntryKind.EXPIRED and elapsed_ns < deadline_ns and entry.detail != OVERLOADED:
            return broken(
                f"{describe_message(entry)} expired after {format_ms(elapsed_ns)}, which is too early: {deadline}"
            )
    unfinished = [sequence for sequence, at in sent.items() if history.end_ns - at > deadline_ns + grace_ns]
    if unfinished:
        return broken(f"{job}: never ended, though their deadline has passed: {format_examples(unfinished)}")
    return holds(f"{job}: the slowest message ended after {format_ms(max_elapsed_ns)}; {deadline}")


def goodput(history: History, *, job: str, min_rate: Rate, during: str | None) -> CheckResult:
    """Check that a job's results arrived at or above the minimum rate `min_rate`.

    The rate is averaged over the whole job, or over the time when the fault named by `during` was active.
    """
    times = [entry.at for entry in job_entries(history, job, EntryKind.DELIVERED)]
    if during is not None:
        spans = [(span.start, span.end) for span in history.active.get(during, ()) if span.end > span.start]
    else:
        sent = [entry.at for entry in job_entries(history, job, EntryKind.SENT)]
        spans = [(sent[0], times[-1])] if sent and times and times[-1] > sent[0] else []
    if not spans:
        return inconclusive(f"{job}: " + ("nothing was delivered" if during is None else f"{during} was never active"))
    span_ns = sum(end - start for start, end in spans)
    count = sum(start <= at <= end for at in times for start, end in spans)
    period = f"in {format_seconds(span_ns)}" + (f" of {during}" if during else "")
    explanation = (
        f"{job}: {count} delivered {period}; the minimum is {min_rate.count} in {format_duration(min_rate.per_ns)}"
    )
    return holds(explanation) if count * min_rate.per_ns >= min_rate.count * span_ns else broken(explanation)


def stale_route(history: History, *, server: str | None, within_ns: int) -> CheckResult:
    """Check that no server instance processes a message more than `within_ns` nanoseconds after the instance was
    removed from the registry.
    """
    removed_at: dict[tuple[str, str], int] = {}
    removals = 0
    for entry in history.entries:
        incarnation = (entry.instance, entry.detail)
        if server not in (None, entry.server):
            continue
        if entry.kind in REMOVAL_EVENTS:
            removed_at[incarnation] = entry.at
            removals += 1
        elif entry.kind is EntryKind.REGISTERED:
            removed_at.pop(incarnation, None)
        elif entry.kind is EntryKind.HANDLING and entry.at > removed_at.get(incarnation, entry.at) + within_ns:
            since = format_ms(entry.at - removed_at[incarnation])
            return broken(f"{describe_message(entry)} ran at {entry.instance}, {since} after it left the registry")
    if not removals:
        return inconclusive("no instance left the registry")
    return holds(f"{removals} left the registry, and ran no message more than {format_duration(within_ns)} later")


def converged(history: History, *, within_ns: int, after: str | None) -> CheckResult:
    """Check that there is a moment at which every running process has an up-to-date cache of the registry.

    The caches must all be up to date within `within_ns` nanoseconds of the end of the script step named by `after`.
    """
    span = window_after(history, within_ns, after)
    if span is None:
        return inconclusive(f"step {after} never ran")
    comparisons = [entry for entry in history.entries if entry.kind in (EntryKind.CONVERGED, EntryKind.DIVERGED)]
    if not comparisons:
        return inconclusive("registry views were not recorded")
    before = [entry for entry in comparisons if entry.at <= span.start]
    during = [*before[-1:], *(entry for entry in comparisons if span.start < entry.at <= span.end)]
    for entry in during:
        if entry.kind is EntryKind.CONVERGED:
            at = max(entry.at, span.start)
            return holds(
                f"all views agreed at {format_seconds(at)}, {format_ms(at - span.start)} after {after or 'the start'}"
            )
    detail = during[-1].detail if during else "no views were recorded"
    return missed_deadline(f"views differ: {detail}", span, history)
