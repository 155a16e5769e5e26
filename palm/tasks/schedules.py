"""Cron schedules, which are rows in the journal that tell dispatchers when to enqueue a task.

When a schedule fires, one transaction both advances its `next_at` column and inserts the task. The task is therefore
enqueued only once in the whole cluster.
"""

from __future__ import annotations

import logging
import re
import time
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from math import inf
from typing import Collection, Iterable, Iterator, Mapping, NamedTuple

from palm.core.pickling import accept_older_pickles
from palm.core.route import Route
from palm.core.text.names import BUILT_IN
from palm.errors import BadRequest, did_you_mean
from palm.ports.journal import Dialect, Journal, Row, Statement, Transaction
from palm.tasks.insertion import Insertion
from palm.tasks.names import IS_DJANGO, task_name
from palm.tasks.notices import CHECK, DUE, work_channel
from palm.tasks.queries import Queries, query, together
from palm.tasks.records import SCHEDULE_KEY, parse_queue
from palm.tasks.requests import EnqueueOptions, NewTask, TaskId, check_id, index_probe
from palm.tasks.transaction import TaskTransaction
from palm.wire.metadata import decode_metadata, encode_metadata

MAX_NAME_LENGTH = 400
"""The maximum length of a schedule's name. The limit leaves room for the timestamp that is appended to form each
task's id.
"""

MAX_CRON_LENGTH = 1_000
"""The maximum length of a new cron expression, which dispatchers parse again and again. Listing every value of every
field takes about 570 characters.
"""

RETRY_DELAY_S = 60.0
"""How long to postpone a schedule if this machine lacks the time zone data to compute its next run."""

CLOCK_TOLERANCE_S = 5.0
"""How far ahead a clock may have been without its schedules being corrected. It exceeds the heartbeat interval."""

_NO_OVERLAP = " without overlap"
"""The suffix of the column `server` for a schedule with `overlap=False`."""

_OF_SERVER = "namespace = ? AND server IN (?, ?)"
_IS_FIRED_HERE = f"{_OF_SERVER} AND (declaration = '' OR LENGTH(REPLACE(?, declaration, '')) < ?)"
"""Also requires that a declared schedule is in a dispatcher's `Declarations.text`. It takes the text and its length."""

_IS_BUSY = " UNION ALL ".join(
    f"SELECT 1 FROM palm_tasks WHERE namespace = ? AND {condition}"
    for condition in (
        "key = ? AND finished_at IS NULL",
        "key = ? AND key_holder IS NOT NULL",
        "id = ? AND finished_at IS NULL",  # the last task has no key if the schedule could overlap then
    )
)

_STAGE = re.compile(r"([\w-]+)\.([\w-]+)")

_NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}

log = logging.getLogger("palm.server")


@accept_older_pickles
@dataclass(frozen=True, slots=True)
class Schedule:
    """A cron schedule in the journal.

    Attributes:
        name: The name that identifies the schedule in its namespace.
        cron: The cron expression.
        timezone: The name of the time zone in which the expression is read.
        route: The route of its tasks, as text.
        next_at: The time of the next firing, in seconds since the Unix epoch.
        overlap: Whether the schedule fires while its last task is unfinished.
        task_name: The dotted name of the Django task that it enqueues, or "".
    """

    name: str
    cron: str
    timezone: str
    route: str
    next_at: float
    overlap: bool = True
    task_name: str = ""

    @property
    def next_task_id(self) -> str:
        """The id of the task that this schedule will enqueue next."""
        return _task_id(self.name, self.next_at)


class Timetable(NamedTuple):
    """The times and the route of a schedule, in a form that can be compared."""

    cron: str
    timezone: str
    route: str


