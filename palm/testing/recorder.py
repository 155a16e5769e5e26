"""Records a test's servers, messages and faults, and writes them as a YAML scenario file that `palm simulate` can run.

The generated scenario performs the same actions as the test, but its random delays are sampled again, so the exact
order of events can differ.
"""

from __future__ import annotations

import re
import sys
from bisect import bisect_right
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Callable, ClassVar, Sequence

from palm.client.jobs import Job
from palm.core.kinds import kind_named
from palm.core.message import JobId
from palm.core.route import RouteText
from palm.errors import PalmError
from palm.scenario.distributions import written
from palm.scenario.document import Tree, flow, quoted, said, write
from palm.scenario.scenario import load
from palm.scenario.script import Step
from palm.scenario.units import show_duration
from palm.sim.cluster import ServerSpec
from palm.sim.history import ENDS, EntryKind
from palm.sim.kernel import FOREVER, Kernel
from palm.sim.network import Link
from palm.sim.recorder import Recorder
from palm.sim.timeline.model import Timeline
from palm.wire.payloads import encode_value

NS = 1_000_000_000
PAYLOADS_MOST = 100_000
"""The maximum number of payloads per job that can be written to a scenario."""
SETTLE_S = 60
"""The extra time that a generated scenario runs after the test's last action, so that work in progress can finish. The
extra time is long enough for leases to expire and for retries and reconnections to complete.
"""
_INSTANCE = re.compile(r"([\w-]+)\[(\d+)\]")


@dataclass(slots=True, eq=False)
class Fault:
    """A recorded fault, to be written as a step of a scenario's script.

    `keys` holds the action's YAML keys, except `for`. `server` is the new server class if the action is an upgrade.
    """

    at: int
    do: str
    keys: dict[str, str]
    until: int | None = None
    server: Callable[[], object] | None = None


@dataclass(slots=True)
class Sent:
    """A job or call that the test made, with the payloads sent so far. `at` is the time of the first payload."""

    route: RouteText
    options: dict[str, Any]
    at: int = 0
    payloads: list[bytes] = field(default_factory=list)
    count: int = 0
    job: Job[Any] | None = None

    def add(self, payload: Any) -> None:
        self.count += 1
        if len(self.payloads) <= PAYLOADS_MOST:
            self.payloads += _bytes_of(payload)


