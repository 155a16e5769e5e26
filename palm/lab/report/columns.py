"""Encodes a simulation's events as columns of small integers for the report's JavaScript. Times are stored as deltas,
and names as indices.
"""

from __future__ import annotations

from typing import Any, Iterable, Sequence

from palm.core.message import Batch, Direction
from palm.errors import BadFrame
from palm.lab.report.story import fault_words
from palm.scenario import actions
from palm.scenario.names import TheRegistry, members_meant
from palm.scenario.run.frame_log import BROKEN, FrameLog, LoggedFrame
from palm.scenario.run.simulation import Result
from palm.scenario.scenario import Scenario
from palm.scenario.script import Step
from palm.sim.history import ENDS, Entry, EntryKind
from palm.sim.registry.server import REGISTRY_MACHINE as REGISTRY
from palm.wire.codec import Codec

EVENTS_MAX = 1_000_000

FRAME_KINDS = {
    "message": "message",
    "result": "result",
    "to worker": "worker",
    "from worker": "worker",
    "registry": "registry",
    "control": "control",
}
"""Maps each kind of network frame in the report to the name of the colour in which it is drawn."""
QUIET = ("control",)
"""The frame kinds that are hidden by default: heartbeats and handshakes."""
_TOLD = (EntryKind.ELECTED, EntryKind.DEPOSED, EntryKind.LED)
"""The kinds of events whose `detail` field is human-readable. In other events, that field holds a peer ID."""


class NameTable(dict[str, int]):
    """Gives each name an index, in the order in which names were first used."""

    def __missing__(self, name: str) -> int:
        self[name] = index = len(self)
        return index


def columns(scenario: Scenario, result: Result, frame_log: FrameLog) -> dict[str, Any]:
    """Return all the data that the page displays."""
    lanes, places = _lanes(scenario)
    jobs = NameTable({job.id: index for index, job in enumerate(scenario.load)})
    fates = NameTable({fate: index for index, fate in enumerate(("sent", "held", "cut", "lost", BROKEN))})
    logged = frame_log.frames
    frames = _frames(logged, frame_log, lanes, jobs, fates)
    entries = result.history.entries[:EVENTS_MAX]
    events, details = _events(entries, lanes, jobs)
    clients = {job.id: lanes[_client(job.client)] for job in scenario.load}
    kinds = list(EntryKind)
    return {
        "end": result.history.end_ns,
        "left_out": frame_log.left_out,
        "lanes": [{"name": name, "place": places.get(name, ""), "server": _server(name)} for name in lanes],
        "jobs": [{"name": name, "lane": clients.get(name, -1)} for name in jobs],
        "kinds": {
            "frames": list(FRAME_KINDS),
            "colours": list(FRAME_KINDS.values()),
            "quiet": QUIET,
            "fates": list(fates),
            "events": [kind.value for kind in kinds],
            "sent": kinds.index(EntryKind.SENT),
            "delivered": kinds.index(EntryKind.DELIVERED),
            "ends": [kinds.index(kind) for kind in ENDS],
        },
        "details": list(details),
        "frames": frames,
        "events": events,
        "faults": [
            {
                "title": f"{step.id}: {_action(step)}",
                "words": fault_words(step, result.history, frame_log),
                "from": interval.start,
                "to": interval.end,
                "lanes": [lanes[name] for name in _touched(step, frame_log, scenario, places) if name in lanes],
            }
            for step in scenario.script
            for interval in result.history.active.get(step.id, ())
        ],
    }


# -- lanes ------------------------------------------------------------------------------------------------------------


def _lanes(scenario: Scenario) -> tuple[NameTable, dict[str, str]]:
    """Return the processes that the report's diagram shows, in the order that messages pass through them, and the host
    of each process.
    """
    lanes, places = NameTable(), dict[str, str]()
    for job in scenario.load:
        places[_client(job.client)] = job.client
    for name, server in scenario.world.servers.items():
        places.update({f"{name}[{index}]": place for index, place in enumerate(server.places)})
    places[REGISTRY] = REGISTRY
    for name in places:
        lanes[name]
    return lanes, places


