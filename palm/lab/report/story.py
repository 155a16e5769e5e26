"""Summarizes a run in sentences: its processes, its faults, their consequences and the outcome."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple, Sequence

from palm.core.route import Branching, Route
from palm.scenario import actions
from palm.scenario.actions.links import Heal, Reset
from palm.scenario.actions.processes import Cancel, Crash, Point, Scale
from palm.scenario.actions.services import Intercept
from palm.scenario.checks.checkers import Verdict
from palm.scenario.run.frame_log import FrameLog
from palm.scenario.run.simulation import Result
from palm.scenario.scenario import Scenario
from palm.scenario.script import Step
from palm.scenario.units import moment
from palm.sim.history import ENDS, Entry, EntryKind, History, Interval
from palm.sim.network import Ends

SURPRISES_MOST = 40
"""The maximum number of unplanned events, such as crashes or expired leases, that the report's summary lists
individually.
"""


class Sentence(NamedTuple):
    """One sentence of the report's summary, with the time and the message that it describes."""

    at: int
    text: str
    mark: str = ""
    """How the sentence is highlighted: "fault", "bad", or "" for no highlighting."""
    to: int | None = None
    """The end of the period that the sentence describes, or None if it describes a single point in time."""
    message: tuple[str, int] | None = None
    """The message that the sentence describes, as (job, sequence number), or None."""


def story(scenario: Scenario, result: Result, frame_log: FrameLog) -> list[Sentence]:
    """Return the sentences that summarize a simulation, in chronological order and ending with the results of its
    checks.
    """
    history = result.history
    middle = [
        *_faults(scenario, history, frame_log),
        *_surprises(scenario, history, frame_log),
        *_jobs(scenario, history),
    ]
    middle.sort(key=lambda line: line.at)
    return [_beginning(scenario), *middle, *_verdicts(result)]


def _beginning(scenario: Scenario) -> Sentence:
    servers = ", ".join(
        f"{_count(len(server.places), 'instance')} of {name}" for name, server in scenario.world.servers.items()
    )
    jobs = "; ".join(
        f"{job.client} sends {_count(job.messages.count, 'message')} of {job.id} to {_route(job.route)}"
        for job in scenario.load
    )
    return Sentence(0, f"There {'is' if servers.startswith('1 ') else 'are'} {servers}. {jobs}.")


def _route(route: Route) -> str:
    stages = ", ".join(map(str, route))
    return f"{stages} (in branches)" if isinstance(route, Branching) else stages


# -- faults -----------------------------------------------------------------------------------------------------------


def _faults(scenario: Scenario, history: History, frame_log: FrameLog) -> list[Sentence]:
    lines = []
    for step in scenario.script:
        for interval in history.active.get(step.id, ()):
            text = fault_words(step, history, frame_log) + _meanwhile(history, interval)
            lines.append(Sentence(interval.start, text, "fault", interval.end))
    return lines


def fault_words(step: Step, history: History, frame_log: FrameLog) -> str:
    """Describe what a step of the fault script did, for how long, and what it affected. Returns "" if the step never
    ran.
    """
    intervals = history.active.get(step.id, ())
    if not intervals:
        return ""
    begin, end = intervals[0].start, intervals[-1].end
    died = isinstance(step.action, Crash) and step.action.memory == "lost"
    down = ", and was down" if died else ""
    lasted = f"{down} for {moment(end - begin)}" if end > begin else ""
    touched = history.touched.get(step.id, 0)
    told = step.action.told
    what = told.done.format(_victim(step.action, frame_log.subjects.get(step.id, ()), touched))
    bite = f": {_count(touched, told.one, told.more)}" if told.one else ""
    bite = bite if touched else "; it touched nothing"
    return f"At {moment(begin)} {what}{lasted} ({step.id}){bite}."


def _victim(action: actions.Action, subjects: Sequence[str], touched: int) -> str:
    """Describe the target of an injected fault, such as a job, a server or a client."""
    match action:
        case Cancel(job=name) | Scale(server=name) | Point(name=name):
            return name
        case Intercept(effect=text):
            return repr(text)
        case _ if isinstance(action, actions.OnService):
            return action.service
        case _ if isinstance(action, actions.OnClient):
            return action.client
        case _ if isinstance(action, actions.OnJournal):
            return "the journal"
        case Heal(link=None):
            return "all links"
        case _ if isinstance(action, actions.OnLink | Reset | Heal) and action.link is not None:
            return _link(action.link)
    # If a script step had an effect without targeting any server instance, it must have targeted the registry.
    return ", ".join(subjects) or ("the registry" if touched else "nobody")


def _link(ends: Ends) -> str:
    return f"{ends.src} {'<->' if ends.both else '->'} {ends.dst}"


