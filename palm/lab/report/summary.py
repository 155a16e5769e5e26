"""Summarizes a run in sentences: its processes, its faults, their consequences and the outcome."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple, Sequence

from palm.core.route import Branching, Route
from palm.scenario import actions
from palm.scenario.actions.links import SERVICE_CUT_TEXT, Cut, Heal, Reset
from palm.scenario.actions.processes import Cancel, Crash, MarkFault, Scale
from palm.scenario.actions.services import Intercept
from palm.scenario.checks.checkers import Verdict
from palm.scenario.run.frame_log import FrameLog
from palm.scenario.run.simulation import Result
from palm.scenario.scenario import Scenario
from palm.scenario.script import Step
from palm.scenario.service_links import services_in
from palm.scenario.units import format_seconds
from palm.sim.history import ENDS, EntryKind, History, Interval
from palm.sim.network import Ends
from palm.sim.repeats import describe_repeats

MAX_UNPLANNED_EVENTS = 40
"""The maximum number of unplanned events, such as crashes or expired leases, that the report's summary lists
individually.
"""


class Sentence(NamedTuple):
    """One sentence of the report's summary, together with the simulated time and the message that the sentence refers
    to.
    """

    at: int
    text: str
    highlight: str = ""
    """How the sentence is highlighted: "fault", "bad", or "" for no highlighting."""
    end_ns: int | None = None
    """The end of the period that the sentence describes, or None if it describes a single point in time."""
    message: tuple[str, int] | None = None
    """The message that the sentence describes, as (job, sequence number), or None."""


def summarize(scenario: Scenario, result: Result, frame_log: FrameLog) -> list[Sentence]:
    """Return the sentences that summarize a simulation, in chronological order and ending with the results of its
    checks.
    """
    history = result.history
    middle = [
        *_faults(scenario, history, frame_log),
        *_unplanned_events(scenario, history, frame_log),
        *_jobs(scenario, history),
    ]
    if result.repeated:
        middle.append(Sentence(history.end_ns, f"{describe_repeats(result.repeated)}."))
    if result.total_failure:
        middle.append(Sentence(history.end_ns, f"Warning: {result.total_failure}.", "bad"))
    middle += [Sentence(history.end_ns, f"Note: {note}.") for note in result.notes]
    return [_describe_setup(scenario), *sorted(middle, key=lambda line: line.at), *_verdicts(result)]


def _describe_setup(scenario: Scenario) -> Sentence:
    servers = ", ".join(
        f"{_count(len(server.machines), 'instance')} of {name}" for name, server in scenario.world.servers.items()
    )
    jobs = "; ".join(
        f"{job.client} sends {_count(job.messages.count, 'message')} of {job.id} to {_route(job.route)}"
        for job in scenario.load
    )
    return Sentence(0, f"The cluster has {servers}." + (f" {jobs}." if jobs else ""))


def _route(route: Route) -> str:
    stages = ", ".join(map(str, route))
    return f"{stages} (in branches)" if isinstance(route, Branching) else stages


# -- faults -----------------------------------------------------------------------------------------------------------


def _faults(scenario: Scenario, history: History, frame_log: FrameLog) -> Iterator[Sentence]:
    for step in scenario.script:
        for interval in history.active.get(step.id, ()):
            text = describe_fault(step, history, frame_log) + _describe_consequences(history, interval)
            yield Sentence(interval.start, text, "fault", interval.end)


def describe_fault(step: Step, history: History, frame_log: FrameLog) -> str:
    """Describe what a step of the fault script did, for how long, and what it affected. It must have run."""
    intervals = history.active[step.id]
    begin, end = intervals[0].start, intervals[-1].end
    died = isinstance(step.action, Crash) and step.action.memory == "lost"
    down = ", and was down" if died else ""
    duration = f"{down} for {format_seconds(end - begin)}" if end > begin else ""
    affected = history.touched.get(step.id, 0)
    is_service_cut = isinstance(step.action, Cut) and services_in(step.action.link)
    report_text = SERVICE_CUT_TEXT if is_service_cut else step.action.report_text
    action = report_text.template.format(_describe_target(step.action, frame_log.targets.get(step.id, ()), affected))
    effect = f": {_count(affected, report_text.singular, report_text.plural)}" if report_text.singular else ""
    effect = effect if affected else "; it had no effect"
    return f"At {format_seconds(begin)} {action}{duration} ({step.id}){effect}."


def _describe_target(action: actions.Action, targets: Sequence[str], affected: int) -> str:
    """Describe the target of an injected fault, such as a job, a server or a client."""
    match action:
        case Cancel(job=name) | Scale(server=name) | MarkFault(name=name):
            return name
        case Intercept(effect=text):
            return repr(text)
        case _ if isinstance(action, actions.ServiceFault):
            return action.service
        case _ if isinstance(action, actions.ClientFault):
            return action.client
        case _ if isinstance(action, actions.JournalFault):
            return "the journal"
        case Heal(link=None):
            return "all links"
        case _ if isinstance(action, actions.LinkFault | Reset | Heal) and action.link is not None:
            return _link(action.link)
    # If a script step had an effect without targeting any server instance, it must have targeted the registry.
    return ", ".join(targets) or ("the registry" if affected else "no process")


def _link(ends: Ends) -> str:
    return f"{ends.src} {'<->' if ends.both else '->'} {ends.dst}"


def _describe_consequences(history: History, interval: Interval) -> str:
    """Describe what happened while a fault was active."""
    entries = [entry for entry in history.entries if interval.start <= entry.at <= interval.end]
    entries = entries if interval.end > interval.start else []
    counts = Counter(entry.kind for entry in entries)
    expired = dict.fromkeys(entry.instance for entry in entries if entry.kind is EntryKind.LEASE_EXPIRED)
    parts = []
    if counts[EntryKind.REDELIVERED]:
        parts.append(f"{_count(counts[EntryKind.REDELIVERED], 'message was', 'messages were')} sent again")
    if expired:
        parts.append(f"the registry dropped {', '.join(expired)}")
    if counts[EntryKind.REMEMBERED]:
        parts.append(f"{_count(counts[EntryKind.REMEMBERED], 'answer')} came from the deduplication table")
    parts += [
        f"{_count(counts[kind], 'message')} ended as {kind.value}"
        for kind in ENDS
        if kind is not EntryKind.DELIVERED and counts[kind]
    ]
    return f" Meanwhile {', '.join(parts)}." if parts else ""


# -- unscripted events ------------------------------------------------------------------------------------------------

_UNPLANNED_EVENTS = {
    EntryKind.CRASHED: ("{} crashed", "bad"),
    EntryKind.STOPPED: ("{} shut down gracefully", ""),
    EntryKind.LEASE_EXPIRED: ("the lease of {} expired, so it receives no more messages", "bad"),
    EntryKind.ELECTED: ("{} was elected leader of its server", ""),
    EntryKind.DEPOSED: ("{} is no longer the leader", ""),
}


def _unplanned_events(scenario: Scenario, history: History, frame_log: FrameLog) -> Iterator[Sentence]:
    scripted = {
        (interval.start, instance)
        for step in scenario.script
        for interval in history.active.get(step.id, ())
        for instance in frame_log.targets.get(step.id, ())
    }
    entries = [
        entry
        for entry in history.entries
        if entry.kind in _UNPLANNED_EVENTS
        and not (entry.kind is EntryKind.CRASHED and (entry.at, entry.instance) in scripted)
    ]
    served = {entry.detail for entry in history.entries if entry.kind is EntryKind.REGISTERED}
    for entry in entries[:MAX_UNPLANNED_EVENTS]:
        template, highlight = _UNPLANNED_EVENTS[entry.kind]
        if entry.kind is EntryKind.STOPPED and entry.detail not in served:
            template, highlight = "{} exited without serving because it could not register", "bad"
        yield Sentence(entry.at, f"At {format_seconds(entry.at)} {template.format(entry.instance)}.", highlight)
    if len(entries) > MAX_UNPLANNED_EVENTS:
        rest = entries[MAX_UNPLANNED_EVENTS:]
        kinds = ", ".join(f"{count} x {kind.value}" for kind, count in Counter(entry.kind for entry in rest).items())
        yield Sentence(rest[0].at, f"Further events, not listed individually: {kinds}.", end_ns=rest[-1].at)


# -- the outcome ------------------------------------------------------------------------------------------------------


def _jobs(scenario: Scenario, history: History) -> Iterator[Sentence]:
    for name in (name for job in scenario.load for name in job.client_job_names):
        sent: dict[int, int] = {}
        slowest, max_ns, last, ended = -1, -1, 0, Counter[EntryKind]()
        for entry in history.entries:
            if entry.job != name:
                continue
            if entry.kind is EntryKind.SENT:
                sent[entry.sequence] = entry.at
            elif entry.kind in ENDS:
                ended[entry.kind] += 1
                last = entry.at
                elapsed_ns = entry.at - sent.get(entry.sequence, entry.at)
                if elapsed_ns > max_ns:
                    slowest, max_ns = entry.sequence, elapsed_ns
        in_flight = len(sent) - sum(ended.values())
        counts = [f"{count:,} {kind.value}" for kind, count in ended.items()]
        counts += [f"{in_flight:,} still in flight"] if in_flight else []
        text = f"Of {_count(len(sent), 'message')} of {name}, {', '.join(counts) or 'none was sent'}"
        text += f"; the last ended at {format_seconds(last)}." if ended else "."
        yield Sentence(last, text, "bad" if in_flight or len(ended) > (EntryKind.DELIVERED in ended) else "")
        if slowest >= 0:
            text = f"The slowest message of {name} was number {slowest}: {format_seconds(max_ns)} from start to finish."
            yield Sentence(sent.get(slowest, 0), text, message=(name, slowest))


def _verdicts(result: Result) -> list[Sentence]:
    end = result.history.end_ns
    failed = [check for check in result.checks if check.verdict is not Verdict.HOLDS]
    if not failed:
        return [Sentence(end, f"All {len(result.checks)} checks hold.")]
    marks = {Verdict.BROKEN: "bad"}
    return [
        Sentence(end, f"{result.check} is {result.verdict.value}: {result.why}.", marks.get(result.verdict, ""))
        for result in failed
    ]


def _count(number: int, singular: str, plural: str = "") -> str:
    return f"{number:,} {singular if number == 1 else plural or f'{singular}s'}"