class Recorded:
    """A record of the servers, jobs and faults of one simulation, which remains available after the simulation has
    closed.

    The pytest plugin uses this record to explain a failed test and to write a scenario file that reproduces it.
    """

    latest: ClassVar[Recorded | None] = None
    """The record of the most recent simulation, which the pytest plugin reports when a test fails."""

    def __init__(self, kernel: Kernel, recorder: Recorder, timeline: Timeline) -> None:
        self.hosts: dict[str, Tree] = {}
        self.servers: list[ServerSpec] = []
        self.links: list[tuple[str, Link]] = []
        self.faults: list[Fault] = []
        self.steps: list[Tree] = []
        """The steps added by `Simulation.inject`, in scenario format."""
        self.jobs: list[Sent] = []
        self.named_jobs: dict[str, Sent] = {}
        self.scheduled = 0
        """The number of `Simulation.at` actions that have not run yet."""
        self.seed = kernel.seed
        self._entries = recorder.entries
        self.timeline = timeline
        self._kernel: Kernel | None = kernel
        self._job_names = recorder.jobs
        self._trace_hash = ""

    @property
    def trace_hash(self) -> str:
        return self._trace_hash if self._kernel is None else self._kernel.trace.hexdigest()

    @property
    def workers(self) -> list[str]:
        """The names of the server instances that are expected to process messages.

        The list excludes the leader of a parallel server, because a leader only dispatches messages to other instances.
        The list also excludes sink servers, because all messages of a job go to a single instance of a sink server.
        """
        leaders = {one.instance for one in self._entries if one.kind is EntryKind.ELECTED}
        return [
            name
            for spec in self.servers
            for name in (f"{spec.name}[{index}]" for index in range(len(spec.machines)))
            if not (kind := kind_named(getattr(spec.make, "kind", "RegisteredServer"))).is_sink
            and not (kind.parallel and name in leaders)
        ]

    @property
    def have_faults_missed(self) -> bool:
        """Whether the test injected faults and none of them affected a message."""
        faults = [one for one in self.faults if one.server is None]
        if not (faults or self.scheduled) or self.steps or self.timeline.is_full:
            return False
        executions = self.timeline.executions
        if len({one.message for one in executions}) < len(executions):
            return False
        if any(one.kind is EntryKind.REDELIVERED for one in self._entries):
            return False
        sent = [one.at for one in self._entries if one.kind is EntryKind.SENT]
        ended = [one.at for one in self._entries if one.kind in ENDS or one.kind is EntryKind.ABSORBED]
        for fault in faults:
            until = fault.until or (FOREVER if fault.do == "cut" else fault.at)
            if bisect_right(sent, until) > bisect_right(ended, fault.at) and fault.do not in ("crash", "restart"):
                return False
        return not any(one.outcome == "killed" for one in executions)

    def end(self) -> None:
        """Stop recording, because the simulation is over."""
        self._trace_hash, self._kernel = self.trace_hash, None
        self.timeline.stop()
        for sent in self.jobs:
            sent.job = None

    @property
    def _now(self) -> int:
        return 0 if self._kernel is None else self._kernel.now

    def fault(self, do: str, *, seconds: float | None = None, **keys: str) -> Fault:
        now = self._now
        self.faults.append(Fault(now, do, keys, None if seconds is None else now + round(seconds * NS)))
        text = _SENTENCES["suspend" if "memory" in keys else do].format(*keys.values(), seconds=seconds)
        self.timeline.note(text, instance=keys.get("who", ""), is_fault=True)
        return self.faults[-1]

    def step_done(self, step: Step) -> None:
        [tree] = [one for one in self.steps if said(one["id"]) == step.id][-1:]
        keys = {key: value for key, value in tree.items() if key not in ("id", "do", "at", "after", "when")}
        self.timeline.note(f"the test injected {step.do} {flow(keys)}", is_fault=True)

    def upgraded(self, instance: str, server: Callable[[], object]) -> None:
        self.faults.append(Fault(self._now, "upgrade", {"who": instance}, server=server))
        name = getattr(server, "__name__", "the new version")
        self.timeline.note(f"`{instance}` was upgraded to `{name}`", instance=instance)

    def over(self, fault: Fault) -> None:
        """Record that a fault ends now."""
        fault.until = self._now

    def call(self, route: RouteText, payload: Any, options: dict[str, Any]) -> None:
        self.jobs.append(Sent(route, options, self._now, _bytes_of(payload)))

    def job_started(self, job: Job[Any], route: RouteText, options: dict[str, Any], job_id: JobId) -> tuple[str, Sent]:
        """Record that a job has started reading its input, and assign it a name such as `job-0` for use in checks."""
        name, sent = f"job-{len(self.named_jobs)}", Sent(route, options, self._now, job=job)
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


