"""Stores the container of `abfss://container@account/path` apart from a job's descriptions.

The table `palm_jobs` and all keys have URLs without it, and a separate record has the full descriptions. If a job lacks
this record, its container is unknown, and it matches any.
"""

from __future__ import annotations

import re
from operator import contains

from palm.named_jobs.job_records import JobRecords
from palm.named_jobs.records import pack
from palm.named_jobs.stored_records import Descriptions, RecordKind
from palm.ports.journal import Transaction

_PROTOCOL = r"\b(?:abfss?|wasbs?|az)://"
_NAME = r"[\w$%. -]+"
"""Matches a container, or a workspace of OneLake. Credentials have a colon or an equals sign."""

CONTAINER_PATTERN = rf"{_PROTOCOL}{_NAME}@(?![^/]*@)"

_IN_URL = re.compile(rf"({_PROTOCOL}){_NAME}@")
_IN_DESCRIPTION = re.compile(rf"""(\bFiles\(['"](?:[^'"]*::)?{_PROTOCOL})({_NAME})@""")
"""Matches only the URLs of `Files`, because the descriptions of other connectors have always been stored whole."""


def without_container(url: str) -> str:
    return _IN_URL.sub(r"\1", url)


def container_in(description: str) -> str | None:
    match = _IN_DESCRIPTION.search(description)
    return match[2] if match else None


def as_stored(description: str) -> str:
    """Return a description as `palm_jobs` has it."""
    return _IN_DESCRIPTION.sub(r"\1", description)


def are_same(known: list[str], current: list[str]) -> bool:
    """Whether a job's descriptions match those of a run. A subclass of `Files` may have reworded its own."""
    forms = [(description, as_stored(description), without_container(description)) for description in current]
    return len(known) == len(current) and all(map(contains, forms, known))


def save_descriptions(tx: Transaction, job: int, source: str, sinks: list[str]) -> None:
    if any(map(_IN_URL.search, [source, *sinks])):
        JobRecords(job, RecordKind.DESCRIPTIONS).put(tx, pack(Descriptions(source, sinks)))
