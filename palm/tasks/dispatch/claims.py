"""The SQL with which a dispatcher claims tasks, records their outcomes, and takes over those of a dead dispatcher.

A claim writes the dispatcher's id to the column `holder`, and a serial number to `claim`. An outcome is recorded only
if both are unchanged, so neither a dispatcher that was wrongly presumed dead nor a journal that has lost its last
commits can attach it to another run. `holder` stays set for as long as the function runs, whatever the task's state.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from itertools import accumulate
from math import inf
from operator import length_hint
from typing import Callable, Collection, Iterable, Sequence

import msgspec

from palm.core.limits import WINDOW_BYTES
from palm.errors import DeadLettered, FateUnknown, HandlerFailed, JobCancelled
from palm.ports.journal import Row, Statement
from palm.tasks import blocking
from palm.tasks.cancelled_runs import Note, mark_half_done
from palm.tasks.dispatch.outcomes import Claim, ClaimId, Crashed, Failed, Finished, Outcome, Released, Unstarted
from palm.tasks.notices import CHECK
from palm.tasks.pauses import claimed_stages, holding_pauses, paused_targets
from palm.tasks.queries import Queries, query, together
from palm.tasks.records import FAILED_STAGE, NOWHERE, Lane, encode_try
from palm.tasks.states import IS_NOT_NEEDED, IS_SNOOZED
from palm.tasks.transaction import FAIL, GO_HOME, MAX_SWEEP_TASKS, WAITING, TaskTransaction, first_column

SUSPECT_CRASHES = 2
"""A task becomes a *suspect* after this many processes have died while running it. Suspects run one at a time.
Otherwise a task that crashes its process would also interrupt the other tasks in that process, and use up their limited
attempts. The same threshold is hard-coded in the SQL definition of the index `palm_tasks_suspects`.
"""

SUSPECT_TURN_S = 10.0
"""How long a suspect keeps the others waiting. It may hang, or be unable to start."""

MAX_CRASHES = 5
MAX_SHARED_CRASHES = 10
"""The limit for a task whose dispatcher has died while it ran other tasks too, any of which may be the cause."""

MAX_JOINED_RESULTS_BYTES = 1 << 20

LARGE_UPLOAD_BYTES = 1 << 14
"""About as much as TCP sends before it waits for an acknowledgement."""

MAX_COMPARED_TASKS = 100
"""How many of a lane's first ready tasks a snoozed one is compared with, so that a backlog does not add to the cost."""

HAS_LIMIT = "key_limit IS NOT NULL AND SUBSTR(queue, 1, 200) = SUBSTR(?, 1, 200)"
"""Selects a lane's ready tasks in the index `palm_tasks_by_turn`. The parameter is the lane's key."""

PROCESS_DIED = "the process died or disconnected"

_OF_SERVER = "namespace = ? AND server = ?"
_IS_HELD = "holder = ? AND number = ? AND claim = ?"
_IS_RUNNING = "state || '' = 'running' AND dispatcher = holder"
"""The concatenation keeps the database from searching the index of all running tasks."""

_IS_CURRENT = f"{_IS_RUNNING} AND {_IS_HELD}"

_IS_NOT_PAUSED = "NOT EXISTS (SELECT 1 FROM palm_task_pauses WHERE namespace = ? AND REPLACE(?, pattern, '') <> ?)"
"""Its parameters are the namespace, and a lane's `claimed_stages` twice."""

_END_CLAIM = "holder = NULL, key_holder = NULL, claim = NULL"
_RELEASE = "holder = NULL, key_holder = NULL, claim = CASE WHEN crashes > 0 THEN claim END"
"""After a crash, `claim` is kept, for `_HAS_UNKNOWN_STAGES`."""

_HAS_UNKNOWN_STAGES = "crashes > 0 AND COALESCE(claim, -1) < 0"
"""A claim without a serial number has crashed, and it is unknown which stages it covered. The task's next claims negate
their serial numbers, so that this is still known if they are undone, or crash too.
"""

_NEXT_STAGE = (
    "resume_stage = ?, resume_payload = ?, is_split = ?, replay_from = COALESCE(?, replay_from), "
    f"failed_tries = 0, crashes = 0, start_by = NULL, vetted_at = {-Note.NEW_STAGE.value}"
)
_DONE = (
    f"state = 'done', finished_at = ?, due_at = ? + keep_s, {_END_CLAIM}, {GO_HOME}, resume_payload = NULL, "
    "result_count = ?, result_form = ?"
)

_FAIL_WHILE_RUNNING = f"{FAIL}, failed_tries = 0"
_FAIL_AND_END_CLAIM = f"{_FAIL_WHILE_RUNNING}, {_END_CLAIM}"
_SCHEDULE = (
    "state = 'scheduled', due_at = ?, failed_tries = ?, resume_stage = ?, is_split = 0, "
    f"resume_payload = COALESCE(?, resume_payload), {blocking.PARK_IF_UNORDERED}"
)
_DELAY = f"{_SCHEDULE}, {_RELEASE}"
_RETRY = f"{_SCHEDULE}, {_END_CLAIM}, start_by = NULL, crashes = 0"
"""The function has run without crashing, so the task can no longer expire, and is not a suspect."""

