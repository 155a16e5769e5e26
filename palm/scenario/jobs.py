"""Parses a scenario's `load` block, which lists the jobs to run with their clients, messages, routes and rates."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Mapping

from palm.core.limits import MAX_PRIORITY
from palm.core.route import MAX_STAGES, Route, RouteText, parse_route, parse_stage
from palm.errors import BadRequest
from palm.scenario.cpu import CLIENT_CPU
from palm.scenario.distributions import DELAY, SIZES
from palm.scenario.files import find_at, lines_at
from palm.scenario.generators import GENERATORS
from palm.scenario.parsers import (
    DURATION,
    FLAG,
    NAME,
    RATE,
    TEXT,
    FieldKey,
    Parser,
    block_of,
    exactly_one,
    integer,
    list_of,
    one_of,
    scalar,
)
from palm.scenario.sources import FUNCTION, CodeRef
from palm.scenario.units import Rate
from palm.scenario.yaml_strict import Node, Text, YamlList, YamlMapping, node_at
from palm.sim.draws import ZERO, Distribution
from palm.sim.processor import FREE, Costs
from palm.wire.metadata import encode_metadata

MAX_MESSAGES = 100_000_000


def _read_file(node: Node) -> Path:
    path = find_at(node, TEXT.read(node))
    if not lines_at(node):
        node.reject("a file with at least one line", " (it is empty)")
    return path


_GENERATOR = one_of("a payload generator", GENERATORS)


def _read_payload(node: Node) -> str | CodeRef:
    """Parse the name of a built-in payload generator (`words` or `numbers`), or a reference to a user-defined generator
    function.
    """
    is_function = isinstance(node, Text) and (".py" in node.value or ":" in node.value)
    return FUNCTION.read(node) if is_function else _GENERATOR.read(node)


PAYLOAD = Parser(
    "a payload generator, or a function such as orders.py:some",
    _read_payload,
    lambda: {"anyOf": [dict(_GENERATOR.schema()), dict(FUNCTION.schema())]},
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Messages:
    """The number of messages in a job and the source of their payloads.

    There are four possible sources of payloads: a built-in generator, a user-defined function, the lines of a file
    (repeated if necessary), or random bytes with configurable payload sizes.
    """

    count: Annotated[int, FieldKey("count", integer(1, MAX_MESSAGES))]
    payload: Annotated[str | CodeRef | None, FieldKey("payload", PAYLOAD)] = None
    file: Annotated[Path | None, FieldKey("file", Parser("a file", _read_file, TEXT.schema))] = None
    sizes: Annotated[Distribution | None, FieldKey("sizes", SIZES)] = None


def _check_messages(messages: Messages, node: Node) -> None:
    if sum(item is not None for item in (messages.payload, messages.file, messages.sizes)) != 1:
        node.position.reject("messages need exactly one of the keys payload, file and sizes")


MESSAGES = block_of(Messages, "messages", check=_check_messages, rules=exactly_one("payload", "file", "sizes"))


def _parse_stage(text: str) -> str:
    try:
        return str(parse_stage(text))
    except BadRequest as error:
        raise ValueError("write SERVER.FUNCTION; each name is 1 to 128 ASCII letters, digits, '_' or '-'") from error


STAGE = scalar("a stage such as clean.line", _parse_stage, pattern=r"^[A-Za-z0-9_-]{1,128}\.[A-Za-z0-9_-]{1,128}$")


def _read_route(node: Node) -> Route:
    route = _read_stages(node)
    if len(route) > MAX_STAGES:
        node.reject(f"at most {MAX_STAGES} stages")
    try:
        return parse_route(route)
    except BadRequest as error:
        node.position.reject(str(error))


def _read_stages(node: Node) -> list[str | list[RouteText] | dict[str, RouteText]]:
    """Convert the YAML for a job's route to plain Python values: a string for each stage, and a list or dict wherever
    the route splits into parallel branches.
    """
    route: list[str | list[RouteText] | dict[str, RouteText]] = []
    for item in list_of(_RAW_NODE, min_items=1).read(node):
        if isinstance(item, YamlList):
            route.append([_read_stages(branch) for branch in item.items])
        elif isinstance(item, YamlMapping):
            route.append({name: _read_stages(branch) for name, branch in item.entries.items()})
        else:
            route.append(STAGE.read(item))
    return route


_RAW_NODE: Parser[Node] = Parser("a stage such as clean.line", lambda node: node)


def route_schema() -> Mapping[str, Any]:
    branches = {"$ref": "#/$defs/route"}
    by_name = {"type": "object", "additionalProperties": branches}
    stages = {"anyOf": [dict(STAGE.schema()), {"type": "array", "items": branches}, by_name]}
    return {"type": "array", "items": stages, "minItems": 1, "maxItems": MAX_STAGES}


ROUTE: Parser[Route] = Parser("a list of stages such as clean.line", _read_route, lambda: {"$ref": "#/$defs/route"})


_HEADER_VALUE = scalar("text", str, ("str", "int", "float", "bool"))


def _read_headers(node: Node) -> Mapping[str, str]:
    if not isinstance(node, YamlMapping):
        node.position.reject(f"expected {HEADERS.expected}")  # without the value, which may be a token
    headers = {name: _HEADER_VALUE.read(value) for name, value in node.entries.items()}
    try:
        encode_metadata(headers)
    except BadRequest as error:
        node.position.reject(str(error))
    return headers


HEADERS = Parser(
    "a mapping of headers such as {user: ann}",
    _read_headers,
    lambda: {"type": "object", "additionalProperties": dict(_HEADER_VALUE.schema())},
)


@dataclass(frozen=True, slots=True, kw_only=True)
class JobBlock:
    """One job in a scenario's load: a stream of messages that a client sends through a list of server functions.

    If the key `rate` is given, messages are sent at that rate. If the key `window` is given, the client keeps that many
    messages in flight. If neither `rate` nor `window` is given, messages are sent as fast as the client's flow control
    allows.
    """

    id: Annotated[str, FieldKey("id", NAME)]
    client: Annotated[str, FieldKey("client", NAME)]
    """The name of the host on which the job's client runs."""
    route: Annotated[Route, FieldKey("route", ROUTE)]
    messages: Annotated[Messages, FieldKey("messages", MESSAGES)]
    rate: Annotated[Rate | None, FieldKey("rate", RATE)] = None
    window: Annotated[int | None, FieldKey("window", integer(1, 1_000_000))] = None
    clients: Annotated[int, FieldKey("clients", integer(1, 10_000))] = 1
    """The number of clients that run the job. Each client has its own process and payloads, and is identified by the
    job's id and an index, such as `main[0]`.
    """
    start_ns: Annotated[int, FieldKey("start", DURATION)] = 0
    """The time at which the job's client starts, in nanoseconds from the start of the run."""
    consume_time: Annotated[Distribution, FieldKey("takes", DELAY)] = ZERO
    """How long the caller spends on each result before it reads the next one."""
    cpu: Annotated[Costs, FieldKey("cpu", CLIENT_CPU)] = FREE
    """PALM's CPU overhead in the client. Jobs that share a client process must specify the same overhead."""
    ordered: Annotated[bool, FieldKey("ordered", FLAG)] = False
    deadline_ns: Annotated[int | None, FieldKey("deadline", DURATION)] = None
    at_most_once: Annotated[bool, FieldKey("at_most_once", FLAG)] = False
    priority: Annotated[int, FieldKey("priority", integer(-MAX_PRIORITY, MAX_PRIORITY))] = 0
    headers: Annotated[Mapping[str, str] | None, FieldKey("headers", HEADERS)] = None
    """The headers of every message, which middleware and `self.message.headers` see."""
    calls: Annotated[bool, FieldKey("calls", FLAG)] = False
    """Whether each message is sent as a separate call, as with `client.call`, instead of as part of a stream. For a job
    of separate calls, the key `window` is the number of concurrent callers.
    """

    def client_of(self, name: str) -> tuple[str, str, int]:
        """Return the name, host and start time of the client process that runs `name`, one of `client_job_names`.

        Jobs on the same host normally share a client process. However, a job that has several clients or a delayed
        start never shares a process.
        """
        has_own_client = self.clients > 1 or self.start_ns
        return f"client@{self.client}" + (f"/{name}" if has_own_client else ""), self.client, self.start_ns

    @property
    def client_job_names(self) -> tuple[str, ...]:
        """The names under which the job's messages are counted. A job with one client uses the job's id as its only
        name. A job with several clients has one name for each client.
        """
        return (self.id,) if self.clients == 1 else tuple(f"{self.id}[{n}]" for n in range(self.clients))


def _check_job(job: JobBlock, node: Node) -> None:
    if job.rate is not None and job.window is not None:
        node_at(node, "window").position.reject("a job can have the key 'rate' or the key 'window', but not both")
    if job.deadline_ns == 0:
        node_at(node, "deadline").reject("a deadline of more than 0")


LOAD = list_of(
    block_of(JobBlock, "job", check=_check_job, rules={"not": {"required": ["rate", "window"]}}), min_items=1
)
