"""Checks that read the recorded events of a scenario run and report whether a property holds, is violated or cannot be
decided.

The checks do not depend on the simulator or on scenario files, so they also work for runs on real processes. The module
`palm.scenario.checks.evaluate` calls the checks that a scenario asks for.
"""

from __future__ import annotations

from collections import Counter, deque
from itertools import pairwise
from typing import Iterator, Mapping, Sequence

from palm.core.ledger import Ledger
from palm.scenario.checks.verdict import CheckResult as CheckResult
from palm.scenario.checks.verdict import Verdict as Verdict
from palm.scenario.checks.verdict import (
    broken,
    describe_message,
    durations_outside,
    format_examples,
    format_ms,
    holds,
    inconclusive,
    job_entries,
    message_spans,
    missed_deadline,
    percentile,
    window_after,
)
from palm.scenario.expectations import ExpectedEvent
from palm.scenario.units import format_duration, format_seconds
from palm.sim.history import ENDS, Entry, EntryKind, History, belongs_to_job
from palm.sim.linearizable import Operation, linearizable

# -- messages ---------------------------------------------------------------------------------------------------------


def conserved(history: History, *, jobs: Sequence[str]) -> CheckResult:
    """Check that every message is accounted for.

    Each sent message must have at most one outcome, and no outcome may be recorded for a message that was never sent.
    In addition, the clients' own message counts must agree with the recorded events.
    """
    parts = []
    for job in jobs:
        recorded, problem = _count_outcomes(history, job)
        parts.append(f"{job}: {recorded}")
        if problem:
            return broken(f"{job}: {problem}")
        reported = history.counts.get(job)
        if reported is not None and not reported.adds_up:
            return broken(f"{job}: the client's ledger does not add up: {reported}")
        if reported is not None and reported != recorded:
            return broken(f"{job}: the client counted {reported}, but the events add up to {recorded}")
        if reported is None and recorded.sent:
            return inconclusive(f"{job}: the client's own ledger was not recorded")
    if not any(entry.kind is EntryKind.SENT for entry in history.entries):
        return inconclusive("nothing was sent")
    return holds("; ".join(parts))


def _count_outcomes(history: History, job: str) -> tuple[Ledger, str]:
    """Count a job's messages by outcome, using the recorded events.

    Returns the counts and a description of the first inconsistency in the events. The description is "" if the events
    are consistent.
    """
    in_flight: set[int] = set()
    ended: dict[int, EntryKind] = {}
    absorbed, settled = 0, Counter[str]()
    for entry in job_entries(history, job, EntryKind.SENT, EntryKind.ABSORBED, EntryKind.SETTLED, *ENDS):
        if entry.kind is EntryKind.ABSORBED:
            absorbed += 1
        elif entry.kind is EntryKind.SETTLED:
            settled.update(_settled_counts(entry))
            if settled.total() > absorbed:
                return (
                    Ledger(),
                    f"{settled.total()} reduced messages ended, but only {absorbed} were reduced",
                )
        if entry.kind is EntryKind.SENT:
            if entry.sequence in in_flight or entry.sequence in ended:
                return Ledger(), f"{describe_message(entry)} was recorded as sent twice"
            in_flight.add(entry.sequence)
        if entry.kind in ENDS or entry.kind is EntryKind.ABSORBED:
            if entry.sequence in ended:
                before = ended[entry.sequence].value
                return Ledger(), f"{describe_message(entry)} ended as {entry.kind.value} after it had ended as {before}"
            if entry.sequence not in in_flight:
                return Ledger(), f"{describe_message(entry)} ended as {entry.kind.value} but was never sent"
            in_flight.remove(entry.sequence)
            ended[entry.sequence] = entry.kind
    ends = Counter(ENDS[kind] for kind in ended.values() if kind in ENDS) + settled
    waiting = len(in_flight) + absorbed - settled.total()
    return Ledger(sent=len(in_flight) + len(ended), in_flight=waiting, **ends), ""


