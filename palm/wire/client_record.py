"""A client's record in the registry: its name, its host, and its jobs that have run for some seconds."""

from __future__ import annotations

import json
from typing import Any, NamedTuple, Sequence

LONGEST_TEXT = 2_000
LONGEST_TEXTS = 60_000
"""Of all jobs together, as every server of a secure cluster keeps the records of all clients."""

MAX_ROUTES = 200
"""Routes that a client counts separately. Any others are added up under `OTHER_ROUTES`."""
OTHER_ROUTES = "(other)"


class JobRecord(NamedTuple):
    number: int
    route: str
    still_s: int
    """Time since its last message ended; 0 if one has ended in the last seconds."""
    waits: str
    """What it waits for, or that it goes on, as text."""
    ran_s: int = 0
    ended: int = 0
    """0 <= ended <= sent: messages that have ended."""
    sent: int = 0
    """Messages that its source has given so far."""
    source_ended: bool = False
    """There will be no more than `sent`."""


class RouteCounts(NamedTuple):
    """How many messages of one route ended in which way, as their caller saw it."""

    succeeded: int = 0
    failed: int = 0
    expired: int = 0
    dead_lettered: int = 0
    cancelled: int = 0
    redelivered: int = 0
    """Not an outcome: how often messages were sent again."""

    def plus(self, other: RouteCounts) -> RouteCounts:
        return RouteCounts(*(mine + theirs for mine, theirs in zip(self, other, strict=True)))


class ClientRecord(NamedTuple):
    name: str
    host: str
    jobs: Sequence[JobRecord] = ()


def encode_client(record: ClientRecord) -> bytes:
    said: dict[str, object] = {"name": record.name, "host": record.host}
    if record.jobs:
        longest = min(LONGEST_TEXT, LONGEST_TEXTS // len(record.jobs))
        said["jobs"] = [
            job._replace(route=job.route[:longest], waits=job.waits[:longest])._asdict() for job in record.jobs
        ]
    return json.dumps(said, separators=(",", ":")).encode()


def decode_client(value: bytes) -> ClientRecord | None:
    """None if the record is malformed."""
    try:
        said: Any = json.loads(value)
        return ClientRecord(str(said["name"]), str(said["host"]), [_job(job) for job in said.get("jobs", ())])
    except (ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError):
        return None


def _job(said: Any) -> JobRecord:
    return JobRecord(
        int(said["number"]),
        str(said["route"])[:LONGEST_TEXT],
        int(said["still_s"]),
        str(said["waits"])[:LONGEST_TEXT],
        int(said["ran_s"]),
        int(said["ended"]),
        int(said["sent"]),
        bool(said["source_ended"]),
    )
