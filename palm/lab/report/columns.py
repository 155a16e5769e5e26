"""Encodes a simulation's events as columns of small integers for the report's JavaScript. Times are stored as deltas,
and names as indices.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Any, Iterable, Sequence

from palm.core.message import Batch, Direction
from palm.errors import BadFrame
from palm.lab.report.summary import describe_fault
from palm.scenario.run.frame_log import BROKEN, FrameLog, LoggedFrame
from palm.scenario.run.simulation import Result
from palm.scenario.scenario import Scenario
from palm.scenario.script import Step
from palm.scenario.targets import RegistryMembers, registry_members_of
from palm.sim.history import ENDS, Entry, EntryKind
from palm.sim.registry.server import REGISTRY_MACHINE as REGISTRY
from palm.wire.codec import Codec

MAX_EVENTS = 1_000_000

FRAME_KINDS = {
    "message": "message",
    "result": "result",
    "to worker": "worker",
    "from worker": "worker",
    "registry": "registry",
    "control": "control",
}
"""Maps each kind of network frame in the report to the name of the colour in which it is drawn."""
HIDDEN_KINDS = ("control",)
"""The frame kinds that are hidden by default: heartbeats and handshakes."""
_KINDS_WITH_DETAIL = (EntryKind.ELECTED, EntryKind.DEPOSED, EntryKind.LED)
"""The kinds of events whose `detail` field is included in the report. In other kinds of event, `detail` may hold a
value that is not meant for readers, such as the ID of a peer process.
"""


class NameTable(dict[str, int]):
    """Gives each name an index, in the order in which names were first used."""

    def __missing__(self, name: str) -> int:
        self[name] = index = len(self)
        return index

    @classmethod
    def of(cls, names: Iterable[str]) -> NameTable:
        return cls((name, index) for index, name in enumerate(names))


def columns(scenario: Scenario, result: Result, frame_log: FrameLog) -> dict[str, Any]:
    """Return all the data that the page displays."""
    lanes, machines = _lanes(scenario)
    jobs = NameTable.of(job.id for job in scenario.load)
    fates = NameTable.of(("sent", "held", "cut", "lost", BROKEN))
    logged = frame_log.frames
    frames = _frames(logged, frame_log, lanes, jobs, fates)
    entries = result.history.entries[:MAX_EVENTS]
    events, details = _events(entries, lanes, jobs)
    clients = {job.id: lanes[_client(job.client)] for job in scenario.load}
    kinds = list(EntryKind)
    return {
        "end": result.history.end_ns,
        "omitted": frame_log.omitted,
        "lanes": [{"name": name, "host": machines.get(name, ""), "server": name.partition("[")[0]} for name in lanes],
        "jobs": [{"name": name, "lane": clients.get(name, -1)} for name in jobs],
        "kinds": {
            "frames": list(FRAME_KINDS),
            "colours": list(FRAME_KINDS.values()),
            "hidden": HIDDEN_KINDS,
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
                "title": f"{step.id}: {step.action_name}",
                "description": describe_fault(step, result.history, frame_log),
                "from": interval.start,
                "to": interval.end,
                "lanes": [
                    lanes[name] for name in _affected_lanes(step, frame_log, scenario, machines) if name in lanes
                ],
            }
            for step in scenario.script
            for interval in result.history.active.get(step.id, ())
        ],
    }


# -- lanes ------------------------------------------------------------------------------------------------------------


def _lanes(scenario: Scenario) -> tuple[NameTable, dict[str, str]]:
    """Return the processes to show in the report's diagram, and the host of each process. The processes are listed in
    the order in which a message visits them.
    """
    machines = {_client(job.client): job.client for job in scenario.load}
    for name, server in scenario.world.servers.items():
        machines.update({f"{name}[{index}]": machine for index, machine in enumerate(server.machines)})
    machines[REGISTRY] = REGISTRY
    return NameTable.of(machines), machines


def _client(machine: str) -> str:
    return f"client@{machine}"


def _lane_of(label: str) -> str:
    """Return a process's name without the `#` suffix that distinguishes its restarts."""
    return label.partition("#")[0]


def _affected_lanes(step: Step, frame_log: FrameLog, scenario: Scenario, machines: dict[str, str]) -> list[str]:
    """Return the processes that are affected by the fault of one script step."""
    link = getattr(step.action, "link", None)
    if link is not None:
        ends = link.src, link.dst
        return [
            name
            for name, machine in machines.items()
            if any(_matches_machine(end, machine, scenario.world.zones) for end in ends)
        ]
    if step.id in frame_log.targets:
        return list(frame_log.targets[step.id])
    targets_registry = step.action_name.startswith("registry") or isinstance(
        getattr(step.action, "target", None), RegistryMembers
    )
    return [REGISTRY] if targets_registry else list(machines)


def _matches_machine(pattern: str, machine: str, zones: dict[str, str]) -> bool:
    if registry_members_of(pattern) is not None:
        return machine == REGISTRY
    return pattern in ("*", machine) or (pattern.startswith("zone:") and zones.get(machine) == pattern[5:])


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
    for frame in logged:
        kind, batches = _content(frame, codec)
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
        "at": _differences(frame.at for frame in logged),
        "took": [frame.arrival - frame.at if frame.fate in ("sent", BROKEN) else 0 for frame in logged],
        "from": [lanes[_lane_of(frame.src)] for frame in logged],
        "to": [lanes[_lane_of(frame.dst)] for frame in logged],
        "kind": kind_column,
        "fate": [fates[frame.fate] for frame in logged],
        "bytes": [sum(map(len, frame.parts)) for frame in logged],
        "carries": carries,
        "job": job_column,
        "sequence": _differences(sequences),
    }


def _content(frame: LoggedFrame, codec: Codec) -> tuple[str, list[Batch]]:
    if REGISTRY in (frame.src, frame.dst):
        return "registry", []
    try:
        content = codec.decode(frame.parts)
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
        "detail": [details[entry.detail if entry.kind in _KINDS_WITH_DETAIL else ""] for entry in entries],
    }, details


def _differences(values: Iterable[int]) -> list[int]:
    return [value - before for before, value in pairwise((0, *values))]