_SNOOZE = f"not_before = ?, {_RETRY}, attempts = attempts - 1"
"""`not_before` gets the due time, by which `IS_SNOOZED` recognizes the task."""

_FINAL_CHANGES = _FAIL_WHILE_RUNNING, _FAIL_AND_END_CLAIM
_CHANGES_AFTER_ERRORS = *_FINAL_CHANGES, _RETRY, _SNOOZE, _DELAY

_Result = tuple[bytes, str, int, int]
"""A task's packed results, and the parameters of `_IS_CURRENT`."""

SIZE = "LENGTH(COALESCE(resume_payload, payload))"
_TO_CLAIM = f"number, {SIZE} AS size, {_HAS_UNKNOWN_STAGES} AS is_unknown, {IS_SNOOZED} AS was_snoozed"

_UNKNOWN_IF_COMPUTED_AGAIN = "COALESCE(progress_input, CASE WHEN progress_stage > resume_stage THEN progress END)"
"""A checkpoint without a digest holds only until an earlier stage runs again. It then gets one that matches nothing."""

# The trigger `palm_guard_claim` withholds the blocked and expired tasks, for which `vetted_at` is not set. It must not
# see any other, because it applies a pause to every stage of a route.
_START = (
    "UPDATE palm_tasks SET state = 'running', attempts = attempts + 1, "
    f"claim = CAST(? AS BIGINT) * CASE WHEN {_HAS_UNKNOWN_STAGES} THEN -1 ELSE 1 END, dispatcher = ?, holder = ?, "
    "key_holder = CASE WHEN key IS NOT NULL THEN ? END, started_at = ?, "
    "needs_check = CASE WHEN key_limit > 1 THEN 1 ELSE needs_check END, "
    f"progress_input = {_UNKNOWN_IF_COMPUTED_AGAIN}, "
    "vetted_at = CASE WHEN is_blocked = 0 AND (start_by IS NULL OR start_by > ? OR crashes > 0) "
    "THEN CAST(? AS DOUBLE PRECISION) END"
)
_STARTED = (
    "number, id, metadata, payload_form, COALESCE(resume_payload, payload), enqueued_at, "
    "CASE WHEN crashes = 0 THEN start_by END, key, failed_tries, crashes, "
    "key_limit, key_rate, progress, progress_stage, progress_input, due_at, holder"
)
_NULLS_FOR_READY, _NULLS_FOR_STARTED = ", ".join(["NULL"] * 4), ", ".join(["NULL"] * 17)

_IS_GONE = "NOT IN (SELECT id FROM palm_dispatchers)"
_IS_ORPHAN = f"{_OF_SERVER} AND state = 'running' AND dispatcher {_IS_GONE}"
_HAS_LOST_HOLDER = f"namespace = ? AND holder IS NOT NULL AND state <> 'running' AND holder {_IS_GONE}"


