"""Records a test's servers, messages and faults, and writes them as a YAML scenario file that `palm simulate` can run.

The generated scenario performs the same actions as the test, but the random delays are sampled again when the scenario
runs. The exact order of events can therefore differ from the order in the test.
"""

from __future__ import annotations

import re
import sys
from bisect import bisect_right
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Callable, ClassVar, Mapping, Sequence

from palm.core.kinds import kind_named
from palm.core.message import JobId
from palm.core.route import RouteText
from palm.errors import PalmError
from palm.messaging.jobs.job import Job
from palm.payloads.codecs import encode_value
from palm.scenario.distributions import format_distribution
from palm.scenario.document import Tree, quote, to_flow_style, unquote, write
from palm.scenario.scenario import load
from palm.scenario.script import Step
from palm.scenario.units import format_duration
from palm.sim.cluster import ServerSpec
from palm.sim.history import ENDS, EntryKind
from palm.sim.kernel import FOREVER, NANOSECONDS, Kernel
from palm.sim.network import Link
from palm.sim.recorder import Recorder
from palm.sim.timeline.call_log import CallLog
from palm.sim.timeline.model import Timeline
from palm.testing.yaml_values import as_tree

MAX_PAYLOADS = 100_000
"""The maximum number of payloads per job that can be written to a scenario."""
SETTLE_S = 60
"""The extra time that a generated scenario runs after the test's last action, so that work in progress can finish. The
extra time is long enough for leases to expire and for retries and reconnections to complete.
"""
_INSTANCE = re.compile(r"([\w-]+)\[(\d+)\]")


@dataclass(slots=True, eq=False)
class RecordedFault:
    """A recorded fault, to be written as a step of a scenario's script.

    `keys` holds the fault's settings as they appear in the YAML file, except for the duration, whose YAML key is `for`.
    `server` is the new server class if the action is an upgrade.
    """

    at: int
    action: str
    keys: dict[str, str]
    until: int | None = None
    server: Callable[[], object] | None = None


@dataclass(slots=True)
class RecordedJob:
    """A job or call that the test made, with the payloads sent so far. `at` is the time at which the first payload was
    sent.
    """

    route: RouteText
    options: dict[str, Any]
    at: int = 0
    payloads: list[bytes] = field(default_factory=list)
    count: int = 0
    job: Job[Any] | None = None

    def __post_init__(self) -> None:
        if isinstance(headers := self.options.get("headers"), Mapping):  # the test may change them for its next call
            self.options = {**self.options, "headers": dict(headers)}

    def add(self, payload: Any) -> None:
        self.count += 1
        if len(self.payloads) <= MAX_PAYLOADS:
            self.payloads += _bytes_of(payload)


