"""Reads a simulated run's journal from outside the simulation, so that no time passes and the trace stays the same."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager

from palm.errors import JournalError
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
    with closing(_PostgresReader()) as reader:
        yield reader.query


class _PostgresReader:
    """Has its own connection to the real server, which it opens for the first query."""

    def __init__(self) -> None:
        self._wire: Wire | None = None
        self._has_tables = False

    def query(self, sql: str) -> Sequence[Row]:
        try:
            wire = self._wire or self._connect()
            rows = wire.query(f"SELECT to_json(found) FROM ({sql}) AS found") if self._has_tables else []
        except (EOFError, OSError) as error:  # the run's servers may have used up the connections
            self.close()
            raise JournalError("PostgreSQL refused or closed the connection", "unavailable") from error
        return [tuple(json.loads(row).values()) for row in rows]

    def close(self) -> None:
        if self._wire is not None:
            self._wire.close()
            self._wire = None

    def _connect(self) -> Wire:
        wire = self._wire = shared_server().connect()
        wire.exchange(startup_message(NAME, NAME))
        wire.query("SET lock_timeout = '1s'")  # a simulated process cannot release its lock meanwhile
        self._has_tables = bool(wire.query(_USE_JOURNAL_SCHEMA))
        return wire