class Schedules:
    """The schedules of one namespace. Every method blocks, and raises JournalError if the journal fails."""

    def __init__(self, journal: Journal, namespace: str) -> None:
        self._journal = journal
        self._namespace = namespace

    def put(
        self, name: str, cron: str, timezone: str, request: EnqueueOptions, task: NewTask, overlap: bool = True
    ) -> Schedule:
        """Create or replace a schedule. A replaced schedule keeps its next run time, unless the cron expression or time
        zone has changed.
        """
        with self._journal.transaction() as tx:
            return put_schedule(
                tx, self._journal.dialect, self._namespace, name, cron, timezone, request, task, overlap
            )

    def all(self) -> list[Schedule]:
        with self._journal.transaction(read_only=True) as tx:
            rows = tx.execute(
                f"SELECT name, cron, timezone, queue, next_at, server, CASE WHEN {IS_DJANGO} THEN payload END "
                "FROM palm_schedules WHERE namespace = ? ORDER BY name",
                [self._namespace],
            )
        return [
            Schedule(name, cron, zone, route, at, not server.endswith(_NO_OVERLAP), task_name(route, payload))
            for name, cron, zone, queue, at, server, payload in rows
            for route in [parse_queue(queue).text]
        ]

    def route(self, name: str) -> Route | None:
        """Return the route of a schedule, or None if there is none of this name."""
        with self._journal.transaction(read_only=True) as tx:
            rows = tx.execute(
                "SELECT queue FROM palm_schedules WHERE namespace = ? AND name = ?", [self._namespace, name]
            )
        return parse_queue(rows[0][0]).route if rows else None

    def remove(self, name: str) -> bool:
        with self._journal.transaction() as tx:
            sql = "DELETE FROM palm_schedules WHERE namespace = ? AND name = ? RETURNING 1"
            return bool(tx.execute(sql, [self._namespace, name]))


def put_schedule(
    tx: Transaction,
    dialect: Dialect,
    namespace: str,
    name: str,
    cron: str,
    timezone: str,
    request: EnqueueOptions,
    task: NewTask,
    overlap: bool,
    declaration: str = "",
) -> Schedule:
    """Do `Schedules.put` in an open transaction. For `declaration`, see `palm.tasks.declared_schedules`."""
    queue, next_at = request.queue, next_firing(cron, timezone, time.time())
    server = queue.server if overlap else queue.server + _NO_OVERLAP
    stored = request.keep_s, _without_trace(request.metadata), task.form, task.payload, declaration
    for sql, rows in index_probe(dialect, namespace, queue):
        tx.executemany(sql, rows)
    tasks = TaskTransaction(tx, dialect, namespace)
    tasks.run(correct_schedules(tasks, queue.server, name))
    tx.execute(
        "INSERT INTO palm_schedules AS stored (namespace, name, server, cron, timezone, next_at, queue, keep_s, "
        "metadata, payload_form, payload, declaration) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?) "
        "ON CONFLICT (namespace, name) DO UPDATE SET metadata = excluded.metadata, server = excluded.server, "
        "cron = excluded.cron, timezone = excluded.timezone, queue = excluded.queue, keep_s = excluded.keep_s, "
        "payload_form = excluded.payload_form, payload = excluded.payload, declaration = excluded.declaration, "
        "next_at = CASE WHEN stored.cron = excluded.cron AND stored.timezone = excluded.timezone THEN stored.next_at "
        "ELSE excluded.next_at END",
        [namespace, name, server, cron, timezone, next_at, queue.key, *stored],
    )
    [(next_at,)] = tx.execute("SELECT next_at FROM palm_schedules WHERE namespace = ? AND name = ?", [namespace, name])
    # Not an empty notice, for which each dispatcher would check all schedules.
    tx.notify(work_channel(namespace, queue.server), f"{DUE} {next_at!r}")
    return Schedule(name, cron, timezone, queue.text, next_at, overlap, task_name(queue.text, task.payload))


def timetable_of(cron: str, timezone: str, route: str) -> Timetable:
    return Timetable(" ".join(_NICKNAMES.get(cron.strip(), cron).upper().split()), timezone, route)


def check_cron(cron: str, timezone: str) -> None:
    """Raise BadRequest unless a new schedule may have this expression and time zone."""
    if isinstance(cron, str) and len(cron) > MAX_CRON_LENGTH:
        raise BadRequest(
            f"the cron expression {cron[:40]!r}... has {len(cron):,} characters, but the limit is {MAX_CRON_LENGTH:,}: "
            "use ranges and steps, as in '*/5 9-17 * * *'"
        )
    next_firing(cron, timezone, time.time())