def _settled_counts(entry: Entry) -> dict[str, int]:
    """Return the outcome and the count that a `SETTLED` history entry records. Such an entry describes a group of
    messages that a reduce operation merged.
    """
    count, _, end = entry.detail.partition(" ")
    return {ENDS[EntryKind(end)]: int(count)}


def exactly_once(history: History, *, job: str, count: int) -> CheckResult:
    """Check that a job sent all `count` of its messages, and that the result of each was delivered exactly once.

    If a reduction combined several messages into one result, all those messages count as delivered when that result is
    delivered.
    """
    kinds = [EntryKind.DELIVERED]
    absorbed = sum(1 for _ in job_entries(history, job, EntryKind.ABSORBED))
    settled = map(_settled_counts, job_entries(history, job, EntryKind.SETTLED))
    if absorbed and sum(counts.get("delivered", 0) for counts in settled) == absorbed:
        kinds.append(EntryKind.ABSORBED)
    delivered = Counter(entry.sequence for entry in job_entries(history, job, *kinds))
    duplicated = [sequence for sequence, times in delivered.items() if times > 1]
    if duplicated:
        return broken(f"{job}: delivered more than once: {format_examples(duplicated)}")
    sent = {entry.sequence for entry in job_entries(history, job, EntryKind.SENT)}
    never_sent = [sequence for sequence in delivered if sequence not in sent]
    if never_sent:
        return broken(f"{job}: delivered but never sent: {format_examples(never_sent)}")
    missing = sorted(sent - delivered.keys())
    if missing:
        ends = {entry.sequence: entry.kind.value for entry in job_entries(history, job, *ENDS)}
        outcomes = Counter(ends.get(sequence, "still in flight at the end") for sequence in missing)
        summary = ", ".join(f"{times} {outcome}" for outcome, times in outcomes.items())
        errors = (entry.detail for entry in job_entries(history, job, EntryKind.FAILED) if entry.detail)
        first_error = next((f"; the first failed with {first_error}" for first_error in errors), "")
        return broken(
            f"{job}: of {len(sent)} sent, {len(missing)} were not delivered ({summary}): "
            f"{format_examples(missing)}{first_error}"
        )
    if len(sent) != count:
        return broken(f"{job}: {len(sent)} of its {count} messages were sent when the run ended")
    return holds(f"{job}: {count} sent, each delivered once")


def results(history: History, *, job: str, expected: Sequence[bytes]) -> CheckResult:
    """Check that the caller received the expected results, in any order."""
    received = history.results.get(job)
    if received is None:
        return inconclusive(f"{job}: its results were not kept")
    missing, unexpected = Counter(expected) - Counter(received), Counter(received) - Counter(expected)
    if missing or unexpected:
        parts = [f"missing {format_examples(list(missing))}"] if missing else []
        parts += [f"unexpected {format_examples(list(unexpected))}"] if unexpected else []
        return broken(f"{job}: {' and '.join(parts)}, of {len(expected)} expected")
    return holds(f"{job}: all {len(expected)} as expected")


def in_order(history: History, *, job: str) -> CheckResult:
    """Check that results arrived in the order in which their messages were sent. Gaps are allowed."""
    delivered = list(job_entries(history, job, EntryKind.DELIVERED))
    for previous, entry in pairwise(delivered):
        if entry.sequence <= previous.sequence:
            return broken(f"{describe_message(entry)} was delivered after message {previous.sequence}")
    if len(delivered) < 2:
        return inconclusive(f"{job}: {len(delivered)} delivered, too few to check the order")
    return holds(f"{job}: {len(delivered)} delivered in the order sent")


def bounded(history: History, *, job: str, limit: int) -> CheckResult:
    """Check that no more than `limit` messages were ever in flight."""
    peak_at, peak = max(_in_flight_levels(history, job), key=lambda level: level[1], default=(0, 0))
    if peak == 0:
        return inconclusive(f"{job}: nothing was sent")
    explanation = f"{job}: at most {peak} in flight, at {format_seconds(peak_at)}; the limit is {limit}"
    return broken(explanation) if peak > limit else holds(explanation)


