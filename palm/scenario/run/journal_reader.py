"""Reads a simulated run's journal from outside the simulation, so that no time passes and the trace stays the same."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial

from palm.ports.journal import Row
from palm.scenario.run.task_wait import Query
from palm.sim.journal import SimJournal
from palm.sim.services.postgres.server import NAME, shared_server
from palm.sim.services.postgres.wire import Wire, startup_message

_USE_JOURNAL_SCHEMA = (
    "SELECT set_config('search_path', relnamespace::regnamespace::text, false) FROM pg_class "
    "WHERE relname = 'palm_tasks' LIMIT 1"
)


@contextmanager
def journal_reader(simulated: SimJournal) -> Iterator[Query]:
    with closing(simulated.at()) as journal:
        is_simulated = journal is simulated
    if is_simulated:
        yield simulated.peek
        return
    with closing(shared_server().connect()) as wire:
        wire.exchange(startup_message(NAME, NAME))
        wire.query("SET lock_timeout = '1s'")  # a simulated process cannot release its lock meanwhile
        has_tables = bool(wire.query(_USE_JOURNAL_SCHEMA))
        yield partial(_query_postgres, wire) if has_tables else lambda sql: []


def _query_postgres(wire: Wire, sql: str) -> Sequence[Row]:
    return [tuple(json.loads(row).values()) for row in wire.query(f"SELECT to_json(found) FROM ({sql}) AS found")]