def check_schedule_name(name: TaskId) -> str:
    """Return a schedule's name as text. Raises BadRequest if it is invalid."""
    text = check_id(name, "schedule name")
    if len(text) > MAX_NAME_LENGTH:
        raise BadRequest(f"the schedule name {text[:40]!r}... is longer than {MAX_NAME_LENGTH} characters")
    return text


def missing_functions_of(schedules: Iterable[Schedule], functions: Mapping[str, Collection[str]]) -> dict[str, str]:
    """Map each schedule whose function is gone to that function. `functions` lists those of each running server."""
    return {
        schedule.name: f"{server}.{function}"
        for schedule in schedules
        for server, function in _STAGE.findall(schedule.route)
        if server in functions and function not in functions[server] and function not in BUILT_IN
    }


def count_schedules(tx: TaskTransaction, server: str) -> Statement:
    return f"SELECT COUNT(*) FROM palm_schedules WHERE {_OF_SERVER}", [tx.namespace, server, server + _NO_OVERLAP]


def next_schedule_at(tx: TaskTransaction, server: str, declared: str) -> Queries[float]:
    """Return the time of the next firing of any of the server's schedules, or infinity if it has none."""
    sql = f"SELECT MIN(next_at) FROM palm_schedules WHERE {_IS_FIRED_HERE}"
    [(next_at,)] = yield from query(sql, [tx.namespace, server, server + _NO_OVERLAP, declared, len(declared)])
    return inf if next_at is None else float(next_at)


def enqueue_due_schedules(tx: TaskTransaction, server: str, declared: str) -> None:
    """Enqueue one task for each of the server's cron schedules that is due. A schedule that has missed several runs
    still gets only one task.
    """
    namespace, now = tx.namespace, tx.now
    due = tx.execute(
        "SELECT name, cron, timezone, next_at, server, last_task, queue, keep_s, metadata, payload_form, payload "
        f"FROM palm_schedules WHERE {_IS_FIRED_HERE} AND next_at <= ? ORDER BY name {tx.skip_locked}",
        [namespace, server, server + _NO_OVERLAP, declared, len(declared), now],
    )
    tx.run(together(*(_fire(tx, server, schedule) for schedule in due)))


def _fire(tx: TaskTransaction, server: str, schedule: Row) -> Queries[None]:
    name, cron, timezone, due_at, stored_server, last_task, queue, keep_s, metadata, form, payload = schedule
    namespace = tx.namespace
    key = None if stored_server == server else SCHEDULE_KEY + name
    # A schedule that may overlap waits for the round trip too, so that the tasks are added in the order of the names.
    busy = yield [] if key is None else [(_IS_BUSY, [namespace, key, namespace, key, namespace, last_task or ""])]
    try:
        next_at = next_firing(cron, timezone, tx.now)
    except BadRequest as error:
        log.error("cannot enqueue the task of schedule %r: %s", name, error)
        next_at = tx.now + RETRY_DELAY_S
    else:
        if not any(busy):
            last_task = _task_id(name, due_at)
            request = EnqueueOptions(parse_queue(queue), keep_s, metadata=metadata or b"", key=key)
            Insertion(tx.dialect, namespace, request, [NewTask(last_task, form, payload)]).run(tx.raw, defers=True)
            tx.remind(server, f"{CHECK} 0" if key else "")  # in case this dispatcher gets no notifications
    sql = "UPDATE palm_schedules SET next_at = ?, last_task = ? WHERE namespace = ? AND name = ?"
    tx.raw.defer(sql, [next_at, last_task, namespace, name])


def correct_schedules(tx: TaskTransaction, server: str, name: str | None = None) -> Queries[None]:
    """Move back each schedule that would skip a firing, because its next one was computed on a clock that was ahead.

    The latest heartbeat counts as the time if it is ahead of ours. Otherwise a machine whose clock is behind would
    make the others repeat their firings. A `name` selects only that schedule.
    """
    of_server = [tx.namespace, server, server + _NO_OVERLAP]
    where, key = (_OF_SERVER, of_server) if name is None else (f"{_OF_SERVER} AND name = ?", [*of_server, name])
    rows = yield from query(
        f"SELECT cron, timezone, MAX(next_at), (SELECT MAX(seen_at) FROM palm_dispatchers WHERE {_OF_SERVER}) "
        f"FROM palm_schedules WHERE {where} GROUP BY cron, timezone ORDER BY cron, timezone",
        [*of_server, *key],
    )
    for cron, timezone, next_at, seen_at in rows:
        now = max(tx.now, seen_at or 0)
        with suppress(BadRequest):  # `enqueue_due_schedules` logs it
            if next_at > (latest := next_firing(cron, timezone, now + CLOCK_TOLERANCE_S)):
                tx.remind(server, "")  # to find the new firing
                tx.raw.defer(
                    f"UPDATE palm_schedules SET next_at = ? WHERE {where} "
                    "AND cron = ? AND timezone = ? AND next_at > ?",
                    [next_firing(cron, timezone, now), *key, cron, timezone, latest],
                )