def drained(history: History, *, job: str, within_ns: int | None, after: str | None) -> CheckResult:
    """Check that a job reaches a state in which none of its messages are in flight.

    By default, the job must have no messages in flight at the end of the run. If `within_ns` is given, that state must
    be reached at most `within_ns` nanoseconds after the end of the script step named by `after`. The check ignores the
    time before the job sends its first message, even though no messages are in flight then.
    """
    levels = list(_in_flight_levels(history, job))
    if not levels:
        return inconclusive(f"{job}: nothing was sent")
    if within_ns is None and after is None:
        remaining = levels[-1][1]
        if remaining:
            return broken(f"{job}: {remaining} still in flight at the end, {format_seconds(history.end_ns)}")
        return holds(f"{job}: nothing in flight since {format_seconds(levels[-1][0])}")
    window = window_after(history, within_ns, after)
    if window is None:
        return inconclusive(f"{job}: step {after} never ran")
    start = max(window.start, levels[0][0])  # before that, there was nothing to drain
    before = [level for time_ns, level in levels if time_ns <= start]
    samples = [(start, before[-1]), *((time_ns, level) for time_ns, level in levels if time_ns > start)]
    samples = [(time_ns, level) for time_ns, level in samples if time_ns <= window.end]
    if empty := [time_ns for time_ns, level in samples if level == 0]:
        return holds(f"{job}: nothing in flight at {format_seconds(empty[0])}")
    return missed_deadline(f"{job}: always had messages in flight", window, history)


def latency(
    history: History, *, job: str, p50_ns: int | None, p99_ns: int | None, outside: Sequence[str] = ()
) -> CheckResult:
    """Check that a job's median and 99th-percentile latencies are within the given limits.

    Percentiles are computed by the nearest-rank method. The argument `outside` lists faults, and the check ignores
    messages that were in flight during any of those faults.
    """
    faults = [interval for step in outside for interval in history.active.get(step, ())]
    spans = message_spans(history, job, EntryKind.DELIVERED)
    times = durations_outside(spans, faults)
    detail = f"{len(times)} of {len(spans)} messages" + (" outside the faults" if outside else "")
    needed = 100 if p99_ns is not None else 2
    if len(times) < needed:
        return inconclusive(f"{job}: only {detail}; {needed} are needed")
    parts, is_exceeded = [], False
    for label, percent, limit in (("p50", 50, p50_ns), ("p99", 99, p99_ns)):
        if limit is not None:
            value = percentile(times, percent)
            parts.append(f"{label} {format_ms(value)} (limit {format_duration(limit)})")
            is_exceeded = is_exceeded or value > limit
    explanation = f"{job}: {', '.join(parts)} over {detail}"
    return broken(explanation) if is_exceeded else holds(explanation)


# -- instances --------------------------------------------------------------------------------------------------------


def registered(history: History, *, sizes: Mapping[str, int], within_ns: int, after: str | None) -> CheckResult:
    """Check that all instances of the given servers are running and registered in etcd at the same moment.

    The instances must all be registered within `within_ns` nanoseconds of the end of the script step named by `after`.
    A crashed instance does not count as registered, even if its record is still in etcd.
    """
    window = window_after(history, within_ns, after)
    if window is None:
        return inconclusive(f"step {after} never ran")
    live: set[tuple[str, str, str]] = set()
    entries = deque(entry for entry in history.entries if entry.kind in _REGISTRATION_EVENTS)
    for time_ns in [window.start, *(entry.at for entry in entries if window.start < entry.at <= window.end)]:
        while entries and entries[0].at <= time_ns:
            _update_live_instances(entries.popleft(), live)
        running = Counter(server for server, _ in {(server, instance) for server, instance, _ in live})
        missing = {server: size - running[server] for server, size in sizes.items() if running[server] < size}
        if not missing:
            since = f", {format_ms(time_ns - window.start)} after {after or 'the start'}"
            return holds(f"all of {', '.join(sizes)} at {format_seconds(time_ns)}{since}")
    summary = ", ".join(f"{count} of {sizes[server]} of {server}" for server, count in missing.items())
    return missed_deadline(f"not registered: {summary}", window, history)