class Claims:
    """The SQL statements that one dispatcher runs on its server's tasks. Each method uses the caller's transaction."""

    def __init__(self, namespace: str, server: str, dispatcher: str) -> None:
        self.serial = 0
        """The serial number of the claims that are made next."""
        self.not_done: set[int] = set()
        """The tasks that the last call of `record` has left in another state than done."""
        self._server = server
        self._server_key = namespace, server
        self._dispatcher = dispatcher
        self.plain_turn_at: dict[Lane, float] = {}
        """For each lane whose last claim had a task with a `limit`, since when the tasks without one have waited. Such
        a lane is claimed in the order of `select_next`, and not of row numbers.
        """
        self.whole_lanes: set[Lane] = set()
        """The lanes whose stage the registry does not show to run by itself. A pause of any later stage holds them."""

    # -- ready tasks --------------------------------------------------------------------------------------------------

    def ready_lanes(self, tx: TaskTransaction) -> Queries[dict[Lane, int]]:
        """Return the lanes that may have ready tasks, with the lowest row number that such a task can have. This costs
        one index lookup for each lane.
        """
        is_ready = f"{_OF_SERVER} AND state = 'ready'"
        lane_columns = "queue", "resume_stage", "is_split"
        queues, later_stages = yield from together(
            # The index of all ready tasks lacks the stage, so each queue counts as having tasks for its first.
            tx.first_of_each(["queue"], ["number"], is_ready, *self._server_key),
            tx.first_of_each(lane_columns, ["number"], f"{is_ready} AND resume_stage > 0", *self._server_key),
        )
        return {Lane(*lane): number for *lane, number in (*queues, *later_stages)}

    def select_ready(
        self,
        tx: TaskTransaction,
        columns: str,
        lane: Lane,
        first: int,
        limit: int,
        where: str = "TRUE",
        *values: object,
        by_turn: bool = False,
        locks: bool = True,
    ) -> Statement:
        """Return the query that locks the lane's first ready tasks from row number `first` on, unless it is paused.

        With `by_turn`, the tasks that have waited longest come first, and `where` must include `HAS_LIMIT`.
        """
        table = "palm_tasks"
        lock = tx.skip_locked if locks else ""
        of_lane, order = _lane_clauses(lane)
        if by_turn:
            order = "due_at, number"
            if tx.dialect == "sqlite":  # it has no statistics, and would sort all ready tasks
                table += " INDEXED BY palm_tasks_by_turn"
        sql = (
            f"SELECT {columns} FROM {table} WHERE {_OF_SERVER} AND state = 'ready' AND {of_lane} AND number >= ? "
            f"AND holder IS NULL AND {where} AND {_IS_NOT_PAUSED} ORDER BY {order} LIMIT ? {lock}"
        )
        lane_values = lane.key, lane.key, lane.stage
        stages = claimed_stages(lane, is_whole=lane in self.whole_lanes)
        pause_values = tx.namespace, stages, stages
        return sql, [*self._server_key, *lane_values, first, *values, *pause_values, limit]

    def select_next(
        self,
        tx: TaskTransaction,
        columns: str,
        lane: Lane,
        first: int,
        limit: int,
        where: str = "TRUE",
        *values: object,
    ) -> Queries[list[Row]]:
        """Lock and return those of the lane's ready tasks whose turn it is.

        A key with a backlog and a `limit` always has an old task ready, and by row number would take every slot. Its
        tasks therefore queue from when they were unblocked. All tasks without a limit share one place in that queue.
        """
        plain_turn_at = self.plain_turn_at.get(lane)
        if plain_turn_at is None:
            return (yield from query(*self.select_ready(tx, columns, lane, first, limit, where, *values)))
        is_limited = f"{where} AND {HAS_LIMIT}"
        [limited] = yield [
            self.select_ready(tx, f"due_at, {columns}", lane, first, limit, is_limited, *values, lane.key, by_turn=True)
        ]
        before = [row[1:] for row in limited if row[0] < plain_turn_at]
        if len(before) == limit:
            return before
        is_plain = f"{where} AND key_limit IS NULL"
        [plain] = yield [self.select_ready(tx, columns, lane, first, limit - len(before), is_plain, *values)]
        if not plain:  # this search has read all tasks with a limit, so repeat it only once in a round
            self.plain_turn_at[lane] = tx.now
        behind = [row[1:] for row in limited[len(before) :]]
        return [*before, *plain, *behind][:limit]

    def oldest_wait(self, lane: Lane) -> Queries[float]:
        """Return the earliest time at which one of the lane's next tasks became ready, or infinity if it has none."""
        of_lane, by_number = _lane_clauses(lane)
        ready = f"FROM palm_tasks WHERE {_OF_SERVER} AND state = 'ready' AND {of_lane} AND holder IS NULL"
        values: list[object] = [*self._server_key, lane.key, lane.key, lane.stage]
        return earliest_ready_at(f"{ready} ORDER BY {by_number}", values)

    def claim(
        self, tx: TaskTransaction, lane: Lane, first: int, count: int, where: str = "TRUE", *values: object
    ) -> Queries[tuple[list[Claim], bool]]:
        """Claim up to `count` of the lane's tasks that match `where`. Also returns whether the lane may have more."""
        if lane in self.plain_turn_at:
            ready = yield from self.select_next(tx, f"number, {SIZE}", lane, first, count, where, *values)
            fitting = within_window(ready)
            claims = yield from self.claim_locked(tx, lane, first_column(fitting))
        else:
            to_claim = self.select_ready(tx, _TO_CLAIM, lane, first, count, where, *values)
            ready, started = yield from self._select_and_start(tx, to_claim, count)
            fitting = within_window(ready)
            claims = self._on_started(tx, lane, fitting, started)
        return claims, len(ready) >= count or len(fitting) < len(ready)

    def claim_locked(self, tx: TaskTransaction, lane: Lane, numbers: Sequence[int]) -> Queries[list[Claim]]:
        """Claim ready tasks that the transaction has locked."""
        start = f"{_START} WHERE number {{numbers}} RETURNING {_STARTED}"
        ready, started = yield from together(
            tx.query_tasks(f"SELECT {_TO_CLAIM} FROM palm_tasks WHERE number {{numbers}}", numbers),
            tx.query_tasks(start, numbers, *self._start_values(tx)),
        )
        return self._on_started(tx, lane, ready, started)

    def _select_and_start(self, tx: TaskTransaction, to_claim: Statement, count: int) -> Queries[list[list[Row]]]:
        """Run a query for the columns `_TO_CLAIM`, and in the same round trip start the tasks that are `within_window`.
        Returns the query's rows, and the columns `_STARTED`.
        """
        select, values = to_claim
        source = f"({select})" if tx.dialect == "sqlite" else "ready"
        offsets = f"SELECT number, SUM(size) OVER (ROWS UNBOUNDED PRECEDING) - size AS earlier_bytes FROM {source}"
        fitting = f"SELECT number FROM ({offsets}) AS offsets WHERE earlier_bytes < {WINDOW_BYTES}"
        # A single task always fits, which saves SQLite several temporary tables.
        is_fitting = f"= (SELECT number FROM {source})" if count == 1 else tx.is_among(fitting)
        start = f"{_START} WHERE number {is_fitting} RETURNING {_STARTED}"
        if tx.dialect == "sqlite":  # it has one writer, so repeating the query finds the same rows
            return (yield [to_claim, (start, [*self._start_values(tx), *values])])
        # A join of the two would take quadratic time if the planner expects few rows.
        rows = yield from query(
            f"WITH ready AS ({select}), started AS ({start}) "
            f"SELECT *, {_NULLS_FOR_STARTED} FROM ready UNION ALL SELECT {_NULLS_FOR_READY}, * FROM started",
            [*values, *self._start_values(tx)],
        )
        ready = sorted(row[:4] for row in rows if row[0] is not None)
        return [ready, [row[4:] for row in rows if row[0] is None]]

    def _start_values(self, tx: TaskTransaction) -> tuple[object, ...]:
        return self.serial, *[self._dispatcher] * 3, *[tx.now] * 3

    def _on_started(self, tx: TaskTransaction, lane: Lane, ready: Sequence[Row], started: Sequence[Row]) -> list[Claim]:
        """Return the new claims. `ready` has the columns `_TO_CLAIM`, and `started` has `_STARTED`."""
        flags = {number: (bool(is_unknown), bool(was_snoozed)) for number, _, is_unknown, was_snoozed in ready}
        claims = []
        for number, *columns, holder in sorted(started):
            if holder:  # SQLite 3.34 also returns the withheld tasks
                is_unknown, was_snoozed = flags[number]
                serial = -self.serial if is_unknown else self.serial
                claims.append(Claim._make((number, serial, lane, *columns, tx.now, is_unknown, was_snoozed)))
        if len(claims) < len(flags):  # a withheld task has yet to be expired or unblocked
            tx.notify(self._server, f"{CHECK} {min(flags)}")
        self._take_turns(tx, lane, claims)
        return claims

    def _take_turns(self, tx: TaskTransaction, lane: Lane, claims: Sequence[Claim]) -> None:
        """Follow up on claims that involve a `limit`, and choose the order of the lane's next claim."""
        limited = [claim.number for claim in claims if claim.limit]
        if not limited:
            self.plain_turn_at.pop(lane, None)
            return
        tx.remind(self._server, f"{CHECK} {min(limited)}")  # the next tasks of their keys may follow now
        if len(limited) < len(claims) or lane not in self.plain_turn_at:
            self.plain_turn_at[lane] = tx.now

    def move(self, tx: TaskTransaction, lane: Lane, first: int, server: str) -> Queries[bool]:
        """Pass the lane's ready tasks to another server's dispatchers. Returns whether there may be more."""
        [rows] = yield [self.select_ready(tx, "number", lane, first, MAX_SWEEP_TASKS)]
        numbers = first_column(rows)
        yield from tx.change_waiting("server = ?, first_server = ?", numbers, *_placement(lane, server))
        return len(numbers) == MAX_SWEEP_TASKS

    # -- outcomes -----------------------------------------------------------------------------------------------------

    def record(
        self, tx: TaskTransaction, outcomes: Sequence[Outcome], owner_of: Callable[[Lane], str]
    ) -> Queries[list[int]]:
        """Record outcomes, and end their claims. Returns the tasks to settle after the commit.

        `owner_of` returns the server whose dispatchers should get the tasks of a lane.
        """
        if not outcomes:
            return []
        last_stages: list[Finished] = []
        earlier_stages: list[Finished] = []
        failures: list[Failed] = []
        unstarted: list[ClaimId] = []
        for outcome in outcomes:
            if isinstance(outcome, Finished) and outcome.is_final:
                last_stages.append(outcome)
            elif isinstance(outcome, Finished):
                earlier_stages.append(outcome)
            elif isinstance(outcome, Failed):
                failures.append(outcome)
            elif isinstance(outcome, Unstarted):
                unstarted.append(outcome.claim.claim_id)
        self._store_results(tx, last_stages)
        self._store_stages(tx, earlier_stages, owner_of)
        final_errors = self._store_errors(tx, failures)
        self._store_undone(tx, unstarted)

        to_settle: list[int]
        announce = self._announce(tx, {outcome.claim.number for outcome in outcomes})
        if final_errors:
            _prepare_upload(tx, sum(map(length_hint, final_errors[0][1])))
            _, (to_settle, still_held) = yield from together(tx.end_with_errors(final_errors), announce)
        else:
            to_settle, still_held = yield from announce
        if still_held:
            left_over = [outcome for outcome in outcomes if outcome.claim.claim_id in still_held]
            to_settle += self._end_left_over(tx, left_over)
        return to_settle

    def _announce(self, tx: TaskTransaction, numbers: Collection[int]) -> Queries[tuple[list[int], set[ClaimId]]]:
        """Notify others of the tasks' new states. Returns the tasks to settle, and the claims that have not ended."""
        tx.notify_finished(numbers)
        # The tasks that are still held change next. Wait for them now, before new claims lock further tasks.
        lock = "FOR NO KEY UPDATE" if tx.skip_locked else ""
        held_claim = f"SELECT claim FROM palm_tasks AS held WHERE held.number = palm_tasks.number {lock}"
        must_settle = "is_watched = 1 AND (state NOT IN ('ready', 'scheduled') OR is_blocked < 0)"
        # The condition leaves out the usual task, which is done and which nothing waits for.
        rows = yield from tx.query_tasks(
            f"SELECT {must_settle}, CASE WHEN holder = ? THEN ({held_claim}) END, {WAITING} FROM palm_tasks "
            "WHERE (is_watched = 1 OR holder IS NOT NULL OR finished_at IS NULL) AND number {numbers}",
            numbers,
            self._dispatcher,
        )
        tx.notify_waiting([waiting for _, _, *waiting in rows])
        self.not_done = {number for _, _, number, _, state, *_ in rows if state != "done"}
        to_settle = []
        still_held = set()
        for is_unsettled, serial, number, *_ in rows:
            if is_unsettled:
                to_settle.append(number)
            if serial is not None:
                still_held.add((number, serial))
        return to_settle, still_held

    def _end_left_over(self, tx: TaskTransaction, outcomes: Sequence[Outcome]) -> list[int]:
        """End the claims that have crashed, or whose tasks had ended before them. Returns the tasks to settle."""
        by_cause = defaultdict[str, list[ClaimId]](list)
        stopped = []
        for outcome in outcomes:
            if isinstance(outcome, Failed) and outcome.is_running:  # the claim lasts until its function returns
                continue
            cause = outcome.cause if isinstance(outcome, Crashed) else PROCESS_DIED
            by_cause[cause].append(outcome.claim.claim_id)
            if isinstance(outcome, Finished):
                self._store_late_results(tx, outcome)
            elif _was_stopped(outcome):
                stopped.append(outcome.claim.claim_id)
        for serial, numbers in _by_serial(stopped).items():
            mark_half_done(tx, _are_held(numbers), self._dispatcher, serial)
        released = []
        for cause, claims in by_cause.items():
            released += self.abandon(tx, claims, cause)
        return released

    def _store_results(self, tx: TaskTransaction, outcomes: Sequence[Finished]) -> None:
        # Tasks with the same count and form of results can share a statement.
        groups = defaultdict[tuple[int, str], list[_Result]](list)
        for outcome in outcomes:
            result = _packed(outcome.results), self._dispatcher, outcome.claim.number, outcome.claim.serial
            groups[len(outcome.results), outcome.form].append(result)
        for (count, form), results in groups.items():
            shared = tx.now, tx.now, count, form
            total_bytes = sum(len(packed) for packed, _, _, _ in results)
            if tx.dialect == "sqlite" or len(results) == 1 or total_bytes > MAX_JOINED_RESULTS_BYTES:
                rows = [(*shared, *result) for result in results]
                _update(tx, f"{_DONE}, result = ? WHERE {_IS_CURRENT}", rows)
            else:
                _prepare_upload(tx, total_bytes)
                self._store_joined_results(tx, shared, results)

    def _store_joined_results(self, tx: TaskTransaction, shared: Sequence[object], results: Sequence[_Result]) -> None:
        """Store results in PostgreSQL with one statement, which costs a fraction of one for each task.

        The results travel as one string of bytes, from which each row cuts its own. `shared` is for `_DONE`.
        """
        packed, _, numbers, serials = zip(*results, strict=True)
        sizes = list(map(len, packed))
        # Without the CASE, the planner expects next to no row to have a holder, and joins in quadratic time.
        tx.defer_for_tasks(
            f"UPDATE palm_tasks SET {_DONE}, "
            "result = SUBSTRING(CAST(? AS BYTEA) FROM CAST(stop - size + 1 AS INTEGER) FOR size) FROM (SELECT task, "
            "serial, size, SUM(size) OVER (ROWS UNBOUNDED PRECEDING) AS stop FROM UNNEST(CAST(? AS BIGINT[]), "
            "CAST(? AS BIGINT[]), CAST(? AS INTEGER[])) AS listed (task, serial, size)) AS ended "
            f"WHERE number = task AND CASE WHEN claim = serial THEN {_IS_RUNNING} AND holder = ? END "
            "AND number {numbers}",
            numbers,
            *shared,
            b"".join(packed),
            _array_literal(numbers),
            _array_literal(serials),
            _array_literal(sizes),
            self._dispatcher,
        )

    def _store_stages(self, tx: TaskTransaction, outcomes: Sequence[Finished], owner_of: Callable[[Lane], str]) -> None:
        rows = []
        for outcome in outcomes:
            lane = Lane(outcome.claim.lane.key, outcome.next_stage, int(len(outcome.results) > 1))
            placement = _placement(lane, owner_of(lane))
            rows.append((tx.now, *_next_stage(outcome), *placement, self._dispatcher, *outcome.claim.claim_id))
        # The claims of all stages count as one attempt.
        _update(
            tx,
            f"state = 'ready', due_at = ?, {_NEXT_STAGE}, server = ?, first_server = ?, attempts = attempts - 1, "
            f"{_END_CLAIM} WHERE {_IS_CURRENT}",
            rows,
        )

    def _store_errors(self, tx: TaskTransaction, outcomes: Sequence[Failed]) -> list[Statement]:
        """Store the retries, and return the statements for the errors that are final."""
        rows_by_change: dict[str, list[Row]] = {change: [] for change in _CHANGES_AFTER_ERRORS}
        for outcome in outcomes:
            change, values = _change_after_error(tx, outcome)
            entry = ""
            if not outcome.is_snooze:
                instance = getattr(outcome.error, "instance", self._dispatcher)
                entry = encode_try(tx.now, instance, outcome.error, outcome.claim.claimed_at)
            row = *values, _replay_from(outcome), entry, self._dispatcher, *outcome.claim.claim_id
            rows_by_change[change].append(row)
        shared = "replay_from = COALESCE(?, replay_from), history = history || ?"
        final_errors: list[Statement] = []
        for change, rows in rows_by_change.items():
            changes = f"{change}, {shared} WHERE {_IS_CURRENT}"
            if change in _FINAL_CHANGES:
                final_errors += [(f"UPDATE palm_tasks SET {changes}", row) for row in rows]
            else:
                _update(tx, changes, rows)
        return final_errors

    def _store_late_results(self, tx: TaskTransaction, outcome: Finished) -> None:
        """Commit a stage that has succeeded after a cancellation, so that a replay does not repeat it."""
        values: Sequence[object]
        if outcome.is_final:
            changes = "result_count = ?, result_form = ?, result = ?, vetted_at = ?"
            note = 0 if outcome.is_once else -Note.REPEATABLE_RESULTS.value
            values = len(outcome.results), outcome.form, _packed(outcome.results), note
        else:
            changes = _NEXT_STAGE
            values = _next_stage(outcome)
        row = *values, self._dispatcher, *outcome.claim.claim_id
        is_needed = "TRUE" if outcome.is_once else f"NOT ({Note.RESTART.is_set})"
        _update(tx, f"{changes} WHERE state NOT IN ('running', 'done') AND {is_needed} AND {_IS_HELD}", [row])
        blocking.finish_with_late_results(tx, [outcome.claim.number])

    def undo(self, tx: TaskTransaction, claims: Collection[ClaimId]) -> None:
        """Return tasks that have not started to their lanes, as if they had never been claimed."""
        self._store_undone(tx, claims)
        sql = f"SELECT {WAITING} FROM palm_tasks WHERE number {{numbers}}"
        tx.notify_waiting(tx.for_tasks(sql, [number for number, _ in claims]))

    def _store_undone(self, tx: TaskTransaction, claims: Iterable[ClaimId]) -> None:
        has_run = "attempts > 1 OR resume_stage > 0 OR progress IS NOT NULL"  # a snooze does not count as an attempt
        for serial, numbers in _by_serial(claims).items():
            tx.defer_for_tasks(
                "UPDATE palm_tasks SET state = 'ready', attempts = attempts - 1, "
                f"started_at = CASE WHEN {has_run} THEN started_at END, {_RELEASE} "
                f"WHERE {_IS_RUNNING} AND holder = ? AND claim = ? AND number {{numbers}}",
                numbers,
                *(self._dispatcher, serial),
            )

    def abandon(self, tx: TaskTransaction, claims: Iterable[ClaimId], cause: str = PROCESS_DIED) -> list[int]:
        """End claims without an outcome. That counts as a crash if the task is running. Returns the tasks to settle."""
        parts = [self._abandon(tx, serial, numbers, cause) for serial, numbers in _by_serial(claims).items()]
        return [number for released in tx.run(together(*parts)) for number in released]

    def _abandon(self, tx: TaskTransaction, serial: int, numbers: Sequence[int], cause: str) -> Queries[list[int]]:
        where = _are_held(numbers)
        _update(tx, f"claim = claim WHERE {where}", [(self._dispatcher, serial)])  # locks them
        yield from self._count_crashes(tx, cause, f"{_IS_RUNNING} AND {where}", self._dispatcher, serial)
        return (yield from self._release(tx, where, self._dispatcher, serial))

    def interrupt(self, tx: TaskTransaction, claims: Iterable[ClaimId], cause: str) -> None:
        """Queue running tasks again, but keep holding them, because this process has yet to exit. That counts as a
        crash if there is a `cause`.
        """
        rows = [(self._dispatcher, *claim) for claim in claims]
        if cause:
            tx.run(together(*(self._count_crashes(tx, cause, _IS_CURRENT, *row) for row in rows)))
        _update(tx, f"state = 'ready', start_by = NULL WHERE {_IS_CURRENT}", rows)

    def held(self, tx: TaskTransaction, *, locks: bool = False) -> Queries[dict[ClaimId, bool]]:
        """Return the claims that the journal lists for this dispatcher, and whether the task of each is running."""
        held = "FROM palm_tasks WHERE namespace = ? AND holder = ?"
        values = [tx.namespace, self._dispatcher]
        running = f"SELECT number, claim, 1 {held} AND server = ? AND state = 'running' AND dispatcher = holder"
        ended = f"SELECT number, claim, 0 {held} AND holder IS NOT NULL AND state <> 'running'"
        if locks and tx.skip_locked:  # a task that is cancelled between the two queries is in both
            found = yield [(f"{running} FOR UPDATE", [*values, self._server]), (ended, values)]
        else:
            found = yield [(f"{running} UNION ALL {ended}", [*values, self._server, *values])]
        return {(number, serial): bool(is_running) for rows in found for number, serial, is_running in rows}

    # -- crashes ------------------------------------------------------------------------------------------------------

    def has_orphans(self, tx: TaskTransaction) -> Queries[bool]:
        """Return whether `take_over` has anything to do."""
        conditions: list[Statement] = [(_HAS_LOST_HOLDER, [tx.namespace]), (_IS_ORPHAN, self._server_key)]
        found = yield [(f"SELECT number FROM palm_tasks WHERE {where}", values) for where, values in conditions]
        return any(found)

    def take_over(self, tx: TaskTransaction) -> list[str]:
        """End the claims of the dispatchers that have been removed, and return the ids of their running tasks."""
        tx.plan_afresh()
        ids = tx.run(self._count_crashes(tx, PROCESS_DIED, _IS_ORPHAN, *self._server_key))
        mark_half_done(tx, _HAS_LOST_HOLDER, tx.namespace)
        tx.run(self._release(tx, _HAS_LOST_HOLDER, tx.namespace))
        return ids

    def later_servers(self, tx: TaskTransaction) -> Queries[list[str]]:
        """List the other servers that have tasks whose routes begin at this one."""
        rows = yield from tx.first_of_each(["server"], [], "namespace = ? AND first_server = ?", *self._server_key)
        return [server for (server,) in rows]

    def recall(self, tx: TaskTransaction, server: str) -> None:
        """Take back the tasks whose later stages wait for `server`, because it has no dispatcher that runs them."""
        is_away = "namespace = ? AND first_server = ? AND server = ?"
        values = *self._server_key, server
        is_orphan = f"{is_away} AND state = 'running' AND dispatcher {_IS_GONE}"
        tx.run(self._count_crashes(tx, PROCESS_DIED, is_orphan, *values))
        sql = f"SELECT number FROM palm_tasks WHERE {is_away} AND state <> 'running' LIMIT {MAX_SWEEP_TASKS}"
        tx.update_waiting(GO_HOME, first_column(tx.execute(f"{sql} {tx.skip_locked}", values)))

    def _count_crashes(self, tx: TaskTransaction, cause: str, where: str, *values: object) -> Queries[list[str]]:
        """Queue running tasks again after a crash, or fail those that have had too many.

        Returns their ids. The likeliest causes come first: those with the most crashes, and then the last to start.
        """
        rows = yield from query(
            f"SELECT number, crashes + 1, id, dispatcher, started_at FROM palm_tasks WHERE {where} {tx.skip_locked}",
            values,
        )
        lost = FateUnknown(cause)
        tasks_of = Counter(dispatcher for _, _, _, dispatcher, _ in rows)
        entries = []
        errors = {}
        ranking = []
        for number, crashes, id, dispatcher, started_at in rows:
            entries.append((encode_try(tx.now, dispatcher, lost, started_at), number))
            ranking.append((-crashes, -(started_at or 0), number, id))
            is_shared = cause == PROCESS_DIED and tasks_of[dispatcher] > 1
            max_crashes = MAX_SHARED_CRASHES if is_shared else MAX_CRASHES
            if crashes >= max_crashes:
                errors[number] = _dead_letter(id, crashes, cause)
        _update(tx, "crashes = crashes + 1, history = history || ? WHERE number = ?", entries)
        tx.fail(errors)
        state = f"state = CASE WHEN crashes >= {SUSPECT_CRASHES} THEN 'suspect' ELSE 'ready' END"
        yield from tx.change_waiting(state, first_column(rows), where="finished_at IS NULL")
        return [id for *_, id in sorted(ranking)]

    def _release(self, tx: TaskTransaction, where: str, *values: object) -> Queries[list[int]]:
        """Clear the holder of the tasks that match, and return those tasks."""
        rows = yield from query(f"SELECT number FROM palm_tasks WHERE {where} {tx.skip_locked}", values)
        holds_up_nothing = f"key IS NULL AND {IS_NOT_NEEDED}"
        changes = f"{_RELEASE}, needs_check = CASE WHEN {holds_up_nothing} THEN needs_check ELSE 1 END"
        return (yield from tx.change_waiting(changes, first_column(rows)))

    def release_suspect(self, tx: TaskTransaction) -> Queries[None]:
        """Let the oldest suspect run, unless another one has just been let run or started. Paused ones do not count."""
        has_turn = "state IN ('ready', 'running') AND (due_at > ? OR started_at > ?)"
        # Without the concatenation, SQLite reads all of the server's tasks in the order of their states.
        group = "state || '', queue, resume_stage, is_split, name"
        rows = yield from query(
            f"SELECT MIN(number), {group} FROM palm_tasks WHERE {_OF_SERVER} AND crashes >= {SUSPECT_CRASHES} "
            f"AND finished_at IS NULL AND (state = 'suspect' OR ({has_turn})) GROUP BY {group}",
            [*self._server_key, *[tx.now - SUSPECT_TURN_S] * 2],
        )
        if all(state != "suspect" for _, state, *_ in rows):
            return
        paused = yield from paused_targets(tx.namespace)
        unpaused = []
        for number, state, queue, stage, is_split, name in rows:
            lane = Lane(queue, stage, is_split if stage else 0)
            if not holding_pauses(paused, lane, name, is_whole=lane in self.whole_lanes):
                unpaused.append((state == "suspect", number))
        is_waiting, number = min(unpaused, default=(False, 0))
        if is_waiting:  # one that has its turn would have been sorted first
            sql = f"SELECT number FROM palm_tasks WHERE number = ? AND state = 'suspect' {tx.skip_locked}"
            locked = first_column(tx.execute(sql, [number]))
            tx.update_waiting("state = 'ready', due_at = ?", locked, tx.now)


