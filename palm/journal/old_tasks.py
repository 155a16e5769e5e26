"""Converts the tasks that releases up to 0.4.0 have stored, so that the rest of PALM knows one format.

Those releases claimed the whole rest of a route, and set neither `holder` nor `claim`. Their claims get a holder, and
no serial number, which means that it is unknown which stages they covered. Their Django tasks get a `name`.

A journal's version does not show whether it has such rows, so each process looks for them when it opens the journal.
That costs a few index lookups for each server, and reads only the running tasks and those that hold a key.
"""

from __future__ import annotations

import json
import time
from math import inf
from typing import NamedTuple, Sequence

from palm.journal.task_names import IS_DJANGO, name_in_payload
from palm.journal.upgrade import OpenTransaction
from palm.ports.journal import Dialect, Row, Transaction

BATCH_TASKS = 500
BATCH_BYTES = 16 << 20
"""How many tasks get their names in one transaction, and the size of their payloads at which a batch ends sooner."""

SILENT_S = 3.0
"""How old a dispatcher's last heartbeat must be before its claims are converted. A running one would not clear the
holder again. This is less than the time after which it can be taken for dead.
"""

# The statistics of a queue are always out of date, and a plan that trusts them can read every row.
_PREFER_INDEXES = "SELECT set_config('enable_seqscan', 'off', true), set_config('jit', 'off', true)"

_NEXT_SERVER = (
    "(SELECT server FROM palm_tasks WHERE namespace = listed.namespace AND server > listed.server "
    "ORDER BY server LIMIT 1)"
)
_NEXT_NAMESPACE = "(SELECT namespace FROM palm_tasks WHERE namespace > listed.namespace ORDER BY namespace LIMIT 1)"
_WITH_SERVERS = (
    "WITH RECURSIVE listed (namespace, server) AS ("
    "SELECT (SELECT namespace FROM palm_tasks ORDER BY namespace LIMIT 1), CAST('' AS TEXT) UNION ALL "
    f"SELECT CASE WHEN {_NEXT_SERVER} IS NULL THEN {_NEXT_NAMESPACE} ELSE namespace END, COALESCE({_NEXT_SERVER}, '') "
    "FROM listed WHERE namespace IS NOT NULL)"
)
"""Lists each namespace with the server "", and then with each server that has tasks (a loose index scan)."""

_RUNS_WITHOUT_HOLDER = "state = 'running' AND COALESCE(holder, '') <> dispatcher"
_HOLDS_ONLY_KEY = "key_holder IS NOT NULL AND holder IS NULL"
_IS_UNNAMED = f"{IS_DJANGO} AND name = ''"
_IS_SILENT = "NOT IN (SELECT id FROM palm_dispatchers WHERE seen_at > ?)"
_OF_NAMESPACE = "FROM palm_tasks WHERE namespace = listed.namespace"

_FIND = (
    f"{_WITH_SERVERS} SELECT namespace, server, CASE WHEN server = '' "
    f"THEN (SELECT COUNT(*) {_OF_NAMESPACE} AND {_HOLDS_ONLY_KEY}) "
    f"ELSE (SELECT COUNT(*) {_OF_NAMESPACE} AND server = listed.server AND {_RUNS_WITHOUT_HOLDER}) END, "
    f"(SELECT MIN(name) {_OF_NAMESPACE} AND server = listed.server AND {IS_DJANGO}) = '' "
    "FROM listed WHERE namespace IS NOT NULL"
)


class _Server(NamedTuple):
    """A row of `_FIND`. The one without a name counts the claims that hold a key anywhere in the namespace."""

    namespace: str
    name: str
    old_claims: int
    has_unnamed_tasks: bool | None


