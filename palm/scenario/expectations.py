"""Defines the syntax of the checks and expected events in a scenario file's `expect` block. The package
`palm.scenario.checks` evaluates the checks after a run.

To add a check, write a class, list it in `CHECKS` and `CHECKS_IN_PHASE`, and add its function to
`palm.scenario.checks.evaluate`.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Annotated, Any, Literal, Mapping

from palm.errors import did_you_mean
from palm.scenario.distributions import check_quantiles
from palm.scenario.files import lines_at
from palm.scenario.parsers import (
    DURATION,
    FLAG,
    NAME,
    RATE,
    TEXT,
    FieldKey,
    Parser,
    block_of,
    integer,
    keys_of,
    list_of,
    one_of,
    parse_block,
    scalar,
    variant_schemas,
)
from palm.scenario.sources import FUNCTION, CodeRef
from palm.scenario.units import Rate
from palm.scenario.yaml_strict import Node, YamlMapping
from palm.search.blind_spots import REAL_SERVICE, UNSEEN_WRITES
from palm.sim.history import EntryKind

Phase = Literal["always", "eventually", "finally"]


def _parse_in_flight(text: str) -> str:
    if re.fullmatch(r"[A-Za-z0-9_-]{1,128}\.in-flight", text) is None:
        raise ValueError("only a job's number of messages in flight can be bounded: write JOB.in-flight")
    return text.removesuffix(".in-flight")


IN_FLIGHT = scalar("a quantity such as main.in-flight", _parse_in_flight, pattern=r"\.in-flight$")


@dataclass(frozen=True, slots=True, kw_only=True)
class Conserved:
    """Checks that the number of messages sent always equals the number delivered, failed, expired, dead-lettered or
    still in flight. This check runs for every job, even if the scenario does not list the check.
    """

    job: Annotated[str | None, FieldKey("job", NAME)] = None
    """The job to check, or None for every job."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ExactlyOnce:
    """Checks that the result of each of a job's messages was delivered exactly once, and that nothing else was
    delivered.
    """

    job: Annotated[str, FieldKey("job", NAME)]


def _read_lines(node: Node) -> tuple[bytes, ...]:
    TEXT.read(node)
    return tuple(lines_at(node))


@dataclass(frozen=True, slots=True, kw_only=True)
class ExpectedResults:
    """Checks that a job's results are equal to the lines of a given file, in any order."""

    job: Annotated[str, FieldKey("job", NAME)]
    expected: Annotated[tuple[bytes, ...], FieldKey("file", Parser("a file", _read_lines, TEXT.schema))]