def earliest_ready_at(ordered_tasks: str, values: list[object]) -> Queries[float]:
    """Return the earliest time at which one of the first tasks became ready, or infinity if there are none.

    `ordered_tasks` is a query from `FROM` to `ORDER BY`, and `values` are its parameters.
    """
    # The `at` of a task may lie before its enqueueing.
    ready_at = "CASE WHEN due_at > enqueued_at THEN due_at ELSE enqueued_at END AS ready_at"
    first_tasks = f"SELECT {ready_at} {ordered_tasks} LIMIT {MAX_COMPARED_TASKS}"
    [(earliest,)] = yield from query(f"SELECT MIN(ready_at) FROM ({first_tasks}) AS first_tasks", values)
    return inf if earliest is None else float(earliest)


def _lane_clauses(lane: Lane) -> tuple[str, str]:
    """Return the SQL condition for a lane's tasks, which takes its key twice and then its stage, and their order."""
    # The condition is a range because `queue = ?` can make PostgreSQL scan the primary key, with all finished tasks.
    of_lane = "queue >= ? AND queue <= ? AND resume_stage = ?"
    if not lane.stage:
        return of_lane, "queue, number"
    return f"{of_lane} AND resume_stage > 0 AND is_split = {lane.is_split}", "queue, resume_stage, is_split, number"


