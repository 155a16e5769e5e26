"""Checks that read the recorded events of a scenario run and report whether a property holds, is violated or cannot be
decided.

The checks do not depend on the simulator or on scenario files, so they also work for runs on real processes. The module
`palm.scenario.checks.judge` calls the checks that a scenario asks for.
"""

from __future__ import annotations

from collections import Counter
from typing import Iterator, Mapping, Sequence

from palm.observe.ledger import Ledger
from palm.scenario.checks.verdict import CheckResult as CheckResult
from palm.scenario.checks.verdict import Verdict as Verdict
from palm.scenario.checks.verdict import broken as _broken
from palm.scenario.checks.verdict import holds as _holds
from palm.scenario.checks.verdict import late as _late
from palm.scenario.checks.verdict import message as _message
from palm.scenario.checks.verdict import ms as _ms
from palm.scenario.checks.verdict import of as _of
from palm.scenario.checks.verdict import some as _some
from palm.scenario.checks.verdict import unclear as _unclear
from palm.scenario.checks.verdict import window as _window
from palm.scenario.expectations import Sighting
from palm.scenario.units import moment, show_duration
from palm.sim.history import ENDS, Entry, EntryKind, History, Interval, belongs_to_job
from palm.sim.linearizable import Operation, linearizable

# -- messages ---------------------------------------------------------------------------------------------------------


def conserved(history: History, *, jobs: Sequence[str]) -> CheckResult:
    """Check that every message is accounted for.

    Each sent message must have at most one outcome, a message that was never sent must have none, and the clients' own
    message counts must agree with the recorded events.
    """
    name = "conserved"
    said = []
    for job in jobs:
        tally, problem = _tally(history, job)
        said.append(f"{job}: {tally}")
        if problem:
            return _broken(name, f"{job}: {problem}")
        counted = history.counts.get(job)
        if counted is not None and not counted.adds_up:
            return _broken(name, f"{job}: the client's ledger does not add up: {counted}")
        if counted is not None and counted != tally:
            return _broken(name, f"{job}: the client counted {counted}, but the events say {tally}")
        if counted is None and tally.sent:
            return _unclear(name, f"{job}: the client's own ledger was not recorded")
    if not any(entry.kind is EntryKind.SENT for entry in history.entries):
        return _unclear(name, "nothing was sent")
    return _holds(name, "; ".join(said))


def _tally(history: History, job: str) -> tuple[Ledger, str]:
    """Count a job's messages by outcome, using the recorded events.

    Returns the counts and a description of the first inconsistency in the events, which is "" if there is none.
    """
    open_: set[int] = set()
    ended: dict[int, EntryKind] = {}
    absorbed, settled = 0, Counter[str]()
    for entry in history.entries:
        if entry.job != job:
            continue
        if entry.kind is EntryKind.ABSORBED:
            absorbed += 1
        elif entry.kind is EntryKind.SETTLED:
            settled.update(_settled(entry))
            if settled.total() > absorbed:
                return Ledger(), f"{settled.total()} absorbed messages have ended, and only {absorbed} were absorbed"
        if entry.kind is EntryKind.SENT:
            if entry.sequence in open_ or entry.sequence in ended:
                return Ledger(), f"{_message(entry)} was sent as new twice"
            open_.add(entry.sequence)
        if entry.kind in ENDS or entry.kind is EntryKind.ABSORBED:
            if entry.sequence in ended:
                before = ended[entry.sequence].value
                return Ledger(), f"{_message(entry)} ended as {entry.kind.value} after it had ended as {before}"
            if entry.sequence not in open_:
                return Ledger(), f"{_message(entry)} ended as {entry.kind.value} but was never sent"
            open_.remove(entry.sequence)
            ended[entry.sequence] = entry.kind
    ends = Counter(ENDS[kind] for kind in ended.values() if kind in ENDS)
    ends.update(settled)
    waiting = len(open_) + absorbed - settled.total()
    return Ledger(sent=len(open_) + len(ended), in_flight=waiting, **ends), ""


