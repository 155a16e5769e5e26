"""The state of the running dispatchers, as clients read it from their heartbeats in the journal."""

from __future__ import annotations

import json
import time
from collections import Counter

from palm.ports.journal import Row, Statement, Transaction
from palm.runtime.client.running_jobs import duration_text
from palm.tasks.records import (
    MISSING_FUNCTION_WAIT_S,
)
from palm.tasks.roster import DISPATCHER_TIMEOUT_S, decode_at_limit
from palm.tasks.table import TaskTable


def has_dispatcher(table: TaskTable, server: str) -> bool:
    return any(name == server for name, _ in _heartbeats(table, "id"))


def worker_names(table: TaskTable) -> dict[str, str]:
    """Return a name for each running dispatcher's id: its machine, if known, and the start of the id."""
    rows = _heartbeats(table, "id, machine")
    return {id: f"{machine} ({id[:8]})" if machine else id for _, id, machine in rows}


def functions(table: TaskTable) -> dict[str, set[str]]:
    """Return the functions of each server that has a dispatcher."""
    functions: dict[str, set[str]] = {}
    for server, listed in _heartbeats(table, "functions"):
        for function in json.loads(listed or "[]"):
            functions.setdefault(server, set()).add(function)
    return functions


def missing_functions(table: TaskTable, server: str) -> dict[str, str]:
    """Return an explanation for each route whose tasks are waiting for a function that no instance has."""
    wait = duration_text(MISSING_FUNCTION_WAIT_S)
    return {
        route: f"tasks for {route} wait up to {wait} for an instance with their function, and then fail: {reason}"
        for name, missing in _heartbeats(table, "missing")
        if name == server
        for route, reason in json.loads(missing or "{}").items()
    }


def functions_at_limit(table: TaskTable, server: str) -> list[str]:
    """List each `server.function` whose tasks wait because a worker already runs `MAX_ASYNC_TASKS` of them."""
    columns = [failing for name, failing in _heartbeats(table, "failing") if name == server]
    return sorted({f"{server}.{function}" for failing in columns for function in decode_at_limit(failing)})


def _heartbeats(table: TaskTable, column: str) -> list[Row]:
    [rows] = table.journal.read([_live_dispatchers(table, f"server, {column}")])
    return rows


def _live_dispatchers(table: TaskTable, columns: str) -> Statement:
    sql = f"SELECT {columns} FROM palm_dispatchers WHERE namespace = ? AND seen_at > ? ORDER BY id"
    return sql, [table.namespace, time.time() - DISPATCHER_TIMEOUT_S]


def dispatcher_counts(table: TaskTable, tx: Transaction) -> Counter[str]:
    return Counter(server for (server,) in tx.execute(*_live_dispatchers(table, "server")))