def _update(tx: TaskTransaction, changes: str, rows: Sequence[Sequence[object]]) -> None:
    sql = f"UPDATE palm_tasks SET {changes}"
    if rows:
        _prepare_upload(tx, sum(map(length_hint, rows[0])))
    for row in rows:
        tx.raw.defer(sql, row)


def _prepare_upload(tx: TaskTransaction, size: int) -> None:
    """Make a large statement the first of its request, by sending the deferred ones now.

    PostgreSQL's idle timeout covers only a request's first message. If this process froze or lost its network during a
    later one, the tasks that it has locked could not be taken over.
    """
    if size > LARGE_UPLOAD_BYTES and tx.dialect == "postgresql":
        tx.execute("SELECT 1")


def within_window(ready: Sequence[Row]) -> Sequence[Row]:
    """Return the first tasks, up to the one with which their payloads reach `WINDOW_BYTES`."""
    for count, total in enumerate(accumulate(size for _, size, *_ in ready), 1):
        if total >= WINDOW_BYTES:
            return ready[:count]
    return ready


def _are_held(numbers: Sequence[int]) -> str:
    """Return the SQL condition for some claims. Its parameters are their dispatcher and their serial number."""
    return f"holder = ? AND claim = ? AND number IN ({', '.join(map(str, numbers))})"