_SENTENCES = {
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
    """Encode a payload. Returns an empty list if it cannot be encoded, because the client reports that error itself."""
    try:
        return [encode_value(payload)]
    except (TypeError, ValueError):
        return []


def write_recorded(told: Recorded, name: str, about: str, folder: Path, test: Sequence[str] = ()) -> Path:
    """Write a recorded test as the scenario file `name`.yaml, and its payloads as a Python file in the same directory.

    If `test` is given, it holds the pytest arguments that select the original test, and the scenario gets a check that
    reruns that test. If the test's actions cannot be expressed as a scenario, this function raises ValueError or
    ScenarioError and leaves no file behind.
    """
    file, messages = folder / f"{name}.yaml", folder / f"messages_of_{name.replace('-', '_')}.py"
    jobs = [one for one in told.jobs if one.payloads]
    tree = _tree(told, jobs, name, about, messages.name, folder)
    folder.mkdir(parents=True, exist_ok=True)
    if test:
        tree["expect"]["finally"].append({"check": "custom", "run": quoted(f"{messages.name}:original_test")})
    check = _ORIGINAL_TEST.format(list(test)) if test else ""
    messages.write_text(_messages(jobs, file.name) + check, encoding="utf-8")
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


def _tree(told: Recorded, jobs: list[Sent], name: str, about: str, messages: str, folder: Path) -> Tree:
    if not jobs:
        raise ValueError("nothing was sent")
    if any(len(one.payloads) > PAYLOADS_MOST for one in jobs):
        raise ValueError(f"a job has more than {PAYLOADS_MOST} messages")
    hosts = ["client", *(_host(place) for spec in told.servers for place in spec.machines)]
    last = max([one.at for one in jobs] + [one.until or one.at for one in told.faults])
    script = [_step(one, number, folder) for number, one in enumerate(told.faults)]
    script += [{key: _host(one) if key == "link" else one for key, one in step.items()} for step in told.steps]
    return {
        "palm": "scenario/1",
        "name": quoted(name),
        "about": quoted(about),
        "runs": {"seeds": {"pinned": [str(told.seed)]}},
        "clock": {"limit": f"{last // NS + 1 + 2 * SETTLE_S}s", "settle": f"{SETTLE_S}s"},
        "world": {
            "hosts": {host: {} for host in hosts} | told.hosts,
            "servers": {spec.name: _server(spec, folder) for spec in told.servers},
        },
        **({"links": [_link(*one) for one in told.links]} if told.links else {}),
        "load": [_job(one, number, messages) for number, one in enumerate(jobs)],
        **({"script": script} if script else {}),
        # A test's faults are allowed to have no effect.
        "expect": {
            "finally": [{"check": "drained", "job": f"job-{number}"} for number in range(len(jobs))],
            "faults": "may-miss",
        },
    }


def _host(text: str) -> str:
    """Convert instance names to valid host names for a scenario file."""
    return _INSTANCE.sub(r"\1-\2", text)


def _server(spec: ServerSpec, folder: Path) -> Tree:
    return {
        "run": _class_reference(spec.make, spec.name, folder),
        "hosts": [_host(place) for place in spec.machines],
        "instances": str(len(spec.machines)),
        "service": written(spec.service),
        **({"functions": [quoted(one) for one in spec.functions]} if spec.functions else {}),
        **({"memory": "durable"} if spec.durable else {}),
        **({"options": {key: str(value) for key, value in spec.options.items()}} if spec.options else {}),
    }


def _class_reference(made: Callable[[], object], name: str, folder: Path) -> str:
    file = getattr(sys.modules.get(made.__module__), "__file__", None)
    if not isinstance(made, type) or not made.__qualname__.isidentifier() or file is None:
        raise ValueError(f"{name} is not a class at the top of a file")
    for above in folder.parents:
        if Path(file).is_relative_to(above):
            return quoted(f"{Path(file).relative_to(above).as_posix()}:{made.__name__}")
    raise ValueError(f"{file} is on another drive")


def _link(between: str, link: Link) -> Tree:
    return {
        "between": quoted(_host(between)),
        "delay": written(link.delay),
        **({"loss": {"chance": _chance(link.loss), "burst": str(link.burst)}} if link.loss else {}),
        **({"twice": _chance(link.twice)} if link.twice else {}),
        **({"shuffle": _chance(link.shuffle)} if link.shuffle else {}),
        **({"rate": f"{link.rate}B/s"} if link.rate is not None else {}),
        **({"queue": f"{link.queue}B"} if link.queue is not None else {}),
    }


def _chance(chance: float) -> str:
    return f"{100 * chance:.6f}%"


def _job(sent: Sent, number: int, messages: str) -> Tree:
    options = sent.options
    return {
        "id": f"job-{number}",
        "client": "client",
        "route": _route([sent.route] if isinstance(sent.route, str) else sent.route),
        "messages": {"count": str(len(sent.payloads)), "payload": quoted(f"{messages}:job_{number}")},
        **({"start": show_duration(sent.at)} if sent.at else {}),
        **({"window": str(options["window"])} if options.get("window") else {}),
        **({"deadline": show_duration(round(options["deadline"] * NS))} if options.get("deadline") else {}),
        **{key: "true" for key in ("ordered", "at_most_once") if options.get(key)},
    }


def _route(route: Any) -> Any:  # nested lists and mappings of stages
    if isinstance(route, str):
        return quoted(route)
    if isinstance(route, dict):
        return {name: _route(branch) for name, branch in route.items()}
    return [_route(one) for one in route]


def _step(fault: Fault, number: int, folder: Path) -> Tree:
    lasts = None if fault.until is None else max(1, fault.until - fault.at)
    return {
        "id": f"{fault.do.replace('.', '-')}-{number}",
        "at": show_duration(fault.at),
        "do": fault.do,
        **{key: quoted(_host(value) if key == "link" else value) for key, value in fault.keys.items()},
        **({"to": _class_reference(fault.server, fault.keys["who"], folder)} if fault.server else {}),
        **({"for": show_duration(lasts)} if lasts is not None else {}),
    }


def _messages(jobs: list[Sent], scenario: str) -> str:
    lines = [f'"""The messages of {scenario}, as the test sent them."""']
    for number, one in enumerate(jobs):
        lines += ["", "", f"def job_{number}(random):", "    return ["]
        lines += [f"        {payload!r}," for payload in one.payloads]
        lines.append("    ]")
    return "\n".join(lines) + "\n"