def _settled(entry: Entry) -> dict[str, int]:
    """Count the messages that were merged into a reduction's result, by outcome."""
    count, _, end = entry.detail.partition(" ")
    return {ENDS[EntryKind(end)]: int(count)}


def exactly_once(history: History, *, job: str, count: int) -> CheckResult:
    """Check that a job sent all `count` of its messages, and that the result of each was delivered exactly once.

    If a reduction combined several messages into one result, they all count as delivered when that result is delivered.
    """
    name = "exactly-once"
    kinds = [EntryKind.DELIVERED]
    absorbed = sum(1 for _ in _of(history, job, EntryKind.ABSORBED))
    settled = Counter[str]()
    for entry in _of(history, job, EntryKind.SETTLED):
        settled.update(_settled(entry))
    if absorbed and settled["delivered"] == absorbed:
        kinds.append(EntryKind.ABSORBED)
    delivered = Counter(entry.sequence for entry in _of(history, job, *kinds))
    twice = [sequence for sequence, times in delivered.items() if times > 1]
    if twice:
        return _broken(name, f"{job}: delivered more than once: {_some(twice)}")
    sent = {entry.sequence for entry in _of(history, job, EntryKind.SENT)}
    invented = [sequence for sequence in delivered if sequence not in sent]
    if invented:
        return _broken(name, f"{job}: delivered but never sent: {_some(invented)}")
    missing = sorted(sent - delivered.keys())
    if missing:
        ends = {entry.sequence: entry.kind.value for entry in _of(history, job, *ENDS)}
        fates = Counter(ends.get(sequence, "still in flight at the end") for sequence in missing)
        said = ", ".join(f"{times} {fate}" for fate, times in fates.items())
        whys = (entry.detail for entry in _of(history, job, EntryKind.FAILED) if entry.detail)
        why = next((f"; the first failed with {why}" for why in whys), "")
        return _broken(
            name, f"{job}: of {len(sent)} sent, {len(missing)} were not delivered ({said}): {_some(missing)}{why}"
        )
    if len(sent) != count:
        return _broken(name, f"{job}: {len(sent)} of its {count} messages were sent when the run ended")
    return _holds(name, f"{job}: {count} sent, each delivered once")


def results(history: History, *, job: str, expected: Sequence[bytes]) -> CheckResult:
    """Check that the caller received the expected results, in any order."""
    name = "results"
    got = history.results.get(job)
    if got is None:
        return _unclear(name, f"{job}: its results were not kept")
    missing, beyond = Counter(expected) - Counter(got), Counter(got) - Counter(expected)
    if missing or beyond:
        said = [f"missing {_some(list(missing))}"] if missing else []
        said += [f"unexpected {_some(list(beyond))}"] if beyond else []
        return _broken(name, f"{job}: {' and '.join(said)}, of {len(expected)} expected")
    return _holds(name, f"{job}: all {len(expected)} as expected")


def in_order(history: History, *, job: str) -> CheckResult:
    """Check that results arrived in the order in which their messages were sent. Gaps are allowed."""
    highest = -1
    seen = 0
    for entry in _of(history, job, EntryKind.DELIVERED):
        if entry.sequence <= highest:
            return _broken("in-order", f"{_message(entry)} was delivered after message {highest}")
        highest = entry.sequence
        seen += 1
    if seen < 2:
        return _unclear("in-order", f"{job}: {seen} delivered, too few to check the order")
    return _holds("in-order", f"{job}: {seen} delivered in the order sent")


def bounded(history: History, *, job: str, limit: int) -> CheckResult:
    """Check that no more than `limit` messages were ever in flight."""
    most, most_at = 0, 0
    for then, in_flight in _in_flight(history, job):
        if in_flight > most:
            most, most_at = in_flight, then
    if most == 0:
        return _unclear("bounded", f"{job}: nothing was sent")
    why = f"{job}: at most {most} in flight, at {moment(most_at)}; the limit is {limit}"
    return _broken("bounded", why) if most > limit else _holds("bounded", why)