_REGISTRATION_EVENTS = (
    *(EntryKind.REGISTERED, EntryKind.DEREGISTERED, EntryKind.LEASE_EXPIRED),
    *(EntryKind.CRASHED, EntryKind.STOPPED),
)


def _update_live_instances(entry: Entry, live: set[tuple[str, str, str]]) -> None:
    """Update the set of running, registered server instances (`live`) for one history entry. The kind of the entry is
    one of those in `_REGISTRATION_EVENTS`.
    """
    incarnation = (entry.server, entry.instance, entry.detail)
    if entry.kind is EntryKind.REGISTERED:
        live.add(incarnation)
    elif entry.kind in (EntryKind.DEREGISTERED, EntryKind.LEASE_EXPIRED):
        live.discard(incarnation)
    else:
        live.difference_update({item for item in live if item[:2] == incarnation[:2]})


def no_orphans(history: History) -> CheckResult:
    """Check that no resources are left open at the end of the run."""
    if history.left_open is None:
        return inconclusive("open resources were not recorded")
    if history.left_open:
        return broken(f"{len(history.left_open)} left open: {format_examples(history.left_open)}")
    return holds("nothing was left open")


def one_holder(history: History, *, server: str, fenced: bool = False) -> CheckResult:
    """Check that each of a server's election terms has one leader, and that no leader acts after its successor is
    elected.

    If `fenced` is true, also check that no worker accepts work from an old leader after that worker has accepted work
    from a newer leader.
    """
    latest, leaders, actions = 0, dict[int, str](), 0
    accepted_terms: dict[str, int] = {}
    for entry in history.entries:
        if fenced and entry.server == server and entry.kind is EntryKind.OBEYED:
            term, previous_term = int(entry.detail), accepted_terms.get(entry.instance, 0)
            if term < previous_term:
                accepted = f"accepted work from a leader of term {term} at {format_seconds(entry.at)}"
                return broken(f"{server}: {entry.instance} {accepted}, after one of term {previous_term}")
            accepted_terms[entry.instance] = term
        if entry.server != server or entry.kind not in (EntryKind.ELECTED, EntryKind.LED):
            continue
        term = int(entry.detail)
        leader = f"{entry.instance} of term {term}"
        if leaders.setdefault(term, entry.instance) != entry.instance:
            return broken(f"{server}: {leader} at {format_seconds(entry.at)}; that term is {leaders[term]}'s")
        if term < latest:
            action = "acted" if entry.kind is EntryKind.LED else "was elected"
            successor = f"{leaders[latest]} had been elected in term {latest}"
            return broken(f"{server}: {leader} {action} at {format_seconds(entry.at)}, after {successor}")
        latest = term
        actions += entry.kind is EntryKind.LED
    if not actions:
        return inconclusive(f"{server}: no instance acted as its leader")
    return holds(f"{server}: {actions} actions by {len(leaders)} leaders, each within its own term")


# -- stores -----------------------------------------------------------------------------------------------------------


def store_linearizable(history: History, *, use: str) -> CheckResult:
    """Check that the operations observed by the store's clients are linearizable."""
    operations = history.operations.get(use, ())
    ended = sum(operation.returned is not None for operation in operations)
    summary = f"{use}: {ended} operations, and {len(operations) - ended} with an unknown outcome"
    if ended < 10 or not any(operation.kind == "get" and operation.returned is not None for operation in operations):
        return inconclusive(f"{summary}: too few to decide")
    finding = linearizable(operations, clock_error=5_000_000)  # the store counts a ttl in whole milliseconds
    if finding.holds:
        return holds(summary)
    detail = f"key {finding.key!r}" + (f", at or after {_describe_operation(finding.last)}" if finding.last else "")
    if finding.holds is None:
        return inconclusive(f"{summary}: the search gave up at {detail}")
    return broken(f"{summary}: no order of operations explains the results for {detail}")