def _was_stopped(outcome: Outcome) -> bool:
    """Whether a function may have started, and has neither succeeded nor failed by itself."""
    if isinstance(outcome, Failed):
        error = outcome.error
        has_timed_out = isinstance(error, HandlerFailed) and error.kind == "TimeoutError" and not error.remote_traceback
        return has_timed_out or isinstance(error, FateUnknown | JobCancelled)
    return isinstance(outcome, Crashed | Released)


def _by_serial(claims: Iterable[ClaimId]) -> dict[int, list[int]]:
    numbers = defaultdict[int, list[int]](list)
    for number, serial in sorted(claims):
        numbers[serial].append(number)
    return numbers


def _placement(lane: Lane, server: str) -> tuple[str, str | None]:
    """Return the columns `server` and `first_server` for the lane's tasks while that server has them."""
    if server == lane.queue.server:
        return server, None
    return server, lane.queue.server


def _change_after_error(tx: TaskTransaction, outcome: Failed) -> tuple[str, Sequence[object]]:
    """Return the SQL assignments that store an error, and their parameters."""
    retry = outcome.retry
    if retry is None:
        change = _FAIL_WHILE_RUNNING if outcome.is_running else _FAIL_AND_END_CLAIM
        return change, tx.failure_values(outcome.error)
    due_at = tx.now + retry.delay / 1e9
    values = due_at, retry.tries, retry.stage, retry.payload
    if outcome.is_snooze:
        return _SNOOZE, (due_at, *values)
    if retry.tries == outcome.claim.failed_tries:  # a wait for a deploy, so the function has not started
        return _DELAY, values
    return _RETRY, values