def drained(history: History, *, job: str, within_ns: int | None, after: str | None) -> CheckResult:
    """Check that a job reaches a state in which none of its messages are in flight.

    By default, the job must have no messages in flight at the end of the run. If `within_ns` is given, that state must
    be reached at most `within_ns` nanoseconds after the end of the script step named by `after`. The time before the
    job sends its first message does not count as reaching that state.
    """
    name = "drained"
    levels = list(_in_flight(history, job))
    if not levels:
        return _unclear(name, f"{job}: nothing was sent")
    if within_ns is None and after is None:
        left = levels[-1][1]
        if left:
            return _broken(name, f"{job}: {left} still in flight at the end, {moment(history.end_ns)}")
        return _holds(name, f"{job}: nothing in flight since {moment(levels[-1][0])}")
    window = _window(history, within_ns, after)
    if window is None:
        return _unclear(name, f"{job}: step {after} never ran")
    start = max(window.start, levels[0][0])  # before that, there was nothing to drain
    before = [level for then, level in levels if then <= start]
    moments = [(start, before[-1]), *((then, level) for then, level in levels if then > start)]
    moments = [(then, level) for then, level in moments if then <= window.end]
    if empty := [then for then, level in moments if level == 0]:
        return _holds(name, f"{job}: nothing in flight at {moment(empty[0])}")
    return _late(name, f"{job}: never without messages in flight", window, history)


