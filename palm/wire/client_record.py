"""The status record that a client publishes: its long-running jobs, its backlog and its message counts.

The same JSON is the value of the client's key in the registry and the body of its `palm.wire.monitoring.ClientReport`.
"""

from __future__ import annotations

import json
import math
from typing import Any, Mapping, NamedTuple, Sequence

MAX_TEXT_LENGTH = 2_000
MAX_TOTAL_TEXT_LENGTH = 60_000
"""Limit for the texts of all jobs together, because every server of a secure cluster keeps every client's record."""

MAX_ROUTES = 200
"""The maximum number of routes that a client counts separately. Any others are added up under `OTHER_ROUTES`."""
OTHER_ROUTES = "(other)"

MAX_BACKLOG_SERVERS = 200

NOT_WAITING = "it goes on"
"""`JobRecord.waits` of a job that is making progress. Scripts that read `palm why --json` may test for this text."""


class JobRecord(NamedTuple):
    """The state of one job. The fields from `total` on are missing in records of release 0.2.0."""

    number: int
    route: str
    still_s: int
    """Time since a message last ended, or 0 if that was within the last five seconds."""
    waits: str
    """A description of what the job is waiting for."""
    ran_s: int = 0
    ended: int = 0
    """How many of the `sent` messages have ended, successfully or not."""
    sent: int = 0
    """The number of messages read from the job's input so far."""
    source_ended: bool = False
    """Whether the job's input is exhausted, so that `sent` is final."""
    total: int | None = None
    """The number of messages in the whole job, if known."""
    failed: int = 0
    """Messages that failed, expired or became dead letters."""
    rate_per_s: float | None = None
    """Messages that ended per second, over the last half minute."""
    backlog: int = 0
    needs_servers: bool = True
    """False while the job is only waiting for its own input, or for its caller to read results."""
    is_calls: bool = False
    """Whether this record describes the unanswered single calls on one route, rather than a job."""


class RouteCounts(NamedTuple):
    """The number of messages on one route with each outcome, as seen by the caller."""

    succeeded: int = 0
    failed: int = 0
    expired: int = 0
    dead_lettered: int = 0
    cancelled: int = 0
    redelivered: int = 0
    """The number of times that messages were resent. Unlike the other fields, it does not count outcomes."""
    rejected: int = 0
    """How many of the `expired` messages were rejected because a server was overloaded."""

    def plus(self, other: RouteCounts) -> RouteCounts:
        return RouteCounts(*(mine + theirs for mine, theirs in zip(self, other, strict=True)))


class ClientRecord(NamedTuple):
    name: str
    host: str
    jobs: Sequence[JobRecord] = ()
    server: str = ""
    """The server whose functions make nested calls through this client, if any."""
    serial: int = 0
    """A counter that increases with every report, to distinguish the newest copy from older ones."""
    at_ms: int = 0
    """Unix time of the report, by the client's clock."""
    counting_s: int = 0
    """The number of seconds for which the counts in `routes` have been accumulating."""
    backlog: Mapping[str, int] = {}
    """The number of messages that are waiting in the client, by server."""
    routes: Mapping[str, RouteCounts] = {}
    """The message counts since the client started, by route."""
    waiting: int = 0
    """The number of messages waiting in the client. `backlog` counts each of them once for every server on its
    route.
    """


def encode_client(record: ClientRecord) -> bytes:
    fields = {name: value for name, value in record._asdict().items() if value or name in ("name", "host")}
    if record.jobs:
        limit = min(MAX_TEXT_LENGTH, MAX_TOTAL_TEXT_LENGTH // len(record.jobs))
        fields["jobs"] = [
            job._replace(route=job.route[:limit], waits=job.waits[:limit])._asdict() for job in record.jobs
        ]
    if len(record.backlog) > MAX_BACKLOG_SERVERS:
        fields["backlog"] = dict(sorted(record.backlog.items(), key=lambda item: -item[1])[:MAX_BACKLOG_SERVERS])
    return json.dumps(fields, separators=(",", ":")).encode()


def decode_client(value: bytes) -> ClientRecord | None:
    """Return the record, or None if it is malformed."""
    try:
        fields: Any = json.loads(value)
        backlog = list(fields.get("backlog", {}).items())[:MAX_BACKLOG_SERVERS]
        routes = list(fields.get("routes", {}).items())[: MAX_ROUTES + 1]
        return ClientRecord(
            _text(fields["name"]),
            _text(fields["host"]),
            [_job(job) for job in fields.get("jobs", ())],
            _text(fields.get("server", "")),
            serial=_count(fields.get("serial", 0)),
            at_ms=_count(fields.get("at_ms", 0)),
            counting_s=_count(fields.get("counting_s", 0)),
            backlog={_text(server): _count(count) for server, count in backlog},
            routes={_text(route): _route_counts(counts) for route, counts in routes},
            waiting=_count(fields.get("waiting", 0)),
        )
    except (ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError):
        return None


def _job(fields: Any) -> JobRecord:
    total, rate = fields.get("total"), fields.get("rate_per_s")
    return JobRecord(
        _count(fields["number"]),
        _text(fields["route"]),
        _count(fields["still_s"]),
        _text(fields["waits"]),
        _count(fields["ran_s"]),
        _count(fields["ended"]),
        _count(fields["sent"]),
        bool(fields["source_ended"]),
        None if total is None else _count(total),
        _count(fields.get("failed", 0)),
        float(rate) if rate is not None and 0 <= rate < math.inf else None,
        _count(fields.get("backlog", 0)),
        bool(fields.get("needs_servers", True)),
        bool(fields.get("is_calls", False)),
    )


def _route_counts(counts: Any) -> RouteCounts:
    """Decode a route's counts, ignoring any extra ones that later releases append."""
    return RouteCounts(*map(_count, counts[: len(RouteCounts._fields)]))


def _text(value: object) -> str:
    """Truncate a text field and escape lone surrogates, which JSON allows but UTF-8 cannot encode."""
    return str(value)[:MAX_TEXT_LENGTH].encode(errors="backslashreplace").decode()


def _count(value: Any) -> int:
    count = int(value)
    if not 0 <= count < 2**63:
        raise ValueError(f"{count} is not a count")
    return count