@dataclass(frozen=True, slots=True, kw_only=True)
class InOrder:
    """Checks that a job's results arrived in the order in which their messages were sent."""

    job: Annotated[str, FieldKey("job", NAME)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Bounded:
    """Checks that a job never had more than `limit` messages in flight."""

    job: Annotated[str, FieldKey("what", IN_FLIGHT)]
    limit: Annotated[int, FieldKey("limit", integer(1, 10**12))]


@dataclass(frozen=True, slots=True, kw_only=True)
class Drained:
    """Checks that a job has no messages in flight at the end of the run.

    If the key `within` is given, the job must instead reach zero messages in flight within that time. The time limit is
    measured from the end of the script step named by the key `after`, or by default from the start of the run.
    """

    job: Annotated[str, FieldKey("job", NAME)]
    within_ns: Annotated[int | None, FieldKey("within", DURATION)] = None
    after: Annotated[str | None, FieldKey("after", NAME)] = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Registered:
    """Checks that all instances of the given servers are running and registered in etcd within the time limit set by
    the key `within`.

    The time limit is measured from the end of the script step named by the key `after`, or by default from the start of
    the run.
    """

    servers: Annotated[tuple[str, ...], FieldKey("servers", list_of(NAME, min_items=1))]
    within_ns: Annotated[int, FieldKey("within", DURATION)]
    after: Annotated[str | None, FieldKey("after", NAME)] = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Latency:
    """Checks a job's median (`p50`) and 99th-percentile (`p99`) latency against upper limits.

    Latency is the time from when a message is first sent until its result is delivered. Messages that were in flight
    during one of the faults listed under the key `outside` are excluded.
    """

    job: Annotated[str, FieldKey("job", NAME)]
    p50_ns: Annotated[int | None, FieldKey("p50", DURATION)] = None
    p99_ns: Annotated[int | None, FieldKey("p99", DURATION)] = None
    outside: Annotated[tuple[str, ...], FieldKey("outside", list_of(NAME))] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class NoOrphans:
    """Checks that no task, flow-control window, connection or etcd lease is left open at the end of the run."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OneHolder:
    """Checks that only a server's most recently elected leader acts as leader, even if an earlier leader has not
    noticed that it was replaced.

    Serving as the primary replica of the server's key-value store also counts as acting as leader. With `fenced: true`,
    the check also requires that no worker accepts work from an old leader after that worker has accepted work from a
    newer leader.
    """

    server: Annotated[str, FieldKey("server", NAME)]
    fenced: Annotated[bool, FieldKey("fenced", FLAG)] = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Linearizable:
    """Checks that a key-value store is linearizable. The results that the store's clients saw must match some
    sequential order of the operations. In that order, each operation must take effect after it was called and before it
    returned.

    The key `model` names the data type of each store entry. The only supported model is "register", an entry that holds
    one value or none.
    """

    workload: Annotated[str, FieldKey("store", NAME)]
    model: Annotated[str, FieldKey("model", one_of("a model", ["register"]))] = "register"


@dataclass(frozen=True, slots=True, kw_only=True)
class AtMostOnce:
    """Checks that no server processed a message more often than that server appears in the job's route (its list of
    stages).
    """

    job: Annotated[str, FieldKey("job", NAME)]


@dataclass(frozen=True, slots=True, kw_only=True)
class PerKeyOrder:
    """Checks that the results of messages with the same key were delivered in the order in which the messages were
    sent. A message's key is the first word of its payload.
    """

    job: Annotated[str, FieldKey("job", NAME)]


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadlineHonest:
    """Checks that no message of a job expired before its deadline. Also checks that each message finished no later than
    the grace period (`grace`) after its deadline.
    """

    job: Annotated[str, FieldKey("job", NAME)]
    grace_ns: Annotated[int, FieldKey("grace", DURATION)] = 100_000_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Goodput:
    """Checks that a job's results arrived at or above the minimum rate given by the key `least`.

    The rate is averaged over the whole job, or over the time when the fault named by the key `during` was active.
    """

    job: Annotated[str, FieldKey("job", NAME)]
    min_rate: Annotated[Rate, FieldKey("least", RATE)]
    during: Annotated[str | None, FieldKey("during", NAME)] = None


@dataclass(frozen=True, slots=True, kw_only=True)
class StaleRoute:
    """Checks that server instances stop processing messages soon after they are removed from the registry.

    The key `within` sets the longest allowed delay. The optional key `server` limits the check to the instances of one
    server.
    """

    within_ns: Annotated[int, FieldKey("within", DURATION)]
    server: Annotated[str | None, FieldKey("server", NAME)] = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Converged:
    """Checks that every running process has an up-to-date cache of the registry within the time limit set by the key
    `within`.

    The time limit is measured from the end of the script step named by the key `after`, or by default from the start of
    the run.
    """

    within_ns: Annotated[int, FieldKey("within", DURATION)]
    after: Annotated[str | None, FieldKey("after", NAME)] = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Custom:
    """A check that calls a user-defined function after the run.

    The function receives a `palm.sim.history.History` object, whose `received` attribute lists each job's results and
    errors in order. The function fails by raising `AssertionError` or by returning a description of the problem.
    """

    run: Annotated[CodeRef, FieldKey("run", FUNCTION)]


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

CHECKS_IN_PHASE: Mapping[Phase, set[type[Check]]] = {
    "always": {
        Conserved,
        InOrder,
        Bounded,
        OneHolder,
        Linearizable,
        AtMostOnce,
        PerKeyOrder,
        DeadlineHonest,
        StaleRoute,
    },
    "eventually": {Drained, Registered, Converged},
    "finally": {
        Conserved,
        ExactlyOnce,
        ExpectedResults,
        InOrder,
        Drained,
        Latency,
        NoOrphans,
        OneHolder,
        Linearizable,
        AtMostOnce,
        PerKeyOrder,
        DeadlineHonest,
        Goodput,
        StaleRoute,
        Custom,
    },
}
"""The checks that each key of an `expect` block accepts."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ExpectedEvent:
    """An event that must occur (if listed under `sometimes`) or must not occur (if listed under `never`) during a run.

    The optional keys `server`, `job` and `during` restrict the match to one server, one job, or the time when a given
    fault is active.
    """

    kind: Annotated[str, FieldKey("seen", one_of("an event", [kind.value for kind in EntryKind]))]
    server: Annotated[str | None, FieldKey("server", NAME)] = None
    job: Annotated[str | None, FieldKey("job", NAME)] = None
    name: Annotated[str | None, FieldKey("name", NAME)] = None
    """The name that user code passes to `self.mark`."""
    during: Annotated[str | None, FieldKey("during", NAME)] = None


