"""The checks and events that an `expect` block can specify. `palm.scenario.checks` evaluates them.

To add a check, write a class, list it in `CHECKS`, and add a case to `palm.scenario.checks.judge`.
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
    parse_block,
    scalar,
    schema_of,
    whole,
)
from palm.scenario.sources import FUNCTION, Run
from palm.scenario.units import Rate
from palm.scenario.yaml_strict import Node, YamlMapping
from palm.sim.history import EntryKind

Phase = Literal["always", "eventually", "finally"]


def _gauge(text: str) -> str:
    if re.fullmatch(r"[A-Za-z0-9_-]{1,128}\.in-flight", text) is None:
        raise ValueError("only JOB.in-flight can be bounded")
    return text.removesuffix(".in-flight")


IN_FLIGHT = scalar("a quantity such as main.in-flight", _gauge, pattern=r"\.in-flight$")


@dataclass(frozen=True, slots=True, kw_only=True)
class Conserved:
    """At all times, sent = delivered + failed + expired + dead-lettered + in flight. This is always checked for every
    job.
    """

    name: ClassVar[str] = "conserved"
    phases: ClassVar[tuple[Phase, ...]] = ("always", "finally")
    job: Annotated[str | None, FieldKey("job", NAME)] = None
    """The job to check, or None for every job."""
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
    """The caller received the lines of this file as results, in any order."""

    name: ClassVar[str] = "results"
    phases: ClassVar[tuple[Phase, ...]] = ("finally",)
    job: Annotated[str, FieldKey("job", NAME)]
    expected: Annotated[tuple[bytes, ...], FieldKey("file", Form("a file", _lines, TEXT.schema))]
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class InOrder:
    """Results arrived in the order in which their messages were sent."""

    name: ClassVar[str] = "in-order"
    phases: ClassVar[tuple[Phase, ...]] = ("always", "finally")
    job: Annotated[str, FieldKey("job", NAME)]
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Bounded:
    """The job never had more than `limit` messages in flight."""

    name: ClassVar[str] = "bounded"
    phases: ClassVar[tuple[Phase, ...]] = ("always",)
    job: Annotated[str, FieldKey("what", IN_FLIGHT)]
    limit: Annotated[int, FieldKey("limit", whole(1, 10**12))]
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Drained:
    """The job has no messages in flight at the end of the run, or at some time no later than `within` after step
    `after` (by default, the start of the run).
    """

    name: ClassVar[str] = "drained"
    phases: ClassVar[tuple[Phase, ...]] = ("eventually", "finally")
    job: Annotated[str, FieldKey("job", NAME)]
    within_ns: Annotated[int | None, FieldKey("within", DURATION)] = None
    after: Annotated[str | None, FieldKey("after", NAME)] = None
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Registered:
    """All instances of these servers are alive and registered at some time no later than `within` after step `after`
    (by default, the start of the run).
    """

    name: ClassVar[str] = "registered"
    phases: ClassVar[tuple[Phase, ...]] = ("eventually",)
    servers: Annotated[tuple[str, ...], FieldKey("servers", list_of(NAME, least=1))]
    within_ns: Annotated[int, FieldKey("within", DURATION)]
    after: Annotated[str | None, FieldKey("after", NAME)] = None
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Latency:
    """Upper limits for quantiles of the time from a message's first attempt to its delivery. Messages that were in
    flight during a step listed in `outside` are excluded.
    """

    name: ClassVar[str] = "latency"
    phases: ClassVar[tuple[Phase, ...]] = ("finally",)
    job: Annotated[str, FieldKey("job", NAME)]
    p50_ns: Annotated[int | None, FieldKey("p50", DURATION)] = None
    p99_ns: Annotated[int | None, FieldKey("p99", DURATION)] = None
    outside: Annotated[tuple[str, ...], FieldKey("outside", list_of(NAME))] = ()
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class NoOrphans:
    """No task, flow-control window, link or lease is left open at the end of the run."""

    name: ClassVar[str] = "no-orphans"
    phases: ClassVar[tuple[Phase, ...]] = ("finally",)
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class OneHolder:
    """Only the server's latest leader acts, even if an earlier one believes that it still leads. Serving as store
    primary counts as acting. With `fenced`, no worker accepts work from an old leader once it has accepted work from a
    newer one.
    """

    name: ClassVar[str] = "one-holder"
    phases: ClassVar[tuple[Phase, ...]] = ("always", "finally")
    server: Annotated[str, FieldKey("server", NAME)]
    fenced: Annotated[bool, FieldKey("fenced", FLAG)] = False
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Linearizable:
    """The store is linearizable: its clients' results match an order in which each operation takes effect between its
    call and its return. `model` is the data type. A "register" holds one value or none.
    """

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
    """Results of messages whose payloads begin with the same word arrived in the order sent."""

    name: ClassVar[str] = "per-key-order"
    phases: ClassVar[tuple[Phase, ...]] = ("always", "finally")
    job: Annotated[str, FieldKey("job", NAME)]
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadlineHonest:
    """Each message of the job ended within its deadline plus `grace`, and none expired early."""

    name: ClassVar[str] = "deadline-honest"
    phases: ClassVar[tuple[Phase, ...]] = ("always", "finally")
    job: Annotated[str, FieldKey("job", NAME)]
    grace_ns: Annotated[int, FieldKey("grace", DURATION)] = 100_000_000
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Goodput:
    """Results arrived at a rate of at least `least`, on average or while step `during` was active."""

    name: ClassVar[str] = "goodput"
    phases: ClassVar[tuple[Phase, ...]] = ("finally",)
    job: Annotated[str, FieldKey("job", NAME)]
    least: Annotated[Rate, FieldKey("least", RATE)]
    during: Annotated[str | None, FieldKey("during", NAME)] = None
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class StaleRoute:
    """No instance runs a message more than `within` after it left the registry. `server` limits the check to the
    instances of one server.
    """

    name: ClassVar[str] = "stale-route"
    phases: ClassVar[tuple[Phase, ...]] = ("always", "finally")
    within_ns: Annotated[int, FieldKey("within", DURATION)]
    server: Annotated[str | None, FieldKey("server", NAME)] = None
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Converged:
    """Every live process has an up-to-date view of the registry at some time no later than `within` after step `after`
    (by default, the start of the run).
    """

    name: ClassVar[str] = "converged"
    phases: ClassVar[tuple[Phase, ...]] = ("eventually",)
    within_ns: Annotated[int, FieldKey("within", DURATION)]
    after: Annotated[str | None, FieldKey("after", NAME)] = None
    line: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Custom:
    """A user-defined check. The function receives a `palm.sim.history.History`, whose `received` lists each job's
    results and errors in order. It returns a description of the problem, or None.
    """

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
    """An event that must occur (`sometimes`) or must not (`never`), optionally limited to a server, a job, or the time
    when step `during` is active.
    """

    seen: Annotated[str, FieldKey("seen", one_of("an event", [kind.value for kind in EntryKind]))]
    server: Annotated[str | None, FieldKey("server", NAME)] = None
    job: Annotated[str | None, FieldKey("job", NAME)] = None
    name: Annotated[str | None, FieldKey("name", NAME)] = None
    """The name that user code passes to `self.mark`."""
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
            node.entries["check"].place.refuse(f"{name} belongs under {' or '.join(shape.phases)}, not under {phase}")
        check = parse_block(node, shape, what=f"check {name}", beside=keys_of(_CheckKeys))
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
    """The requirements for a run: checks that must hold always, eventually or at the end, and events that must or must
    not occur.
    """

    always: Annotated[tuple[Check, ...], FieldKey("always", list_of(_check_in("always")))] = ()
    eventually: Annotated[tuple[Check, ...], FieldKey("eventually", list_of(_check_in("eventually")))] = ()
    finally_: Annotated[tuple[Check, ...], FieldKey("finally", list_of(_check_in("finally")))] = ()
    sometimes: Annotated[tuple[Sighting, ...], FieldKey("sometimes", list_of(SEEN))] = ()
    never: Annotated[tuple[Sighting, ...], FieldKey("never", list_of(SEEN))] = ()
    faults_must_bite: Annotated[bool, FieldKey("faults", scalar("must-bite or may-miss", _bite))] = True
    """Whether the run is inconclusive if a step never ran or had no effect."""
