"""What a test has told a simulated cluster, as a scenario: who was there, what was sent, and what went wrong, when.

So the course of a test that failed can be replayed, looked at (`--html`) and given away without the test. What the test
itself asserts is not in it, and delays are drawn anew: it is the same story, and not the same trace.
"""

from __future__ import annotations

import re
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, AsyncIterable, AsyncIterator, ClassVar, Iterable, Iterator

from palm.client.aclient import AsyncClient
from palm.client.aresults import AsyncJob
from palm.client.client import Client
from palm.client.jobs import Job, runner_of
from palm.core.route import RouteText
from palm.errors import PalmError
from palm.scenario.distributions import written
from palm.scenario.document import Tree, quoted, write
from palm.scenario.scenario import load
from palm.scenario.units import show_duration
from palm.sim.cluster import ServerSpec
from palm.sim.kernel import Kernel
from palm.sim.network import Link
from palm.wire.payloads import encode_value

NS = 1_000_000_000
PAYLOADS_MOST = 100_000
"""Of one job. A longer one is not written down."""
SETTLE_S = 60
"""For what is under way when a test fails: leases, retries and reconnections together."""
_INSTANCE = re.compile(r"([\w-]+)\[(\d+)\]")


@dataclass(slots=True, eq=False)
class Fault:
    """A step of a script; `keys` are those of its action, beside `for`."""

    at: int
    do: str
    keys: dict[str, str]
    until: int | None = None


@dataclass(slots=True)
class Sent:
    """A job, and what its source has given so far. `at` is when it was first asked."""

    route: RouteText
    options: dict[str, Any]
    at: int = 0
    payloads: list[bytes] = field(default_factory=list)

    def take(self, payload: Any) -> None:
        if len(self.payloads) <= PAYLOADS_MOST:
            self.payloads += _bytes_of(payload)


class Recorded:
    """Grows with the simulation that it belongs to, and outlives it."""

    latest: ClassVar[Recorded | None] = None
    """Of the last simulation that began: where a test fails, the pytest plugin writes it down."""

    def __init__(self, kernel: Kernel) -> None:
        self.servers: list[ServerSpec] = []
        self.links: list[tuple[str, Link]] = []
        self.faults: list[Fault] = []
        self.jobs: list[Sent] = []
        self.seed = kernel.seed
        self._kernel: Kernel | None = kernel
        self._trace_hash = ""

    @property
    def trace_hash(self) -> str:
        return self._trace_hash if self._kernel is None else self._kernel.trace.hexdigest()

    def end(self) -> None:
        """The simulation is over: nothing of it is held any more."""
        self._trace_hash, self._kernel = self.trace_hash, None

    @property
    def _now(self) -> int:
        return 0 if self._kernel is None else self._kernel.now

    def fault(self, do: str, *, seconds: float | None = None, **keys: str) -> Fault:
        now = self._now
        self.faults.append(Fault(now, do, keys, None if seconds is None else now + round(seconds * NS)))
        return self.faults[-1]

    def over(self, fault: Fault) -> None:
        """It ends now, whenever it was to end."""
        fault.until = self._now

    def call(self, route: RouteText, payload: Any, options: dict[str, Any]) -> None:
        self.jobs.append(Sent(route, options, self._now, _bytes_of(payload)))

    def listen(self, job: Job[Any], route: RouteText, options: dict[str, Any]) -> None:
        """Listen to the source of a job."""
        runner = runner_of(job)
        if isinstance(runner.source, AsyncIterable):
            runner.source = self._heard_async(runner.source, route, options)
        else:
            runner.source = self._heard(runner.source, route, options)

    def _heard(self, source: Iterable[Any], route: RouteText, options: dict[str, Any]) -> Iterator[Any]:
        sent = self._begun(route, options)
        for payload in source:
            sent.take(payload)
            yield payload

    async def _heard_async(
        self, source: AsyncIterable[Any], route: RouteText, options: dict[str, Any]
    ) -> AsyncIterator[Any]:
        sent = self._begun(route, options)
        async for payload in source:
            sent.take(payload)
            yield payload

    def _begun(self, route: RouteText, options: dict[str, Any]) -> Sent:
        self.jobs.append(Sent(route, options, self._now))
        return self.jobs[-1]


class RecordedClient(Client):
    """A client whose jobs are remembered."""

    told: Recorded

    def job(self, payloads: Iterable[Any], route: RouteText, **options: Any) -> Job:
        job = super().job(payloads, route, **options)
        self.told.listen(job, route, options)
        return job

    def call(self, route: RouteText, payload: Any, **options: Any) -> Any:
        self.told.call(route, payload, options)
        return super().call(route, payload, **options)


