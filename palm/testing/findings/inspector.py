"""`Inspector`: the check's own access to a run's PostgreSQL database and journal."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import closing
from typing import Any

from palm.sim.services.postgres.server import NAME, shared_server
from palm.sim.services.postgres.wire import Wire, startup_message
from palm.testing.simulate import Simulation

_TASK_TABLES = "SELECT oid::regclass FROM pg_class WHERE relname = 'palm_tasks'"


class Inspector:
    """Keeps one connection for a whole run. A new backend costs more than all the queries that it would get."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self._wire: Wire | None = None

    def query_postgres(self, sql: str) -> list[bytes]:
        """Return the first column of the rows, as text. The query bypasses the simulator."""
        if self._wire is None:
            self._wire = shared_server().connect()
            self._wire.exchange(startup_message(NAME, NAME))
            self._wire.query("SET lock_timeout = '5s'; SET bytea_output = hex")
        return self._wire.query(sql)

    def query_tasks(self, sql: str) -> Sequence[Any]:
        """Return the rows of a query on `palm_tasks`."""
        with closing(self._sim.journal) as journal:
            # Only the journal itself can find its tables in another schema.
            if journal.dialect == "postgresql" and self.query_postgres(_TASK_TABLES) == [b"palm_tasks"]:
                return list(map(_parse_task_row, self.query_postgres(f"SELECT to_json(task) FROM ({sql}) task")))
            with journal.transaction(read_only=True) as tx:
                return tx.execute(sql)

    def close(self) -> None:
        if self._wire is not None:
            self._wire.close()


def _parse_task_row(text: bytes) -> list[Any]:
    row = json.loads(text)
    if "payload" in row:
        row["payload"] = bytes.fromhex(row["payload"].removeprefix("\\x"))
    return list(row.values())