def upgrade_tasks(transaction: OpenTransaction, dialect: Dialect, max_batches: float = inf) -> None:
    """Convert the old claims, and name up to `max_batches` of each server's tasks. Other processes may do so at the
    same time. If there are no such tasks, it only reads.
    """
    with transaction(read_only=True) as tx:
        servers = list(map(_Server._make, _read(tx, dialect, _FIND)))
    if any(server.old_claims for server in servers):
        with transaction(read_only=False) as tx:
            _convert_claims(tx, dialect, servers)
    for server in servers:
        if server.has_unnamed_tasks:
            _name_tasks(transaction, dialect, server, max_batches)


def upgrade_claims(tx: Transaction, dialect: Dialect, namespace: str) -> bool:
    """Convert the claims of the old dispatchers that have stopped since the journal was opened. Returns whether the
    namespace had any old claims, of which some may be left.
    """
    servers = [server for server in map(_Server._make, tx.execute(_FIND)) if server.namespace == namespace]
    _convert_claims(tx, dialect, servers)
    return any(server.old_claims for server in servers)


def _convert_claims(tx: Transaction, dialect: Dialect, servers: Sequence[_Server]) -> None:
    silent_since = time.time() - SILENT_S
    for namespace, server, old_claims, _ in servers:
        if old_claims and server:
            where = f"namespace = ? AND server = ? AND {_RUNS_WITHOUT_HOLDER} AND dispatcher {_IS_SILENT}"
            tx.execute(_update(dialect, "holder = dispatcher, claim = NULL", where), [namespace, server, silent_since])
        elif old_claims:
            where = f"namespace = ? AND {_HOLDS_ONLY_KEY} AND key_holder {_IS_SILENT}"
            tx.execute(_update(dialect, "holder = key_holder, claim = NULL", where), [namespace, silent_since])


def _name_tasks(transaction: OpenTransaction, dialect: Dialect, server: _Server, max_batches: float) -> None:
    """Name the server's Django tasks, until a batch has none, or only those that others keep locked."""
    route, previous, batches = f"{server.name}.run", None, 0
    while batches < max_batches:
        with transaction(read_only=True) as tx:
            batch = _next_batch(tx, dialect, server, route)
            if not batch or batch == previous:
                return
            sql = f"SELECT payload, number FROM palm_tasks WHERE number IN ({', '.join(map(str, batch))})"
            names = [(name_in_payload(bytes(payload)) or route, number) for payload, number in tx.execute(sql)]
        with transaction(read_only=False) as tx:
            tx.executemany(_update(dialect, "name = ?", "number = ?"), names)
        previous, batches = batch, batches + 1


def _next_batch(tx: Transaction, dialect: Dialect, server: _Server, route: str) -> list[int]:
    """Return the row numbers of some unnamed tasks with this route. Those that have not finished come first."""
    sql = (
        f"SELECT number, queue, LENGTH(payload) FROM palm_tasks WHERE namespace = ? AND server = ? AND {_IS_UNNAMED} "
        f"ORDER BY state DESC, number DESC LIMIT {BATCH_TASKS}"
    )
    batch, batch_bytes = [], 0
    for number, queue, size in _read(tx, dialect, sql, server.namespace, server.name):
        _, task_route = json.loads(queue)
        if task_route == route and batch_bytes < BATCH_BYTES:
            batch.append(number)
            batch_bytes += size
    return batch


def _read(tx: Transaction, dialect: Dialect, sql: str, *values: object) -> list[Row]:
    if dialect == "sqlite":
        return tx.execute(sql, values)
    _, rows = tx.execute_batch([(_PREFER_INDEXES, ()), (sql, values)])
    return rows


def _update(dialect: Dialect, changes: str, where: str) -> str:
    """Return an UPDATE that skips locked rows, so that a frozen process cannot keep the journal from opening."""
    if dialect == "postgresql":
        where = f"number = ANY(ARRAY(SELECT number FROM palm_tasks WHERE {where} FOR NO KEY UPDATE SKIP LOCKED))"
    return f"UPDATE palm_tasks SET {changes} WHERE {where}"