class Recording:
    """A record of the servers, jobs and faults of one simulation, which remains available after the simulation has
    closed.

    The pytest plugin uses this record to explain a failed test and to write a scenario file that reproduces it.
    """

    latest: ClassVar[Recording | None] = None
    """The record of the most recent simulation, which the pytest plugin reports when a test fails."""

    def __init__(self, kernel: Kernel, recorder: Recorder, timeline: Timeline) -> None:
        self.hosts: dict[str, Tree] = {}
        self.servers: list[ServerSpec] = []
        self.links: list[tuple[str, Link]] = []
        self.faults: list[RecordedFault] = []
        self.steps: list[Tree] = []
        """The steps added by `Simulation.inject`, in scenario format."""
        self.jobs: list[RecordedJob] = []
        self.named_jobs: dict[str, RecordedJob] = {}
        self.scheduled = 0
        """The number of `Simulation.at` actions that have not run yet."""
        self.held_service_traffic = False
        """Whether a cut has made traffic with a service wait, which may concern a thread and not a message."""
        self.has_faults_in_functions = False
        """Whether a state machine has injected faults that are in neither `faults` nor `steps`."""
        self.seed = kernel.seed
        self._entries = recorder.entries
        self.timeline = timeline
        self._kernel: Kernel | None = kernel
        self._job_names = recorder.jobs
        self._trace_hash = ""
        if CallLog.collected is not None:
            timeline.call_log = CallLog()
            CallLog.collected.append(timeline.call_log)

    @property
    def trace_hash(self) -> str:
        return self._trace_hash if self._kernel is None else self._kernel.trace.hexdigest()

    @property
    def workers(self) -> list[str]:
        """The names of the server instances that are expected to process messages.

        The list excludes the leader of a parallel server, because a leader only dispatches messages to other instances.
        The list also excludes sink servers, because all messages of a job go to a single instance of a sink server.
        """
        leaders = {entry.instance for entry in self._entries if entry.kind is EntryKind.ELECTED}
        return [
            name
            for spec in self.servers
            for name in (f"{spec.name}[{index}]" for index in range(len(spec.machines)))
            if not (kind := kind_named(getattr(spec.make, "kind", "RegisteredServer"))).is_sink
            and not (kind.parallel and name in leaders)
        ]

    @property
    def had_no_effective_fault(self) -> bool:
        """Whether the test injected at least one fault, but no injected fault affected a message."""
        faults = [fault for fault in self.faults if fault.server is None]
        if self.has_faults_in_functions:
            return False
        if not (faults or self.scheduled) or self.steps or self.held_service_traffic or self.timeline.is_full:
            return False
        executions = self.timeline.executions
        if len({execution.message for execution in executions}) < len(executions):
            return False
        if any(entry.kind is EntryKind.REDELIVERED for entry in self._entries):
            return False
        sent = [entry.at for entry in self._entries if entry.kind is EntryKind.SENT]
        ended = [entry.at for entry in self._entries if entry.kind in ENDS or entry.kind is EntryKind.ABSORBED]
        for fault in faults:
            until = fault.until or (FOREVER if fault.action == "cut" else fault.at)
            if bisect_right(sent, until) > bisect_right(ended, fault.at) and fault.action not in ("crash", "restart"):
                return False
        return not any(execution.outcome == "killed" for execution in executions)

    def stop(self) -> None:
        """Stop recording, because the simulation is over."""
        self._trace_hash, self._kernel = self.trace_hash, None
        self.timeline.stop()
        for sent in self.jobs:
            sent.job = None

    @property
    def _now(self) -> int:
        return 0 if self._kernel is None else self._kernel.now

    def record_fault(self, action: str, *, seconds: float | None = None, **keys: str) -> RecordedFault:
        now = self._now
        self.faults.append(
            RecordedFault(now, action, keys, None if seconds is None else now + round(seconds * NANOSECONDS))
        )
        text = _DESCRIPTIONS["suspend" if "memory" in keys else action].format(*keys.values(), seconds=seconds)
        self.timeline.note(text, instance=keys.get("who", ""), is_fault=True)
        return self.faults[-1]

    def record_step(self, step: Step) -> None:
        """Note a step of `Simulation.inject` in the timeline. `record_fault` has already noted the other steps."""
        for tree in [item for item in self.steps if unquote(item["id"]) == step.id][-1:]:
            keys = {key: value for key, value in tree.items() if key not in ("id", "do", "at", "after", "when")}
            self.timeline.note(f"the test injected {step.action_name} {to_flow_style(keys)}", is_fault=True)

    def record_upgrade(self, instance: str, server: Callable[[], object]) -> None:
        self.faults.append(RecordedFault(self._now, "upgrade", {"who": instance}, server=server))
        name = getattr(server, "__name__", "the new version")
        self.timeline.note(f"`{instance}` was upgraded to `{name}`", instance=instance)

    def record_fault_end(self, fault: RecordedFault) -> None:
        """Record that a fault ends now, unless it has already ended."""
        fault.until = self._now if fault.until is None else min(fault.until, self._now)

    def record_call(self, route: RouteText, payload: Any, options: dict[str, Any]) -> RecordedJob:
        self.jobs.append(RecordedJob(route, options, self._now, _bytes_of(payload)))
        return self.jobs[-1]

    def record_job(
        self, job: Job[Any], route: RouteText, options: dict[str, Any], job_id: JobId
    ) -> tuple[str, RecordedJob]:
        """Record that a job has started reading its input, and assign it a name such as `job-0` for use in checks."""
        name, sent = f"job-{len(self.named_jobs)}", RecordedJob(route, options, self._now, job=job)
        self.jobs.append(sent)
        self.named_jobs[name], self._job_names[job_id] = sent, name
        return name, sent

    def cancel(self, name: str) -> int:
        """Cancel a job, and return how many of its messages were in flight."""
        sent = self.named_jobs.get(name)
        if sent is None or sent.job is None:
            return 0
        in_flight = sent.job.ledger.in_flight
        sent.job.cancel()
        return in_flight