class RecordedAsyncClient(AsyncClient):
    """The same for coroutines."""

    told: Recorded

    def job(self, payloads: Iterable[Any] | AsyncIterable[Any], route: RouteText, **options: Any) -> AsyncJob[Any]:
        job = super().job(payloads, route, **options)
        self.told.listen(job, route, options)
        return job

    async def call(self, route: RouteText, payload: Any, **options: Any) -> Any:
        self.told.call(route, payload, options)
        return await super().call(route, payload, **options)


def _bytes_of(payload: Any) -> list[bytes]:
    """As it is sent; nothing where it cannot be, of which the test hears from the client."""
    try:
        return [encode_value(payload)]
    except (TypeError, ValueError):
        return []


def write_recorded(told: Recorded, name: str, about: str, folder: Path) -> Path:
    """Write it as `name`.yaml, and the messages to a file beside it, which pytest does not take for tests.

    ValueError or ScenarioError where it cannot be said: then nothing is left of it.
    """
    file, messages = folder / f"{name}.yaml", folder / f"messages_of_{name.replace('-', '_')}.py"
    jobs = [one for one in told.jobs if one.payloads]
    tree = _tree(told, jobs, name, about, messages.name, folder)
    folder.mkdir(parents=True, exist_ok=True)
    messages.write_text(_messages(jobs, file.name), encoding="utf-8")
    file.write_text(_HEADER + write(tree), encoding="utf-8")
    try:
        load(file)
    except PalmError:
        file.unlink()
        messages.unlink()
        raise
    return file


_HEADER = """\
# What a test that failed had told the simulator, up to then. What the test asserts is not in here: it can be said under
# `expect`. Look at it with `palm simulate FILE --html run.html`.
"""


def _tree(told: Recorded, jobs: list[Sent], name: str, about: str, messages: str, folder: Path) -> Tree:
    if not jobs:
        raise ValueError("nothing was sent")
    if any(len(one.payloads) > PAYLOADS_MOST for one in jobs):
        raise ValueError(f"a job has more than {PAYLOADS_MOST} messages")
    hosts = ["client", *(_host(place) for spec in told.servers for place in spec.places)]
    last = max([one.at for one in jobs] + [one.until or one.at for one in told.faults])
    return {
        "palm": "scenario/1",
        "name": quoted(name),
        "about": quoted(about),
        "runs": {"seeds": {"pinned": [str(told.seed)]}},
        "clock": {"limit": f"{last // NS + 1 + 2 * SETTLE_S}s", "settle": f"{SETTLE_S}s"},
        "world": {
            "hosts": {host: {} for host in hosts},
            "servers": {spec.name: _server(spec, folder) for spec in told.servers},
        },
        **({"links": [_link(*one) for one in told.links]} if told.links else {}),
        "load": [_job(one, number, messages) for number, one in enumerate(jobs)],
        **({"script": [_step(one, number) for number, one in enumerate(told.faults)]} if told.faults else {}),
        # What a test does need not touch anything.
        "expect": {
            "finally": [{"check": "drained", "job": f"job-{number}"} for number in range(len(jobs))],
            "faults": "may-miss",
        },
    }


def _host(text: str) -> str:
    """In a scenario, a host is not called like an instance."""
    return _INSTANCE.sub(r"\1-\2", text)


def _server(spec: ServerSpec, folder: Path) -> Tree:
    made = spec.make
    file = getattr(sys.modules.get(made.__module__), "__file__", None)
    if not isinstance(made, type) or not made.__qualname__.isidentifier() or file is None:
        raise ValueError(f"{spec.name} is not a class at the top of a file")
    for above in folder.parents:
        if Path(file).is_relative_to(above):
            return {
                "run": quoted(f"{Path(file).relative_to(above).as_posix()}:{made.__name__}"),
                "hosts": [_host(place) for place in spec.places],
                "instances": str(len(spec.places)),
                "service": written(spec.service),
                **({"functions": [quoted(one) for one in spec.functions]} if spec.functions else {}),
                **({"memory": "durable"} if spec.durable else {}),
            }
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


def _route(route: Any) -> Any:  # lists and tables of stages, as deep as its branches
    if isinstance(route, str):
        return quoted(route)
    if isinstance(route, dict):
        return {name: _route(branch) for name, branch in route.items()}
    return [_route(one) for one in route]


def _step(fault: Fault, number: int) -> Tree:
    lasts = None if fault.until is None else max(1, fault.until - fault.at)
    return {
        "id": f"{fault.do.replace('.', '-')}-{number}",
        "at": show_duration(fault.at),
        "do": fault.do,
        **{key: quoted(_host(value) if key == "link" else value) for key, value in fault.keys.items()},
        **({"for": show_duration(lasts)} if lasts is not None else {}),
    }


def _messages(jobs: list[Sent], scenario: str) -> str:
    lines = [f'"""The messages of {scenario}, as the test sent them."""']
    for number, one in enumerate(jobs):
        lines += ["", "", f"def job_{number}(random):", "    return ["]
        lines += [f"        {payload!r}," for payload in one.payloads]
        lines.append("    ]")
    return "\n".join(lines) + "\n"
