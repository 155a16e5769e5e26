"""A test case: a cluster, a job along a route, and faults. Each value's `repr` is code that recreates it.

The strategies that generate cases list simple choices first, so that a case shrinks to something readable.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Iterable, Iterator, Literal, NamedTuple

from hypothesis import strategies as st

from palm.core.delivery.quarantine import MAX_DEATHS
from palm.core.route import RouteText
from tests.system.kinds import KINDS, Slots, functions, model_of


class Stage(NamedTuple):
    """A stage."""

    function: str

    @property
    def folds(self) -> bool:
        return model_of(self.function)[0] == "fold"

    def text(self) -> list[Any]:
        return [self.function]

    def run(self, slots: Slots) -> Slots:
        position, model = model_of(self.function)
        if position != "stage":
            return model(slots)
        return [out for slot in slots for out in ([None] if slot is None else model(slot) or [None])]


class Fork(NamedTuple):
    """A source, two branches, and the sink that joins them."""

    function: str
    left: list[Any]
    right: list[Any]
    meet: str

    def text(self) -> list[Any]:
        return [self.function, {"left": text_of(self.left), "right": text_of(self.right)}, self.meet]

    def run(self, slots: Slots) -> Slots:
        return [out for slot in slots for out in ([None] if slot is None else self._fork(slot))]

    def _fork(self, payload: bytes) -> Slots:
        _, model = model_of(self.function)
        _, join_model = model_of(self.meet)
        parts: Slots = []
        for branch, result in model(payload):
            parts += compose(self.left if branch == "left" else self.right, [result])
        return join_model(parts)


def compose(route: list[Any], slots: Slots) -> Slots:
    """Compute in plain Python what a branch makes of one message."""
    for element in route:
        slots = element.run(slots)
    return slots


def results_of(messages: Iterable[Slots]) -> list[bytes]:
    return [slot for slots in messages for slot in slots if slot is not None]


def job_by_stages(route: list[Any], payloads: Iterable[bytes | None]) -> Iterator[list[Slots]]:
    """Yield the job's messages as sent, and after each element of the route. A payload of None has no results."""
    messages: list[Slots] = [[payload] for payload in payloads]
    yield messages
    for element in route:
        if isinstance(element, Stage) and element.folds:
            _, model = model_of(element.function)
            messages = model(messages)
        else:
            messages = [element.run(slots) for slots in messages]
        yield messages


def calls_in(route: list[Any], payloads: list[bytes]) -> int:
    """Count the calls of functions that a job makes. Forks and generators multiply them."""
    calls = 0
    for element, messages in zip(route, job_by_stages(route, payloads), strict=False):
        inputs = [slot for slots in messages for slot in slots if slot is not None]
        calls += len(inputs)
        if isinstance(element, Fork):
            results = [result for payload in inputs for result in model_of(element.function)[1](payload)]
            calls += sum(calls_in(getattr(element, branch), [result]) for branch, result in results)
    return calls


def text_of(route: list[Any]) -> RouteText:
    return [part for element in route for part in element.text()]


FaultKind = Literal["crash", "drain", "stop", "freeze", "cut", "mute", "orphan", "noise", "outage"]


class Fault(NamedTuple):
    """A fault with its time in seconds, its target and its duration.

    The kinds are:

    - crash, drain: the instance is down until it is restarted.
    - stop: all instances of the server `target` drain together, and are restarted.
    - freeze: the instance is paused.
    - cut: `target` is cut off from all others.
    - mute: everything that `target` sends is lost.
    - orphan: `target` is cut off from the registry.
    - noise: on all links, 5% of frames are lost, 5% are duplicated, and some are reordered.
    - outage: the registry is unavailable to all.
    """

    at_s: float
    kind: FaultKind
    target: str
    for_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    route: list[Any]
    clients: int = 1
    """The number of concurrent jobs."""
    messages: int = 8
    payload_bytes: int = 0
    """The minimum payload size. Above 64 KiB, each payload travels in its own frame."""
    window: int = 1024
    ordered: bool = True
    instances: int = 1
    service_s: float = 0.002
    pause_s: float = 0.0
    """The pause between messages. A slow source is what makes a job long."""
    faults: tuple[Fault, ...] = ()
    seed: int = 0

    def servers(self) -> list[str]:
        """Return the servers on the route, in the order of `KINDS`."""
        text = repr(text_of(self.route))
        return [name for name in KINDS if f"'{name}." in text]

    def payloads(self) -> list[bytes]:
        return [(b"%d," % number).ljust(self.payload_bytes, b"-") for number in range(self.messages)]

    def peak_bytes(self) -> int:
        """Return the total size of the job's messages at the heaviest stage. A reduction may have to hold all of it."""
        stages = job_by_stages(self.route, self.payloads())
        return max(sum(len(slot) for slots in messages for slot in slots if slot) for messages in stages)

    def is_graceful(self) -> bool:
        """Return whether every fault is a drain that lets the running functions end before the restart kills them."""
        return all(fault.kind in ("drain", "stop") and fault.for_s >= 2 for fault in self.faults)

    def may_dead_letter(self) -> bool:
        """Return whether one message could be involved in `MAX_DEATHS` crashes, and so be correctly dead-lettered."""
        # Limit in docs/guarantees.md: "An instance that is frozen or cut off until its lease expires counts
        # as dead too, so three unrelated faults can make a dead letter of a harmless message."
        return sum(fault.kind not in ("drain", "stop", "noise") for fault in self.faults) >= MAX_DEATHS


