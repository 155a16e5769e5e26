"""The status record that a client publishes: its long-running jobs, its backlog and its message counts.

The record is encoded as JSON. A client stores the record under its own key in the registry, and also sends it to a
server instance in a `palm.wire.monitoring.ClientReport`.
"""

from __future__ import annotations

import json
import math
from typing import Any, Mapping, NamedTuple, Sequence

from palm.core.text.printable import encodable

MAX_TEXT_LENGTH = 2_000
MAX_TOTAL_TEXT_LENGTH = 60_000
"""The limit on the combined length of the descriptions of all jobs in a client's record. The size of the record is
limited because every server of a secure cluster keeps a copy of every client's record.
"""

MAX_ROUTES = 200
"""The maximum number of routes for which a client keeps separate message counts. The counts for any further routes are
combined under the name `OTHER_ROUTES`.
"""
OTHER_ROUTES = "(other)"

MAX_BACKLOG_SERVERS = 200

NOT_WAITING = "it goes on"
"""The value of `JobRecord.waits` for a job that is making progress. Do not change this text, because scripts that read
the output of `palm why --json` may compare against it.
"""


class JobRecord(NamedTuple):
    """The progress of one job, as reported by its client."""

    number: int
    route: str
    still_s: int
    """The number of seconds since the job's most recent message finished. The value is 0 if that was less than five
    seconds ago.
    """
    waits: str
    """A description of what the job is waiting for."""
    ran_s: int = 0
    ended: int = 0
    """The number of the job's messages that have finished, successfully or not."""
    sent: int = 0
    """The number of messages read from the job's input so far."""
    source_ended: bool = False
    """Whether the job's input is exhausted, so that no more messages will be sent."""
    total: int | None = None
    """The number of messages in the whole job, if known."""
    failed: int = 0
    """The number of messages that failed, expired or were dead-lettered."""
    rate_per_s: float | None = None
    """The number of messages that finished per second, averaged over the last 30 seconds."""
    backlog: int = 0
    needs_servers: bool = True
    """Whether the job is waiting for server instances to process its messages. The value is False while the job is only
    waiting for more input, or for the application to read the job's results.
    """
    is_calls: bool = False
    """Whether this record is a summary of the single calls (requests outside any job) that are pending on one route. If
    False, the record describes a job.
    """


class RouteCounts(NamedTuple):
    """The number of messages on one route that ended with each kind of outcome, as seen by the client."""

    succeeded: int = 0
    failed: int = 0
    expired: int = 0
    dead_lettered: int = 0
    cancelled: int = 0
    redelivered: int = 0
    """The number of times that messages were resent. This field counts retries. The other fields count how messages
    finally ended.
    """
    rejected: int = 0
    """How many of the `expired` messages were rejected because a server was overloaded."""
    with_affinity: int = 0
    """How many of the ended messages had an affinity key."""
    at_first_choice: int = 0
    """How many of those ended at the first choice of their key."""

    def plus(self, other: RouteCounts) -> RouteCounts:
        return RouteCounts(*(left + right for left, right in zip(self, other, strict=True)))


class ClientRecord(NamedTuple):
    name: str
    host: str
    jobs: Sequence[JobRecord] = ()
    server: str = ""
    """The name of the server whose functions use this client to call other servers, if the client belongs to a
    server.
    """
    serial: int = 0
    """A counter that increases with every report, so that a reader can tell which of a client's reports is the
    newest.
    """
    at_ms: int = 0
    """Unix time of the report, by the client's clock."""
    counting_s: int = 0
    """The number of seconds over which the per-route message counts have been accumulated."""
    backlog: Mapping[str, int] = {}
    """Maps each server name to a count of the messages that are waiting in the client. A message is counted for every
    server on its route.
    """
    routes: Mapping[str, RouteCounts] = {}
    """The message counts since the client started, by route."""
    waiting: int = 0
    """The total number of messages waiting in the client. This total counts each message once. In contrast, `backlog`
    counts a message once for every server on the message's route.
    """
    calls: Sequence[tuple[str, str]] = ()
    """The nested calls that functions of `server` have made: the name of the calling function, and the first stage that
    it called, as `server.function`.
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
    """Decode a client's status record, or return None if it is malformed."""
    try:
        fields: Any = json.loads(value)
        backlog = list(fields.get("backlog", {}).items())[:MAX_BACKLOG_SERVERS]
        routes = list(fields.get("routes", {}).items())[: MAX_ROUTES + 1]
        return ClientRecord(
            _clean_text(fields["name"]),
            _clean_text(fields["host"]),
            [_decode_job(job) for job in fields.get("jobs", ())],
            _clean_text(fields.get("server", "")),
            serial=_checked_count(fields.get("serial", 0)),
            at_ms=_checked_count(fields.get("at_ms", 0)),
            counting_s=_checked_count(fields.get("counting_s", 0)),
            backlog={_clean_text(server): _checked_count(count) for server, count in backlog},
            routes={_clean_text(route): _route_counts(counts) for route, counts in routes},
            waiting=_checked_count(fields.get("waiting", 0)),
            calls=tuple(
                (_clean_text(caller), _clean_text(callee)) for caller, callee in fields.get("calls", ())[:MAX_ROUTES]
            ),
        )
    except (ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError):
        return None


def _decode_job(fields: Any) -> JobRecord:
    total, rate = fields.get("total"), fields.get("rate_per_s")
    return JobRecord(
        _checked_count(fields["number"]),
        _clean_text(fields["route"]),
        _checked_count(fields["still_s"]),
        _clean_text(fields["waits"]),
        _checked_count(fields["ran_s"]),
        _checked_count(fields["ended"]),
        _checked_count(fields["sent"]),
        bool(fields["source_ended"]),
        None if total is None else _checked_count(total),
        _checked_count(fields.get("failed", 0)),
        float(rate) if rate is not None and 0 <= rate < math.inf else None,
        _checked_count(fields.get("backlog", 0)),
        bool(fields.get("needs_servers", True)),
        bool(fields.get("is_calls", False)),
    )


def _route_counts(counts: Any) -> RouteCounts:
    """Decode the message counts of one route, ignoring any extra counts that a later release may have appended."""
    return RouteCounts(*map(_checked_count, counts[: len(RouteCounts._fields)]))


def _clean_text(value: object) -> str:
    """Truncate a text field and escape lone surrogates, which JSON allows but UTF-8 cannot encode."""
    return encodable(str(value)[:MAX_TEXT_LENGTH])


def _checked_count(value: Any) -> int:
    count = int(value)
    if not 0 <= count < 2**63:
        raise ValueError(f"{count} is out of range for a count")
    return count