def _meanwhile(history: History, interval: Interval) -> str:
    """Describe what happened while a fault was active."""
    counts: Counter[EntryKind] = Counter()
    gone: dict[str, None] = {}
    if interval.end > interval.start:
        for entry in _between(history.entries, interval):
            counts[entry.kind] += 1
            if entry.kind is EntryKind.LEASE_EXPIRED:
                gone[entry.instance] = None
    said = []
    if counts[EntryKind.REDELIVERED]:
        said.append(f"{_count(counts[EntryKind.REDELIVERED], 'message was', 'messages were')} sent again")
    if gone:
        said.append(f"the registry dropped {', '.join(gone)}")
    if counts[EntryKind.REMEMBERED]:
        said.append(f"{_count(counts[EntryKind.REMEMBERED], 'answer')} came from the deduplication table")
    said += [
        f"{_count(counts[kind], 'message')} ended as {kind.value}"
        for kind in ENDS
        if kind is not EntryKind.DELIVERED and counts[kind]
    ]
    return f" Meanwhile {', '.join(said)}." if said else ""


def _between(entries: Sequence[Entry], interval: Interval) -> list[Entry]:
    return [entry for entry in entries if interval.start <= entry.at <= interval.end]


# -- unscripted events ------------------------------------------------------------------------------------------------

_SURPRISES = {
    EntryKind.CRASHED: ("{} died", "bad"),
    EntryKind.STOPPED: ("{} shut down gracefully", ""),
    EntryKind.LEASE_EXPIRED: ("the lease of {} expired, so it receives no more messages", "bad"),
    EntryKind.ELECTED: ("{} was elected leader of its server", ""),
    EntryKind.DEPOSED: ("{} is no longer the leader", ""),
}


def _surprises(scenario: Scenario, history: History, frame_log: FrameLog) -> list[Sentence]:
    done = {
        (interval.start, instance)
        for step in scenario.script
        for interval in history.active.get(step.id, ())
        for instance in frame_log.subjects.get(step.id, ())
    }
    found = [
        entry
        for entry in history.entries
        if entry.kind in _SURPRISES and not (entry.kind is EntryKind.CRASHED and (entry.at, entry.instance) in done)
    ]
    served = {entry.detail for entry in history.entries if entry.kind is EntryKind.REGISTERED}
    lines = []
    for entry in found[:SURPRISES_MOST]:
        words, mark = _SURPRISES[entry.kind]
        if entry.kind is EntryKind.STOPPED and entry.detail not in served:
            words, mark = "{} exited without serving because it could not register", "bad"
        lines.append(Sentence(entry.at, f"At {moment(entry.at)} {words.format(entry.instance)}.", mark))
    if len(found) > SURPRISES_MOST:
        rest = found[SURPRISES_MOST:]
        kinds = ", ".join(f"{count} x {kind.value}" for kind, count in Counter(one.kind for one in rest).items())
        lines.append(Sentence(rest[0].at, f"Further events, not listed individually: {kinds}.", to=rest[-1].at))
    return lines


# -- the outcome ------------------------------------------------------------------------------------------------------


def _jobs(scenario: Scenario, history: History) -> list[Sentence]:
    lines = []
    for job in scenario.load:
        sent: dict[int, int] = {}
        slowest, longest, last, ended = -1, -1, 0, Counter[EntryKind]()
        for entry in history.entries:
            if entry.job != job.id:
                continue
            if entry.kind is EntryKind.SENT:
                sent[entry.sequence] = entry.at
            elif entry.kind in ENDS:
                ended[entry.kind] += 1
                last = entry.at
                took = entry.at - sent.get(entry.sequence, entry.at)
                if took > longest:
                    slowest, longest = entry.sequence, took
        left = len(sent) - sum(ended.values())
        counts = [f"{count:,} {kind.value}" for kind, count in ended.items()]
        counts += [f"{left:,} still in flight"] if left else []
        text = f"Of {_count(len(sent), 'message')} of {job.id}, {', '.join(counts) or 'none was sent'}"
        text += f"; the last ended at {moment(last)}." if ended else "."
        lines.append(Sentence(last, text, "bad" if left or len(ended) > (EntryKind.DELIVERED in ended) else ""))
        if slowest >= 0:
            text = f"The slowest of {job.id} was message {slowest}: {moment(longest)} from start to finish."
            lines.append(Sentence(sent.get(slowest, 0), text, message=(job.id, slowest)))
    return lines


def _verdicts(result: Result) -> list[Sentence]:
    end = result.history.end_ns
    wrong = [check for check in result.checks if check.verdict is not Verdict.HOLDS]
    if not wrong:
        return [Sentence(end, f"All {len(result.checks)} checks hold.")]
    marks = {Verdict.BROKEN: "bad"}
    return [
        Sentence(end, f"{one.check} is {one.verdict.value}: {one.why}.", marks.get(one.verdict, "")) for one in wrong
    ]


def _count(number: int, one: str, more: str = "") -> str:
    return f"{number:,} {one if number == 1 else more or f'{one}s'}"
