"""The checks and events that an `expect` block may ask for. `palm.scenario.checks` judges them.

`CHECKS` has all of them: a new check is a class and a line here, and a line in `palm.scenario.checks.judge`.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Literal, Mapping

from palm.errors import did_you_mean
from palm.scenario.distributions import check_quantiles
from palm.scenario.files import lines_at
from palm.scenario.forms import (
    DURATION,
    FLAG,
    NAME,
    RATE,
    TEXT,
    FieldKey,
    Form,
    block_of,
    keys_of,
    list_of,
    one_of,
    scalar,
    schema_of,
    take,
    whole,
)
from palm.scenario.sources import FUNCTION, Run
from palm.scenario.units import Rate
from palm.scenario.yaml_strict import Node, YamlMapping
from palm.sim.history import EntryKind

Phase = Literal["always", "eventually", "finally"]


def _gauge(text: str) -> str:
    if re.fullmatch(r"[A-Za-z0-9_-]{1,128}\.in-flight", text) is None:
        raise ValueError("what can be bounded is JOB.in-flight")
    return text.removesuffix(".in-flight")


IN_FLIGHT = scalar("a quantity such as main.in-flight", _gauge, pattern=r"\.in-flight$")


@dataclass(frozen=True, slots=True, kw_only=True)
class Conserved:
    """At all times sent = delivered + failed + expired + dead lettered + in flight. Checked for every job in any
    case."""

    name: ClassVar[str] = "conserved"
    phases: ClassVar[tuple[Phase, ...]] = ("always", "finally")
    job: Annotated[str | None, FieldKey("job", NAME)] = None
    """None: every job."""
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class ExactlyOnce:
    """Each message of the job was delivered once, and no other message was."""

    name: ClassVar[str] = "exactly-once"
    phases: ClassVar[tuple[Phase, ...]] = ("finally",)
    job: Annotated[str, FieldKey("job", NAME)]
    line: int = 0


def _lines(node: Node) -> tuple[bytes, ...]:
    TEXT.read(node)
    return tuple(lines_at(node))


@dataclass(frozen=True, slots=True, kw_only=True)
class ExpectedResults:
    """The caller got the lines of this file as results, in any order."""

    name: ClassVar[str] = "results"
    phases: ClassVar[tuple[Phase, ...]] = ("finally",)
    job: Annotated[str, FieldKey("job", NAME)]
    expected: Annotated[tuple[bytes, ...], FieldKey("file", Form("a file", _lines, TEXT.schema))]
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class InOrder:
    """Results came in the order in which their messages were sent."""

    name: ClassVar[str] = "in-order"
    phases: ClassVar[tuple[Phase, ...]] = ("always", "finally")
    job: Annotated[str, FieldKey("job", NAME)]
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Bounded:
    """There were never more than `limit` messages of the job that were sent and had not ended."""

    name: ClassVar[str] = "bounded"
    phases: ClassVar[tuple[Phase, ...]] = ("always",)
    job: Annotated[str, FieldKey("what", IN_FLIGHT)]
    limit: Annotated[int, FieldKey("limit", whole(1, 10**12))]
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Drained:
    """Nothing of the job is in flight: at the end, or at some moment within `within` after step `after` (or the
    start)."""

    name: ClassVar[str] = "drained"
    phases: ClassVar[tuple[Phase, ...]] = ("eventually", "finally")
    job: Annotated[str, FieldKey("job", NAME)]
    within_ns: Annotated[int | None, FieldKey("within", DURATION)] = None
    after: Annotated[str | None, FieldKey("after", NAME)] = None
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Registered:
    """At one moment within `within` after step `after` (or the start), all instances of these servers live and are in
    the registry."""

    name: ClassVar[str] = "registered"
    phases: ClassVar[tuple[Phase, ...]] = ("eventually",)
    servers: Annotated[tuple[str, ...], FieldKey("servers", list_of(NAME, least=1))]
    within_ns: Annotated[int, FieldKey("within", DURATION)]
    after: Annotated[str | None, FieldKey("after", NAME)] = None
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Latency:
    """Quantiles of the time from the first sending of a message to its delivery. Messages that were in flight during a
    step of `outside` are left out."""

    name: ClassVar[str] = "latency"
    phases: ClassVar[tuple[Phase, ...]] = ("finally",)
    job: Annotated[str, FieldKey("job", NAME)]
    p50_ns: Annotated[int | None, FieldKey("p50", DURATION)] = None
    p99_ns: Annotated[int | None, FieldKey("p99", DURATION)] = None
    outside: Annotated[tuple[str, ...], FieldKey("outside", list_of(NAME))] = ()
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class NoOrphans:
    """Nothing is left open at the end: no task, window, link or lease."""

    name: ClassVar[str] = "no-orphans"
    phases: ClassVar[tuple[Phase, ...]] = ("finally",)
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class OneHolder:
    """Only the server's latest leader acts, even if an earlier one may_send that it still leads. Keeping the server's
    store counts as acting. `fenced`: no worker obeys an earlier leader after a later one."""

    name: ClassVar[str] = "one-holder"
    phases: ClassVar[tuple[Phase, ...]] = ("always", "finally")
    server: Annotated[str, FieldKey("server", NAME)]
    fenced: Annotated[bool, FieldKey("fenced", FLAG)] = False
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Linearizable:
    """What the clients of this store saw fits one order of operations, in which each happens between its call and its
    return. `model` is the kind of value; "register": one value, or none."""

    name: ClassVar[str] = "linearizable"
    phases: ClassVar[tuple[Phase, ...]] = ("always", "finally")
    use: Annotated[str, FieldKey("store", NAME)]
    model: Annotated[str, FieldKey("model", one_of("a model", ["register"]))] = "register"
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class AtMostOnce:
    """No server ran user code for a message more often than the job's route visits it."""

    name: ClassVar[str] = "at-most-once"
    phases: ClassVar[tuple[Phase, ...]] = ("always", "finally")
    job: Annotated[str, FieldKey("job", NAME)]
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class PerKeyOrder:
    """For messages whose payloads begin with the same word, results came in the order sent."""

    name: ClassVar[str] = "per-key-order"
    phases: ClassVar[tuple[Phase, ...]] = ("always", "finally")
    job: Annotated[str, FieldKey("job", NAME)]
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadlineHonest:
    """Each message of a job with a deadline ended within it and the grace, and none expired too early."""

    name: ClassVar[str] = "deadline-honest"
    phases: ClassVar[tuple[Phase, ...]] = ("always", "finally")
    job: Annotated[str, FieldKey("job", NAME)]
    grace_ns: Annotated[int, FieldKey("grace", DURATION)] = 100_000_000
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Goodput:
    """Results came at this rate at least: on average, or while step `during` was active."""

    name: ClassVar[str] = "goodput"
    phases: ClassVar[tuple[Phase, ...]] = ("finally",)
    job: Annotated[str, FieldKey("job", NAME)]
    least: Annotated[Rate, FieldKey("least", RATE)]
    during: Annotated[str | None, FieldKey("during", NAME)] = None
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class StaleRoute:
    """An instance that has left the registry runs nothing from `within` later on. `server`: only instances of that
    server."""

    name: ClassVar[str] = "stale-route"
    phases: ClassVar[tuple[Phase, ...]] = ("always", "finally")
    within_ns: Annotated[int, FieldKey("within", DURATION)]
    server: Annotated[str | None, FieldKey("server", NAME)] = None
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Converged:
    """At some moment within `within` after step `after` (or the start), all living processes see the registry as it
    is."""

    name: ClassVar[str] = "converged"
    phases: ClassVar[tuple[Phase, ...]] = ("eventually",)
    within_ns: Annotated[int, FieldKey("within", DURATION)]
    after: Annotated[str | None, FieldKey("after", NAME)] = None
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Custom:
    """A function of the scenario's own. It gets the history (`palm.sim.history.History`), whose `received` has the
    results and errors of each job in order, and returns what is wrong in words, or nothing."""

    name: ClassVar[str] = "custom"
    phases: ClassVar[tuple[Phase, ...]] = ("finally",)
    run: Annotated[Run, FieldKey("run", FUNCTION)]
    line: int = 0