_DESCRIPTIONS = {
    "crash": "`{}` was killed",
    "suspend": "`{}` was suspended",
    "restart": "`{}` was restarted",
    "drain": "`{}` was drained",
    "freeze": "`{}` was paused for {seconds:g} s",
    "disk-full": "the disk of `{}` was full",
    "cut": "the link `{}` was cut",
    "registry.down": "the registry was down for {seconds:g} s",
}


def _bytes_of(payload: Any) -> list[bytes]:
    """Encode a payload, and return it in a one-item list. If the payload cannot be encoded, the list is empty and
    nothing is raised, because the client that sends the payload reports the encoding error.
    """
    try:
        return [encode_value(payload)]
    except (TypeError, ValueError):
        return []


def write_scenario(recording: Recording, name: str, about: str, folder: Path, test: Sequence[str] = ()) -> Path:
    """Write a recorded test as the scenario file `name`.yaml, and its payloads as a Python file in the same directory.

    `test` optionally holds the pytest arguments that select the original test. If `test` is given, the scenario file
    includes a check that reruns the original test. If the test's actions cannot be expressed as a scenario, this
    function raises ValueError or ScenarioError and leaves no file behind.
    """
    file, messages = folder / f"{name}.yaml", folder / f"messages_of_{name.replace('-', '_')}.py"
    jobs = [job for job in recording.jobs if job.payloads]
    tree = _scenario_tree(recording, jobs, name, about, messages.name, folder)
    folder.mkdir(parents=True, exist_ok=True)
    if test:
        tree["expect"]["finally"].append({"check": "custom", "run": quote(f"{messages.name}:original_test")})
    check = _ORIGINAL_TEST.format(list(test)) if test else ""
    messages.write_text(_payload_source(jobs, file.name) + check, encoding="utf-8")
    file.write_text(_HEADER + write(tree), encoding="utf-8")
    try:
        load(file)
    except PalmError:
        file.unlink()
        messages.unlink()
        raise
    return file


_HEADER = """\
# The cluster, load and faults of a failed test. To see the messages, run `palm simulate FILE --html run.html`.
# The check `original_test` runs the test itself. To use this file without the test, replace that check with your own.
"""

_ORIGINAL_TEST = """

def original_test(history):
    from pathlib import Path

    from palm.testing.rerun import rerun_test

    return rerun_test(Path(__file__).resolve().parents[2], {!r})
"""


def _scenario_tree(
    recording: Recording, jobs: list[RecordedJob], name: str, about: str, messages: str, folder: Path
) -> Tree:
    if any(spec.start_program for spec in recording.servers):
        raise ValueError("a scenario cannot run a web application")
    if recording.has_faults_in_functions:
        raise ValueError("it had faults inside functions, so repeat it with the steps that Hypothesis has printed")
    if not jobs:
        raise ValueError("nothing was sent")
    if any(len(job.payloads) > MAX_PAYLOADS for job in jobs):
        raise ValueError(f"a job has more than {MAX_PAYLOADS} messages")
    hosts = ["client", *(_to_host_names(machine) for spec in recording.servers for machine in spec.machines)]
    last = max([job.at for job in jobs] + [fault.until or fault.at for fault in recording.faults])
    script = [_step_tree(fault, number, folder) for number, fault in enumerate(recording.faults)]
    script += [
        {key: _to_host_names(value) if key == "link" else value for key, value in step.items()}
        for step in recording.steps
    ]
    return {
        "palm": "scenario/1",
        "name": quote(name),
        "about": quote(about),
        "runs": {"seeds": {"pinned": [str(recording.seed)]}},
        "clock": {"limit": f"{last // NANOSECONDS + 1 + 2 * SETTLE_S}s", "settle": f"{SETTLE_S}s"},
        "world": {
            "hosts": {host: {} for host in hosts} | recording.hosts,
            "servers": {spec.name: _server_tree(spec, folder) for spec in recording.servers},
        },
        **({"links": [_link_tree(*link) for link in recording.links]} if recording.links else {}),
        "load": [_job_tree(job, number, messages) for number, job in enumerate(jobs)],
        **({"script": script} if script else {}),
        # A test's faults are allowed to have no effect.
        "expect": {
            "finally": [{"check": "drained", "job": f"job-{number}"} for number in range(len(jobs))],
            "faults": "may-miss",
        },
    }