def _describe_operation(operation: Operation) -> str:
    end = "?" if operation.returned is None else format_seconds(operation.returned)
    call = f"{operation.kind} {operation.value!r:.80} -> {operation.result!r:.80}"
    return f"{call} of {operation.client} ({format_seconds(operation.called)} to {end})"


# -- expected events and faults ---------------------------------------------------------------------------------------


def sometimes(expected_event: ExpectedEvent, history: History) -> CheckResult:
    """Check that an event that the scenario expects occurred at least once.

    If the event never occurred, the result is inconclusive, because the run did not exercise the situation that the
    scenario is meant to test.
    """
    name = f"sometimes {_describe_event(expected_event)}"
    seen = _occurrences(expected_event, history)
    if not seen:
        return inconclusive("the event never occurred", check=name)
    return holds(_describe_occurrences(seen), check=name)


def never(expected_event: ExpectedEvent, history: History) -> CheckResult:
    name = f"never {_describe_event(expected_event)}"
    seen = _occurrences(expected_event, history)
    if not seen:
        return holds("the event did not occur", check=name)
    subject = describe_message(seen[0]) if seen[0].job else seen[0].instance or seen[0].server
    return broken(f"{_describe_occurrences(seen)}: {subject}", check=name)


def faults_had_effect(steps: Sequence[str], history: History) -> CheckResult:
    """Check that every scripted fault was injected and affected at least one network frame, process or request."""
    ineffective = [f"{step} never ran" for step in steps if step not in history.active]
    ineffective += [
        f"{step} had no effect" for step in steps if step in history.active and not history.touched.get(step)
    ]
    if ineffective:
        return inconclusive(", ".join(ineffective), check="faults must-bite")
    return holds(", ".join(f"{step} affected {history.touched[step]}" for step in steps), check="faults must-bite")


def random_faults_had_effect(steps: Sequence[str], history: History) -> CheckResult:
    """Check that at least one random fault affected a frame, process or request."""
    effective = [step for step in steps if history.touched.get(step)]
    explanation = f"{len(effective)} of {len(steps)} random faults had an effect"
    return (
        holds(explanation, check="chaos must-bite") if effective else inconclusive(explanation, check="chaos must-bite")
    )


def _occurrences(expected_event: ExpectedEvent, history: History) -> list[Entry]:
    kind = EntryKind(expected_event.kind)
    during = history.active.get(expected_event.during, ()) if expected_event.during is not None else None
    return [
        entry
        for entry in history.entries
        if entry.kind is kind
        and expected_event.server in (None, entry.server)
        and expected_event.name in (None, entry.detail)
        and (expected_event.job is None or belongs_to_job(entry.job, expected_event.job))
        and (during is None or any(interval.start <= entry.at <= interval.end for interval in during))
    ]


# -- helpers ----------------------------------------------------------------------------------------------------------


def _in_flight_levels(history: History, job: str) -> Iterator[tuple[int, int]]:
    """Yield a (time, count) pair each time that the number of the job's messages in flight changes. A message stops
    counting as in flight once a reduce operation has merged it into a partial result.
    """
    in_flight: set[int] = set()
    for entry in job_entries(history, job, EntryKind.SENT, EntryKind.ABSORBED, *ENDS):
        if entry.kind is EntryKind.SENT:
            in_flight.add(entry.sequence)
        else:
            in_flight.discard(entry.sequence)
        yield entry.at, len(in_flight)


def _describe_event(expected_event: ExpectedEvent) -> str:
    filters = {name: getattr(expected_event, name) for name in ("server", "job", "name", "during")}
    parts = [f"{name} {value}" for name, value in filters.items() if value is not None]
    return " ".join([expected_event.kind, *parts])


def _describe_occurrences(seen: Sequence[Entry]) -> str:
    return f"seen {'once' if len(seen) == 1 else f'{len(seen)} times'}, first at {format_seconds(seen[0].at)}"