def next_firing(cron: str, timezone: str, after: float) -> float:
    """Return the first time after the Unix time `after` that matches `cron`. Raises BadRequest for invalid
    arguments.
    """
    from cronsim import CronSim, CronSimError  # most programs have no schedule

    if not isinstance(cron, str):
        raise BadRequest(f"the schedule {cron!r:.80} is not a cron expression, such as '0 3 * * *'")
    expression, zone = _NICKNAMES.get(cron.strip(), cron), _zone(timezone)
    now = datetime.fromtimestamp(after, zone)
    try:
        firings = CronSim(expression, now)
    except CronSimError as error:
        raise BadRequest(
            f"the schedule {cron!r:.80} is not a valid cron expression ({str(error).lower()}): "
            "write minute, hour, day of month, month and day of week, as in '0 3 * * *'"
        ) from None
    passes = [firings] if _is_fixed_time(expression) else _unadjusted_firings(expression, now)
    # When daylight saving time ends, an hour repeats, and a later local time can be in the past. Compare timestamps.
    first = min(next((at for at in map(datetime.timestamp, times) if at > after), inf) for times in passes)
    if first == inf:
        raise BadRequest(f"the schedule {cron!r:.80} never fires")
    return first


def _is_fixed_time(expression: str) -> bool:
    """Whether cronsim moves a time that the clocks skip, and fires a repeated one only once."""
    fields = expression.split()
    return len(fields) == 5 and not fields[0].startswith("*") and not fields[1].startswith("*")


def _unadjusted_firings(expression: str, now: datetime) -> list[Iterator[datetime]]:
    """Return the matching times that the clocks show: those that they show first, and those that they show last.

    In a time zone, cronsim steps by whole hours, which skips times after a change of half an hour.
    """
    from cronsim import CronSim

    def shown_times(start: datetime, fold: int) -> Iterator[datetime]:
        for local in CronSim(expression, start.replace(tzinfo=None)):
            at = local.replace(tzinfo=now.tzinfo, fold=fold)
            if datetime.fromtimestamp(at.timestamp(), now.tzinfo) == at:
                yield at

    repeated_s = now.replace(fold=1).timestamp() - now.timestamp()
    return [shown_times(now, 0), shown_times(now - timedelta(seconds=repeated_s), 1)]


def timezone_name(timezone: str | tzinfo) -> str:
    """Return the IANA name of a time zone. Raises BadRequest if the time zone has no IANA name."""
    name = "UTC" if timezone is UTC else getattr(timezone, "key", timezone)
    if not isinstance(name, str):
        raise BadRequest(f"timezone is {timezone!r:.80}; it must be a ZoneInfo or a name such as 'Europe/Madrid'")
    return name


def _without_trace(metadata: bytes) -> bytes:
    """Drop the trace context from encoded headers. Otherwise all firings would join the trace that stored them."""
    headers = decode_metadata(metadata).headers
    return encode_metadata({name: headers[name] for name in headers if name not in ("traceparent", "tracestate")})


def _zone(name: str) -> tzinfo:
    from zoneinfo import ZoneInfo, ZoneInfoNotFoundError, available_timezones

    try:
        return UTC if name == "UTC" else ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError):
        known = available_timezones()
        hint = did_you_mean(name, known) if known else " (this machine has no time zone data: pip install tzdata)"
        raise BadRequest(f"there is no time zone {name!r:.80}{hint}") from None


def _task_id(name: str, firing: float) -> str:
    return f"{name}@{datetime.fromtimestamp(firing, UTC):%Y-%m-%dT%H:%M:%SZ}"