Check = (
    Conserved
    | ExactlyOnce
    | ExpectedResults
    | InOrder
    | Bounded
    | Drained
    | Registered
    | Latency
    | NoOrphans
    | OneHolder
    | Linearizable
    | AtMostOnce
    | PerKeyOrder
    | DeadlineHonest
    | Goodput
    | StaleRoute
    | Converged
    | Custom
)

CHECKS: Mapping[str, type[Check]] = {
    "conserved": Conserved,
    "exactly-once": ExactlyOnce,
    "results": ExpectedResults,
    "in-order": InOrder,
    "bounded": Bounded,
    "drained": Drained,
    "registered": Registered,
    "latency": Latency,
    "no-orphans": NoOrphans,
    "one-holder": OneHolder,
    "linearizable": Linearizable,
    "at-most-once": AtMostOnce,
    "per-key-order": PerKeyOrder,
    "deadline-honest": DeadlineHonest,
    "goodput": Goodput,
    "stale-route": StaleRoute,
    "converged": Converged,
    "custom": Custom,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Sighting:
    """An event that must (`sometimes`) or must not (`never`) happen: at this server, in this job, while step `during`
    is active."""

    seen: Annotated[str, FieldKey("seen", one_of("an event", [kind.value for kind in EntryKind]))]
    server: Annotated[str | None, FieldKey("server", NAME)] = None
    job: Annotated[str | None, FieldKey("job", NAME)] = None
    name: Annotated[str | None, FieldKey("name", NAME)] = None
    """The name of a mark in user code."""
    during: Annotated[str | None, FieldKey("during", NAME)] = None
    line: int = 0


CHECK = one_of("a check", CHECKS)
SEEN = block_of(Sighting, "expectation")


@dataclass(frozen=True, slots=True, kw_only=True)
class _CheckKeys:
    check: Annotated[str, FieldKey("check", CHECK)]


def _check_in(phase: Phase) -> Form[Check]:
    def read(node: Node) -> Check:
        if not isinstance(node, YamlMapping) or "check" not in node.entries:
            node.refuse("a check, as {check: exactly-once, job: main}")
        name = CHECK.read(node.entries["check"])
        shape = CHECKS[name]
        if phase not in shape.phases:
            node.entries["check"].place.refuse(f"{name} is a check of {' and '.join(shape.phases)}, not of {phase}")
        check = take(node, shape, what=f"check {name}", beside=keys_of(_CheckKeys))
        if isinstance(check, Latency):
            if check.p50_ns is None and check.p99_ns is None:
                node.place.refuse("check latency needs p50, p99 or both")
            check_quantiles(node, check.p50_ns, check.p99_ns)
        return check

    def schema() -> Mapping[str, Any]:
        shapes = []
        for name, shape in CHECKS.items():
            if phase in shape.phases:
                one = dict(schema_of(shape, _CheckKeys))
                one["properties"] = {**one["properties"], "check": {"const": name}}
                shapes.append(one)
        return {"anyOf": shapes}

    return Form("a check", read, schema)


def _bite(text: str) -> bool:
    if text not in ("must-bite", "may-miss"):
        raise ValueError(did_you_mean(text, ["must-bite", "may-miss"]).strip(" ()"))
    return text == "must-bite"


@dataclass(frozen=True, slots=True, kw_only=True)
class Expect:
    """What a run must fulfil: checks that hold at all times, from some moment on, or at the end, and events that must
    or must not happen."""

    always: Annotated[tuple[Check, ...], FieldKey("always", list_of(_check_in("always")))] = ()
    eventually: Annotated[tuple[Check, ...], FieldKey("eventually", list_of(_check_in("eventually")))] = ()
    finally_: Annotated[tuple[Check, ...], FieldKey("finally", list_of(_check_in("finally")))] = ()
    sometimes: Annotated[tuple[Sighting, ...], FieldKey("sometimes", list_of(SEEN))] = ()
    never: Annotated[tuple[Sighting, ...], FieldKey("never", list_of(SEEN))] = ()
    faults_must_bite: Annotated[bool, FieldKey("faults", scalar("must-bite or may-miss", _bite))] = True
    """A step that was never done, or touched nothing, makes the run inconclusive."""