def _to_host_names(text: str) -> str:
    """Convert instance names to valid host names for a scenario file."""
    return _INSTANCE.sub(r"\1-\2", text)


def _server_tree(spec: ServerSpec, folder: Path) -> Tree:
    return {
        "run": _class_reference(spec.make, spec.name, folder),
        "hosts": [_to_host_names(machine) for machine in spec.machines],
        "instances": str(len(spec.machines)),
        "service": format_distribution(spec.service),
        **({"functions": [quote(function) for function in spec.functions]} if spec.functions else {}),
        **({"memory": "durable" if spec.durable else "only"} if spec.durable or spec.memory_only else {}),
        **({"options": {key: str(value) for key, value in spec.options.items()}} if spec.options else {}),
    }


def _class_reference(factory: Callable[[], object], name: str, folder: Path) -> str:
    file = getattr(sys.modules.get(factory.__module__), "__file__", None)
    if not isinstance(factory, type) or not factory.__qualname__.isidentifier() or file is None:
        raise ValueError(f"{name} is not a module-level class")
    for parent in folder.parents:
        if Path(file).is_relative_to(parent):
            return quote(f"{Path(file).relative_to(parent).as_posix()}:{factory.__name__}")
    raise ValueError(f"{file} is on another drive")


def _link_tree(between: str, link: Link) -> Tree:
    return as_tree(
        {
            "between": _to_host_names(between),
            "delay": link.delay,
            "loss": {"chance": link.loss, "burst": link.burst} if link.loss else None,
            "twice": link.twice or None,
            "shuffle": link.shuffle or None,
            "rate": link.rate,
            "queue": None if link.queue is None else f"{link.queue}B",
        }
    )


def _job_tree(sent: RecordedJob, number: int, messages: str) -> Tree:
    return as_tree(
        {
            "id": f"job-{number}",
            "client": "client",
            "route": [sent.route] if isinstance(sent.route, str) else sent.route,
            "messages": {"count": len(sent.payloads), "payload": f"{messages}:job_{number}"},
            "start": format_duration(sent.at) if sent.at else None,
            **{key: sent.options.get(key) or None for key in ("window", "deadline", "headers")},
            **{key: True for key in ("ordered", "at_most_once") if sent.options.get(key)},
        }
    )


def _step_tree(fault: RecordedFault, number: int, folder: Path) -> Tree:
    duration_ns = None if fault.until is None else max(1, fault.until - fault.at)
    return {
        "id": f"{fault.action.replace('.', '-')}-{number}",
        "at": format_duration(fault.at),
        "do": fault.action,
        **{key: quote(_to_host_names(value) if key == "link" else value) for key, value in fault.keys.items()},
        **({"to": _class_reference(fault.server, fault.keys["who"], folder)} if fault.server else {}),
        **({"for": format_duration(duration_ns)} if duration_ns is not None else {}),
    }


def _payload_source(jobs: list[RecordedJob], scenario: str) -> str:
    lines = [f'"""The messages of {scenario}, as the test sent them."""']
    for number, job in enumerate(jobs):
        lines += ["", "", f"def job_{number}(random):", "    return ["]
        lines += [f"        {payload!r}," for payload in job.payloads]
        lines.append("    ]")
    return "\n".join(lines) + "\n"
