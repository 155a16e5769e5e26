"""The *probe*, one statement with which an idle dispatcher's heartbeat asks whether a sweep would find anything.

It is part of the heartbeat, because a transaction of its own would take six more statements. It also reads everything
that a lost notice could have said, so that such a task does not have to wait for a sweep after the probe.

The answer covers ready, delayed and unchecked tasks. A sweep follows only for other work, such as a takeover or a
deletion. There is no probe while searches are slow or another transaction holds a snapshot, because it would delay the
heartbeat. Sweeps also continue while any task with `when` waits for its parents, or one of this server's pipelines is
at another server's stage. After two probes in a row have needed a sweep, the dispatcher therefore stops probing for
30 s.
"""

from __future__ import annotations

from math import inf
from typing import NamedTuple, Sequence

from palm.ports.journal import Statement
from palm.tasks import blocking, conditions
from palm.tasks.dispatch import timers
from palm.tasks.dispatch.claims import Claims
from palm.tasks.dispatch.expiry import Expiry
from palm.tasks.dispatch.sweep_timer import OLDEST_SNAPSHOT
from palm.tasks.django_tasks import DjangoTasks
from palm.tasks.queries import Queries, query
from palm.tasks.schedules import count_schedules
from palm.tasks.transaction import TaskTransaction

_FIRST_READY = (
    "SELECT number FROM palm_tasks WHERE namespace = ? AND server = ? AND state = 'ready' "
    "ORDER BY queue, number LIMIT 1"
)


class Findings(NamedTuple):
    """The result of a probe.

    Attributes:
        snapshot: The database's oldest snapshot, for `SweepTimer`.
        first_unchecked: The row number from which there are tasks to settle, or None if there are none.
        due_at: When the next delayed task or schedule is due.
        needs_sweep: Whether there may be any other work, such as a takeover or a task to delete.
    """

    snapshot: str | None
    has_ready_tasks: bool
    has_schedules: bool
    first_unchecked: int | None
    due_at: float
    needs_sweep: bool


def probe(tx: TaskTransaction, server: str, claims: Claims, django: DjangoTasks | None) -> Queries[Findings]:
    """Run the first queries of the sweep's own searches as subqueries. The searches themselves are never resumed."""
    # Each of these does nothing if its first queries return no rows.
    searches: list[Queries[object]] = [
        claims.has_orphans(tx),
        claims.later_servers(tx),
        claims.release_suspect(tx),
        conditions.decide_some(tx, 0),
        Expiry(server).search(tx),
    ]
    [(deadlines, deadline_values)] = next(blocking.servers_past_deadline(tx))
    [(unchecked, unchecked_values)] = next(blocking.unchecked(tx, 0))
    next_task, next_firing = next(timers.next_due(tx, server, 0.0, django.declarations.text if django else ""))
    columns: list[Statement] = [
        (OLDEST_SNAPSHOT if tx.dialect == "postgresql" else "NULL", ()),
        (_FIRST_READY, [tx.namespace, server]),
        count_schedules(tx, server),
        (f"SELECT MIN(number) FROM ({unchecked}) AS found", unchecked_values),
        next_task,
        next_firing,
        (f"SELECT MIN(start_by) FROM ({deadlines}) AS found", deadline_values),
    ]
    for search in searches:
        # With EXISTS, PostgreSQL would drop the ORDER BY that selects the index.
        columns += [(f"SELECT COUNT(*) FROM ({sql}) AS found", values) for sql, values in next(search)]
    [row] = yield from query(*_as_one_row(columns))
    snapshot, first_ready, schedules, first_unchecked, task_at, firing_at, deadline, *counts = row
    has_late_task = deadline is not None and deadline <= tx.now
    return Findings(
        snapshot=snapshot,
        has_ready_tasks=first_ready is not None,
        has_schedules=schedules > 0,
        first_unchecked=first_unchecked,
        due_at=min((float(at) for at in (task_at, firing_at) if at is not None), default=inf),
        needs_sweep=has_late_task or any(counts),
    )


def _as_one_row(columns: Sequence[Statement]) -> Statement:
    subqueries = ", ".join(f"({sql})" for sql, _ in columns)
    return f"SELECT {subqueries}", [value for _, values in columns for value in values]