def latency(
    history: History, *, job: str, p50_ns: int | None, p99_ns: int | None, outside: Sequence[str] = ()
) -> CheckResult:
    """Check that a job's median and 99th-percentile latencies are within the given limits.

    Percentiles are computed by the nearest-rank method. Messages that were in flight during one of the faults listed in
    `outside` are excluded.
    """
    name = "latency"
    sent = {entry.sequence: entry.at for entry in _of(history, job, EntryKind.SENT)}
    faults = [interval for step in outside for interval in history.active.get(step, ())]
    spans = [
        (sent[entry.sequence], entry.at) for entry in _of(history, job, EntryKind.DELIVERED) if entry.sequence in sent
    ]
    times = sorted(end - start for start, end in spans if not any(_touch(start, end, fault) for fault in faults))
    where = f"{len(times)} of {len(spans)} messages" + (" outside the faults" if outside else "")
    needed = 100 if p99_ns is not None else 2
    if len(times) < needed:
        return _unclear(name, f"{job}: only {where}; {needed} are needed to tell")
    said, late = [], False
    for label, percent, limit in (("p50", 50, p50_ns), ("p99", 99, p99_ns)):
        if limit is not None:
            value = times[(len(times) * percent + 99) // 100 - 1]
            said.append(f"{label} {_ms(value)} (limit {show_duration(limit)})")
            late = late or value > limit
    why = f"{job}: {', '.join(said)} over {where}"
    return _broken(name, why) if late else _holds(name, why)


# -- instances --------------------------------------------------------------------------------------------------------


def registered(history: History, *, sizes: Mapping[str, int], within_ns: int, after: str | None) -> CheckResult:
    """Check that all instances of the given servers are running and registered in etcd at the same moment.

    That moment must come at most `within_ns` nanoseconds after the end of the script step named by `after`. A crashed
    instance does not count as registered, even if its record is still in etcd.
    """
    name = "registered"
    window = _window(history, within_ns, after)
    if window is None:
        return _unclear(name, f"step {after} never ran")
    lives: set[tuple[str, str, str]] = set()
    then, at = window.start, 0
    entries = history.entries
    missing = dict(sizes)
    while True:
        changed = at == 0
        while at < len(entries) and entries[at].at <= then:
            changed = _count_lease(entries[at], lives) or changed
            at += 1
        if changed:
            there = Counter(server for server, _ in {(server, instance) for server, instance, _ in lives})
            missing = {server: size - there[server] for server, size in sizes.items() if there[server] < size}
        if not missing:
            since = f", {_ms(then - window.start)} after {after or 'the start'}"
            return _holds(name, f"all of {', '.join(sizes)} at {moment(then)}{since}")
        if at == len(entries) or entries[at].at > window.end:
            said = ", ".join(f"{count} of {sizes[server]} of {server}" for server, count in missing.items())
            return _late(name, f"not registered: {said}", window, history)
        then = entries[at].at


_OF_LEASES = (
    *(EntryKind.REGISTERED, EntryKind.DEREGISTERED, EntryKind.LEASE_EXPIRED),
    *(EntryKind.CRASHED, EntryKind.STOPPED),
)


def _count_lease(entry: Entry, lives: set[tuple[str, str, str]]) -> bool:
    """Update the set of running, registered server instances (`lives`) according to one recorded event.

    Returns whether the event was of a kind that can change the set.
    """
    if entry.kind not in _OF_LEASES:
        return False
    life = (entry.server, entry.instance, entry.detail)
    if entry.kind is EntryKind.REGISTERED:
        lives.add(life)
    elif entry.kind in (EntryKind.DEREGISTERED, EntryKind.LEASE_EXPIRED):
        lives.discard(life)
    else:
        lives.difference_update({one for one in lives if one[:2] == life[:2]})
    return True


def no_orphans(history: History) -> CheckResult:
    """Check that no resources are left open at the end of the run."""
    if history.left_open is None:
        return _unclear("no-orphans", "open resources were not recorded")
    if history.left_open:
        return _broken("no-orphans", f"{len(history.left_open)} left open: {_some(history.left_open)}")
    return _holds("no-orphans", "nothing was left open")


def one_holder(history: History, *, server: str, fenced: bool = False) -> CheckResult:
    """Check that each of a server's election terms has one leader, and that no leader acts after its successor is
    elected.

    If `fenced` is true, also check that no worker accepts work from an old leader once it has accepted work from a
    newer one.
    """
    name = "one-holder"
    latest, holders, acts = 0, dict[int, str](), 0
    obeyed: dict[str, int] = {}
    for entry in history.entries:
        if fenced and entry.server == server and entry.kind is EntryKind.OBEYED:
            term, before = int(entry.detail), obeyed.get(entry.instance, 0)
            if term < before:
                late = f"obeyed a leader of term {term} at {moment(entry.at)}"
                return _broken(name, f"{server}: {entry.instance} {late}, after one of term {before}")
            obeyed[entry.instance] = term
        if entry.server != server or entry.kind not in (EntryKind.ELECTED, EntryKind.LED):
            continue
        term = int(entry.detail)
        who = f"{entry.instance} of term {term}"
        if holders.setdefault(term, entry.instance) != entry.instance:
            return _broken(name, f"{server}: {who} at {moment(entry.at)}; that term is {holders[term]}'s")
        if term < latest:
            did = "acted" if entry.kind is EntryKind.LED else "was elected"
            later = f"{holders[latest]} had been elected in term {latest}"
            return _broken(name, f"{server}: {who} {did} at {moment(entry.at)}, after {later}")
        latest = term
        acts += entry.kind is EntryKind.LED
    if not acts:
        return _unclear(name, f"{server}: no instance acted as its leader")
    return _holds(name, f"{server}: {acts} actions by {len(holders)} leaders, each within its own term")


# -- stores -----------------------------------------------------------------------------------------------------------


def linear(history: History, *, use: str) -> CheckResult:
    """Check that the operations observed by the store's clients are linearizable."""
    name = "linearizable"
    operations = history.operations.get(use, ())
    ended = sum(one.returned is not None for one in operations)
    said = f"{use}: {ended} operations, and {len(operations) - ended} with an unknown outcome"
    if ended < 10 or not any(one.kind == "get" and one.returned is not None for one in operations):
        return _unclear(name, f"{said}: too few to tell")
    finding = linearizable(operations, clock_error=5_000_000)  # the store counts a ttl in whole milliseconds
    if finding.holds:
        return _holds(name, said)
    where = f"key {finding.key!r}" + (f", at or after {_operation(finding.last)}" if finding.last else "")
    if finding.holds is None:
        return _unclear(name, f"{said}: the search gave up at {where}")
    return _broken(name, f"{said}: no order of operations explains the results for {where}")


def _operation(one: Operation) -> str:
    end = "?" if one.returned is None else moment(one.returned)
    return f"{one.kind} {one.value!r:.80} -> {one.result!r:.80} of {one.client} ({moment(one.called)} to {end})"


# -- expected events and faults ---------------------------------------------------------------------------------------


def sometimes(sighting: Sighting, history: History) -> CheckResult:
    """Check that an event that the scenario expects occurred at least once.

    If the event never occurred, the result is inconclusive, because the run did not exercise the situation that the
    scenario is meant to test.
    """
    name = f"sometimes {_words(sighting)}"
    count, first = _seen(sighting, history)
    if first is None:
        return _unclear(name, "it was never seen")
    return _holds(name, f"seen {_times(count)}, first at {moment(first.at)}")


def never(sighting: Sighting, history: History) -> CheckResult:
    name = f"never {_words(sighting)}"
    count, first = _seen(sighting, history)
    if first is None:
        return _holds(name, "it was not seen")
    subject = _message(first) if first.job else first.instance or first.server
    return _broken(name, f"seen {_times(count)}, first at {moment(first.at)}: {subject}")


def must_bite(steps: Sequence[str], history: History) -> CheckResult:
    """Check that every scripted fault was injected and affected at least one network frame, process or request."""
    idle = [f"{step} never ran" for step in steps if step not in history.active]
    idle += [f"{step} touched nothing" for step in steps if step in history.active and not history.touched.get(step)]
    if idle:
        return _unclear("faults must-bite", ", ".join(idle))
    return _holds("faults must-bite", ", ".join(f"{step} touched {history.touched[step]}" for step in steps))


def chaos_must_bite(steps: Sequence[str], history: History) -> CheckResult:
    """Check that at least one random fault affected a frame, process or request."""
    bit = [step for step in steps if history.touched.get(step)]
    why = f"{len(bit)} of {len(steps)} random faults touched something"
    return _holds("chaos must-bite", why) if bit else _unclear("chaos must-bite", why)


def _seen(sighting: Sighting, history: History) -> tuple[int, Entry | None]:
    kind = EntryKind(sighting.seen)
    during = history.active.get(sighting.during, ()) if sighting.during is not None else None
    count, first = 0, None
    for entry in history.entries:
        if (
            entry.kind is kind
            and sighting.server in (None, entry.server)
            and sighting.name in (None, entry.detail)
            and (sighting.job is None or belongs_to_job(entry.job, sighting.job))
            and (during is None or any(_touch(entry.at, entry.at, interval) for interval in during))
        ):
            count += 1
            first = first or entry
    return count, first


# -- helpers ----------------------------------------------------------------------------------------------------------


def _in_flight(history: History, job: str) -> Iterator[tuple[int, int]]:
    """Yield the time and the number of messages in flight after each change. Messages that were merged by a reduction
    are not counted.
    """
    open_: set[int] = set()
    for entry in _of(history, job, EntryKind.SENT, EntryKind.ABSORBED, *ENDS):
        if entry.kind is EntryKind.SENT:
            open_.add(entry.sequence)
        else:
            open_.discard(entry.sequence)
        yield entry.at, len(open_)


def _touch(start: int, end: int, interval: Interval) -> bool:
    return start <= interval.end and end >= interval.start


def _words(sighting: Sighting) -> str:
    said = {name: getattr(sighting, name) for name in ("server", "job", "name", "during")}
    where = [f"{name} {value}" for name, value in said.items() if value is not None]
    return " ".join([sighting.seen, *where])


def _times(count: int) -> str:
    return "once" if count == 1 else f"{count} times"