def _replay_from(outcome: Failed) -> str | None:
    """Return the column's new value, which keeps a replay from repeating an at-most-once stage, or None for none."""
    if not outcome.is_past_once:
        return None
    # Only a retry comes with the input of the stage that has failed.
    return NOWHERE if outcome.retry is None else FAILED_STAGE


def _next_stage(outcome: Finished) -> tuple[object, ...]:
    """Return the parameters of `_NEXT_STAGE`."""
    results = outcome.results
    is_split = len(results) > 1
    replay_from = FAILED_STAGE if outcome.is_once else None
    return outcome.next_stage, _packed(results), int(is_split), replay_from


def _array_literal(numbers: Iterable[int]) -> str:
    return "{" + ",".join(map(str, numbers)) + "}"


def _packed(results: Sequence[bytes]) -> bytes:
    return results[0] if len(results) == 1 else msgspec.msgpack.encode(results)


def _dead_letter(id: str, crashes: int, cause: str) -> DeadLettered:
    hint = "If its function can crash, or holds the GIL for seconds and so stops the heartbeats, give it process=True"
    if cause != PROCESS_DIED:
        hint = f"The last time, {cause}"
    return DeadLettered(
        f"task {id!r} was dead-lettered: {crashes} processes died or disconnected while running it. {hint}"
    )
