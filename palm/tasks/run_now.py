"""Ends the delay of waiting tasks. Only their due time changes, so keys, pauses, rates and tries apply as before."""

from __future__ import annotations

import time
from typing import Iterator, Sequence

from palm.ports.journal import confirmed_reads
from palm.tasks.incidents import Incident
from palm.tasks.records import decode_tries
from palm.tasks.states import HAS_FAILED_TRY
from palm.tasks.table import TaskTable, batches
from palm.tasks.transaction import first_column

_MAKE_DUE = (
    "due_at = CASE WHEN due_at IS NOT NULL THEN CAST(? AS DOUBLE PRECISION) END, "
    "not_before = CASE WHEN not_before = due_at OR not_before > ? THEN ? ELSE not_before END"
)
"""A blocked task has only `not_before`, and stays blocked. A snoozed one has both, which must stay equal."""

_IS_DELAYED = "state = 'scheduled' AND COALESCE(due_at, not_before) > ?"
_AWAITS_RETRY_OR_RATE = f"(({HAS_FAILED_TRY}) OR paced_until = due_at)"


def run_now(table: TaskTable, numbers: Sequence[int], where: str = "TRUE") -> int:
    """Make those of the tasks due that are delayed and match `where`, and return how many there were."""
    count = 0
    for batch in batches(numbers):
        with table.transaction() as tx:
            count += len(tx.update_waiting(_MAKE_DUE, batch, *[tx.now] * 4, where=f"{_IS_DELAYED} AND {where}"))
    return count


def run_retries_now(
    table: TaskTable, server: str | None, function: str, incident: Incident | None, *, key: str | None = None
) -> int:
    """Make the tasks due that match and await a retry after an error, or their rate. Returns how many there were.

    `server` is the first of a task's route, or the one under which it is counted. `function` and `incident` apply to
    its last try.
    """
    with confirmed_reads(), table.journal.transaction(read_only=True) as tx:
        where, values = table.condition(tx, ["scheduled"], None, function, key)
        if server:
            where, values = f"{where} AND ? IN (server, first_server)", [*values, server]
        sql = f"SELECT number FROM palm_tasks WHERE {where} AND due_at > ? AND {_AWAITS_RETRY_OR_RATE}"
        numbers = sorted(first_column(tx.execute(sql, [*values, time.time()])))
    numbers = list(table.at_function(numbers, function))
    if incident is not None:
        numbers = list(_of_incident(table, numbers, incident))
    return run_now(table, numbers, _AWAITS_RETRY_OR_RATE)


def _of_incident(table: TaskTable, numbers: Sequence[int], incident: Incident) -> Iterator[int]:
    for number, id, history in table.rows("id, history", numbers):
        last_line = history.rstrip().rpartition("\n")[2]
        if any(incident.matches_try(id, last_try) for last_try in decode_tries(last_line)):
            yield number