CHECK = one_of("a check", CHECKS)
EXPECTED_EVENT = block_of(ExpectedEvent, "expectation")


@dataclass(frozen=True, slots=True, kw_only=True)
class _CheckKeys:
    check: Annotated[str, FieldKey("check", CHECK)]


def _check_parser(phase: Phase) -> Parser[Check]:
    def read(node: Node) -> Check:
        if not isinstance(node, YamlMapping) or "check" not in node.entries:
            node.reject("a check such as {check: exactly-once, job: main}")
        name = CHECK.read(node.entries["check"])
        check_type = CHECKS[name]
        phases = [other for other, allowed in CHECKS_IN_PHASE.items() if check_type in allowed]
        if phase not in phases:
            node.entries["check"].position.reject(f"{name} belongs under {' or '.join(phases)}, not under {phase}")
        check = parse_block(node, check_type, description=f"check {name}", extra_keys=keys_of(_CheckKeys))
        if isinstance(check, Latency):
            if check.p50_ns is None and check.p99_ns is None:
                node.position.reject("check latency needs p50, p99 or both")
            check_quantiles(node, check.p50_ns, check.p99_ns)
        return check

    def schema() -> Mapping[str, Any]:
        allowed = {name: check_type for name, check_type in CHECKS.items() if check_type in CHECKS_IN_PHASE[phase]}
        return {"anyOf": variant_schemas("check", allowed, _CheckKeys)}

    return Parser("a check", read, schema)


def _parse_fault_policy(text: str) -> bool:
    if text not in ("must-bite", "may-miss"):
        raise ValueError(did_you_mean(text, ["must-bite", "may-miss"]).strip(" ()"))
    return text == "must-bite"


@dataclass(frozen=True, slots=True, kw_only=True)
class Expect:
    """The requirements that a run of a scenario must meet. A requirement is either a check, or an event that must or
    must not occur. Each check must hold at all times, eventually, or at the end of the run.
    """

    always: Annotated[tuple[Check, ...], FieldKey("always", list_of(_check_parser("always")))] = ()
    eventually: Annotated[tuple[Check, ...], FieldKey("eventually", list_of(_check_parser("eventually")))] = ()
    finally_: Annotated[tuple[Check, ...], FieldKey("finally", list_of(_check_parser("finally")))] = ()
    sometimes: Annotated[tuple[ExpectedEvent, ...], FieldKey("sometimes", list_of(EXPECTED_EVENT))] = ()
    never: Annotated[tuple[ExpectedEvent, ...], FieldKey("never", list_of(EXPECTED_EVENT))] = ()
    faults_must_have_effect: Annotated[
        bool, FieldKey("faults", scalar("must-bite or may-miss", _parse_fault_policy))
    ] = True
    """Whether the run counts as inconclusive if a scripted fault was never injected or had no effect."""
    allow_failed_tasks: Annotated[tuple[str, ...], FieldKey("allow_failed_tasks", list_of(TEXT))] = ()
    """The functions whose tasks may fail for good, each as `server.function` or as a Django task's dotted name."""
    allow_blind: Annotated[
        tuple[str, ...], FieldKey("allow_blind", list_of(one_of("a cause", [REAL_SERVICE, UNSEEN_WRITES])))
    ] = ()
    """The causes from `palm.search.blind_spots` that do not make a run or a search inconclusive."""