# -- strategies -------------------------------------------------------------------------------------------------------

stages = st.builds(Stage, st.sampled_from(functions("stage")))
sinks = st.sampled_from(functions("meet"))
flat = st.lists(st.one_of(stages, stages, st.builds(Stage, sinks)), min_size=1, max_size=2)


def forks(inner: st.SearchStrategy[list[Any]]) -> st.SearchStrategy[Fork]:
    return st.builds(Fork, st.sampled_from(functions("fork")), inner, inner, sinks)


inner = st.lists(st.one_of(stages, stages, forks(flat), st.builds(Stage, sinks)), min_size=1, max_size=2)
bodies = st.lists(st.one_of(stages, stages, forks(inner), st.builds(Stage, sinks)), min_size=1, max_size=4)
"""Few servers and many stages: most routes visit one of them twice."""
ends = st.lists(st.builds(Stage, st.sampled_from(functions("end"))), max_size=1)
fold = st.sampled_from(functions("fold")).map(lambda function: [Stage(function)])
folds = st.just([]) | st.builds(list.__add__, fold, bodies | st.just([]))
routes = st.builds(lambda body, fold, end: body + fold + end, bodies, folds, ends)

INSTANCE_FAULTS: list[FaultKind] = ["crash", "freeze", "drain"]
LINK_FAULTS: list[FaultKind] = ["cut", "mute", "orphan"]
GLOBAL_FAULTS: list[FaultKind] = ["noise", "outage"]
lengths = st.sampled_from([2.0, 7.0, 0.2])
MAX_JOB_BYTES = 30 * 1024 * 1024
"""Results, including their keys, may total 32 MiB. More is correctly rejected."""


@st.composite
def cases(draw: st.DrawFn, max_calls: int | None = None) -> Case:
    """Generate cases. With `max_calls`, a route on which messages multiply gets fewer of them."""
    case = Case(
        route=draw(routes),
        clients=draw(st.sampled_from([1, 1, 2])),
        messages=draw(st.sampled_from([8, 40, 1])),
        payload_bytes=draw(st.sampled_from([0, 0, 0, 70_000])),
        window=draw(st.sampled_from([1024, 1, 5])),
        ordered=draw(st.sampled_from([True, False])),
        instances=draw(st.sampled_from([2, 1, 3])),
        service_s=draw(st.sampled_from([0.002, 0.05, 0.0])),
        pause_s=draw(st.sampled_from([0.05, 0.0, 0.2])),
    )
    if max_calls is not None:
        calls_per_message = case.clients * calls_in(case.route, [b"0,", b"1,"]) // 2
        case = replace(case, messages=min(case.messages, max(2, max_calls // calls_per_message)))
    if case.payload_bytes and case.peak_bytes() > MAX_JOB_BYTES:
        case = replace(case, payload_bytes=0)
    names = [f"{server}[{index}]" for server in case.servers() for index in range(case.instances)]
    at = st.sampled_from([0.1, 0.01, 0.0, 0.03, 0.3, 0.6, 1.0, 2.0, 4.0])
    instance_fault = st.builds(Fault, at, st.sampled_from(INSTANCE_FAULTS), st.sampled_from(names), lengths)
    link_fault = st.builds(Fault, at, st.sampled_from(LINK_FAULTS), st.sampled_from([*names, "client"]), lengths)
    global_fault = st.builds(Fault, at, st.sampled_from(GLOBAL_FAULTS), st.just(""), lengths)
    stop = st.builds(Fault, at, st.just("stop"), st.sampled_from(case.servers()), st.sampled_from([7.0, 2.0]))
    min_faults = draw(st.sampled_from([0, 1, 2, 3]))
    mixed = st.lists(st.one_of(instance_fault, link_fault, global_fault, stop), min_size=min_faults, max_size=5)
    faults = tuple(draw(st.one_of(mixed, mixed, mixed, st.lists(stop, min_size=1, max_size=1))))
    return replace(case, faults=faults, seed=draw(SEEDS))


SEEDS = st.integers(0, 1000)