def _client(place: str) -> str:
    return f"client@{place}"


def _server(lane: str) -> str:
    return lane.partition("[")[0]


def _lane_of(label: str) -> str:
    """Return a process's name without the `#` suffix that distinguishes its restarts."""
    return label.partition("#")[0]


def _action(step: Step) -> str:
    return next((name for name, kind in actions.ACTIONS.items() if kind is type(step.action)), "")


def _touched(step: Step, frame_log: FrameLog, scenario: Scenario, places: dict[str, str]) -> list[str]:
    """Return the processes that are affected by the fault of one script step."""
    link = getattr(step.action, "link", None)
    if link is not None:
        zones = {name: host.zone or "" for name, host in scenario.world.hosts.items()}
        ends = link.src, link.dst
        return [name for name, place in places.items() if any(_meant(end, place, zones) for end in ends)]
    if step.id in frame_log.subjects:
        return list(frame_log.subjects[step.id])
    of_registry = _action(step).startswith("registry") or isinstance(getattr(step.action, "who", None), TheRegistry)
    return [REGISTRY] if of_registry else list(places)


def _meant(pattern: str, place: str, zones: dict[str, str]) -> bool:
    if members_meant(pattern) is not None:
        return place == REGISTRY
    return pattern in ("*", place) or (pattern.startswith("zone:") and zones.get(place) == pattern[5:])


# -- rows -------------------------------------------------------------------------------------------------------------


def _frames(
    logged: Sequence[LoggedFrame], frame_log: FrameLog, lanes: NameTable, jobs: NameTable, fates: NameTable
) -> dict[str, list[int]]:
    codec = Codec()
    kinds = list(FRAME_KINDS)
    kind_column: list[int] = []
    carries: list[int] = []
    job_column: list[int] = []
    sequences: list[int] = []
    for shot in logged:
        kind, batches = _content(shot, codec)
        kind_column.append(kinds.index(kind))
        carried = 0
        for batch in batches:
            job = frame_log.jobs.get(batch.header.job)
            if job is not None:
                carried += len(batch)
                job_column += [jobs[job]] * len(batch)
                sequences += map(int, batch.sequences)
        carries.append(carried)
    return {
        "at": _differences(shot.at for shot in logged),
        "took": [shot.arrival - shot.at if shot.fate in ("sent", BROKEN) else 0 for shot in logged],
        "from": [lanes[_lane_of(shot.src)] for shot in logged],
        "to": [lanes[_lane_of(shot.dst)] for shot in logged],
        "kind": kind_column,
        "fate": [fates[shot.fate] for shot in logged],
        "bytes": [sum(map(len, shot.parts)) for shot in logged],
        "carries": carries,
        "job": job_column,
        "sequence": _differences(sequences),
    }


def _content(shot: LoggedFrame, codec: Codec) -> tuple[str, list[Batch]]:
    if REGISTRY in (shot.src, shot.dst):
        return "registry", []
    try:
        content = codec.decode(shot.parts)
    except BadFrame:
        return "control", []
    if not isinstance(content, list) or not content:
        return "control", []
    header = content[0].header
    if header.direction:
        return ("to worker" if header.direction == Direction.TO_WORKER else "from worker"), content
    return ("result" if header.is_result else "message"), content


def _events(entries: Sequence[Entry], lanes: NameTable, jobs: NameTable) -> tuple[dict[str, list[int]], NameTable]:
    details = NameTable({"": 0})
    kinds = {kind: index for index, kind in enumerate(EntryKind)}
    return {
        "at": _differences(entry.at for entry in entries),
        "kind": [kinds[entry.kind] for entry in entries],
        "lane": [lanes[entry.instance] if entry.instance else -1 for entry in entries],
        "job": [jobs[entry.job] if entry.job else -1 for entry in entries],
        "sequence": _differences(entry.sequence for entry in entries),
        "attempt": [entry.attempt for entry in entries],
        "detail": [details[entry.detail if entry.kind in _TOLD else ""] for entry in entries],
    }, details


def _differences(values: Iterable[int]) -> list[int]:
    last, out = 0, []
    for value in values:
        out.append(value - last)
        last = value
    return out
