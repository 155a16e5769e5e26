"""Tells a file sink whether its job's source will end. A user's own source may or may not."""

from __future__ import annotations

from palm.connectors.kafka import Kafka  # before its modules; `palm.on_demand` says why
from palm.connectors.kafka.connector import is_followed
from palm.connectors.sql.query import Query
from palm.named_jobs.connector import FileConnector
from palm.named_jobs.iterable_sources import SequenceSource
from palm.named_jobs.merge import Merge


def never_ends(source: object) -> bool:
    if isinstance(source, Merge):
        return any(map(never_ends, source.sources.values()))
    return isinstance(source, Kafka) and is_followed(source)


def surely_ends(source: object) -> bool:
    if isinstance(source, Merge):
        return all(map(surely_ends, source.sources.values()))
    return isinstance(source, FileConnector | SequenceSource | Query)
