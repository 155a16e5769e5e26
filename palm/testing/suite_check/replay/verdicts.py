"""Chooses the runs for a request, and judges each: its outcome must be that of some serial order.

No test says what two overlapping requests should do, so the same requests, sent one after the other, define the right
answer. Times and random values differ even between serial runs. A *twin* repeats a serial run a little later, and the
values that differ in it are masked.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from palm.sim.libraries.django import queries as django_orm
from palm.sim.libraries.sqlalchemy import queries as sqlalchemy_orm
from palm.sim.timeline.model import Step
from palm.sim.timeline.races import plausible_races
from palm.sim.timeline.targets import is_transaction_control, targets_of
from palm.testing.findings.facts import Fact
from palm.testing.findings.outcomes import Difference, Masks, Outcome, difference
from palm.testing.suite_check.databases.rows import DELETED, NEW, bare_name
from palm.testing.suite_check.recording.requests import Request
from palm.testing.suite_check.replay import repeats
from palm.testing.suite_check.replay.locks.table import Lock, common_lock
from palm.testing.suite_check.replay.rollbacks import check_commit
from palm.testing.suite_check.replay.runs import (
    HUNG,
    Commits,
    Moment,
    Moments,
    ReplayAnswer,
    ReplayRun,
    Runs,
    writes_of,
)
from palm.testing.suite_check.replay.statements import data_writes, is_locked_out, tables_of
from palm.testing.suite_check.results import NotChecked, ReplayDiffers

RACE, BOTH_ACCEPTED, NEW_500 = "race", "double success", "new 500"
HISTORY, OTHER_STATUS, DELETED_TWICE, LOST = "history race", "new status", "double deletion", "lost write"
DISABLED_LOCK, IGNORED_INSERT = "disabled lock", "ignored duplicate"
RENAMED_TWICE, MERGED = "repeated rename", "merged double click"
ERRORS = (RACE, BOTH_ACCEPTED, NEW_500)
"""The kinds of error, in the order of the report. The other kinds are questions."""

MAX_OVERLAPS, MAX_KILLS = 10, 8
MIN_OVERLAPS = 4
"""If a request has fewer writes, it is also held before its reads, up to this number of runs."""
MIN_HOLD_NS = 20_000_000
FIRST_TWIN_LATE_S = 1.37
CONFIRMING_TWINS_LATE_S = (0.11, 2.63)
"""The delays of the further serial runs before a finding, in case a random value was the same in the first two."""

_BOTH_ORDERS = ((0, 1), (1, 0))
_PARTIAL_ORDERS = ((0,), (1,), ())
_EXCLUSIVE_BEGIN = re.compile(r"(?i)BEGIN (IMMEDIATE|EXCLUSIVE)")
_HISTORY_TABLE = re.compile(r"_versions?$|histor|audit|(^|_)logs?$|^django_session$")
_EMPTY_ANSWER = (
    ", after the replay's fake HTTP service gave an empty answer. Mock the reply, or serve it with `sim.http`: a test "
    "with `sim` is checked in full"
)

Order = tuple[int, ...]


class RequestVerdict(NamedTuple):
    """A run that no serial order explains.

    Attributes:
        expected: The answers of the serial order that is nearest.
        difference: The rows by which the run differs from that order.
        lock: The disabled lock that would have prevented the outcome.
    """

    kind: str
    run: ReplayRun
    expected: dict[int, ReplayAnswer]
    difference: Difference
    lock: Lock | None = None

    @property
    def is_error(self) -> bool:
        return self.kind in ERRORS

    @property
    def rank(self) -> int:
        return ERRORS.index(self.kind) if self.is_error else len(ERRORS)

    @property
    def tables(self) -> list[str]:
        return sorted({fact.place for fact in self.difference.missing + self.difference.extra})

    @property
    def is_locked_out(self) -> bool:
        """Whether SQLite has refused to let a transaction write, because it began by reading."""
        return self.kind == NEW_500 and any(map(is_locked_out, self.run.timeline.steps))


class _Serial(NamedTuple):
    answers: dict[int, ReplayAnswer]
    facts: list[Fact]


class RequestJudge:
    """Checks one request, which `requests` has twice, or two requests that followed each other.

    Attributes:
        gaps: What has been left out.
    """

    def __init__(self, runs: Runs, requests: Sequence[Request]) -> None:
        """Raises ReplayDiffers if the requests do not repeat what they did in the test."""
        self.gaps: list[str] = []
        self._runs, self._requests = runs, requests
        self._is_pair = requests[0] is not requests[1]
        self._history = _history_tables(runs.database.tables)
        self._masks = Masks([])
        self._twins: list[list[list[Fact]]] = []
        self._is_confirmed = False
        self._with_locks: dict[tuple[Order, Moment], tuple[ReplayRun, RequestVerdict | None]] = {}
        first = runs.serial((0, 1))
        for position in (0, 1) if self._is_pair else (0,):
            _compare_with_test(requests[position], first, position)
            check_commit(requests[position], first, position, is_pair=self._is_pair)
        self._serial_runs: dict[Order, ReplayRun] = {(0, 1): first}
        if self._is_pair:
            self._serial_runs[1, 0] = runs.serial((1, 0))

    def verdicts(self) -> Iterator[RequestVerdict]:
        yield from self.overlap_verdicts()
        if not self._is_pair:
            yield from self._try_kills()

    def overlap_verdicts(self) -> Iterator[RequestVerdict]:
        for order, serial in self._serial_runs.items():
            spans = [call.ended_ns - call.began_ns for call in serial.timeline.executions if call.ended_ns]
            # Long enough for the other request to run to its end meanwhile.
            hold_ns = MIN_HOLD_NS + 2 * max(spans, default=0)
            for moment in self._moments_to_hold(serial.statements(0)):
                run = self._runs.overlapped(order, moment, hold_ns)
                if run.fault_step is None:
                    self._note_gap("its statements vary from run to run, so some overlaps were not tried")
                elif (verdict := self._judge_overlap(run)) is not None:
                    yield from self._retry_with_locks(self._excuse(verdict), order, moment, hold_ns)

    # -- overlaps -----------------------------------------------------------------------------------------------------

    def _moments_to_hold(self, statements: list[Step]) -> list[Moment]:
        """Return the writes and then the last reads. A statement in a loop counts twice at most."""
        steps = dict(zip(map(Moments().of, statements), statements, strict=True))
        work = [moment for moment, step in steps.items() if not is_transaction_control(step, excluding=("RESET",))]
        # `BEGIN IMMEDIATE` keeps the other request out until the commit, so that is the last chance for it to run.
        locks = [moment for moment, step in steps.items() if _EXCLUSIVE_BEGIN.match(step.description)]
        # Holding a request before its first statement only gives the other serial order.
        writes = [moment for moment in (*locks, *work[1:]) if steps[moment].writes]
        reads = [moment for moment in reversed(work[1:]) if not steps[moment].writes and not moment.repetition]
        first_writes = [moment for moment in writes if moment.repetition == 0]
        if len(first_writes) > MAX_OVERLAPS:
            self._note_gap(f"it was held before only {MAX_OVERLAPS} of its {len(first_writes)} writes")
        chosen = [*first_writes, *(moment for moment in writes if moment.repetition == 1)][:MAX_OVERLAPS]
        return chosen if self._is_pair else chosen + reads[: max(0, MIN_OVERLAPS - len(chosen))]

    def _judge_overlap(self, run: ReplayRun) -> RequestVerdict | None:
        # Masks cost further runs, so they are learned only when a difference needs them.
        if not self._is_explained(run):
            self._learn_masks()
        if not self._is_explained(run):
            self._confirm_masks()
        if self._is_explained(run):
            self._note_hidden_race(run)
            return None
        # The nearest order for a request that failed is one without it.
        has_failed = any(answer.status >= 400 for answer in run.answers.values())
        nearest, gap = self._nearest(run.facts, _BOTH_ORDERS + _PARTIAL_ORDERS * has_failed)
        kind = self._kind_of(run, gap)
        expected = self._serial(nearest if len(nearest) == 2 else (0, 1)).answers
        return None if kind is None else RequestVerdict(kind, run, expected, gap)

    def _is_explained(self, run: ReplayRun) -> bool:
        """Whether the outcome is that of a serial order, perhaps without a request that was refused."""
        refused = run.failed_mutations | {position for position, answer in run.answers.items() if _is_refusal(answer)}
        for order in _BOTH_ORDERS + _PARTIAL_ORDERS:
            serial = self._serial(order)
            has_same_answers = all(
                _is_alike(answer, serial.answers[position]) if position in order else position in refused
                for position, answer in run.answers.items()
            )
            if has_same_answers and not self._difference(run.facts, serial.facts).size:
                return True
        return False

    def _kind_of(self, run: ReplayRun, gap: Difference) -> str | None:
        serials = [self._serial(order) for order in _BOTH_ORDERS]
        new_answers = [
            answer
            for position, answer in run.answers.items()
            if not any(_is_alike(answer, serial.answers[position]) for serial in serials)
        ]
        if any(answer.status in (500, HUNG) for answer in new_answers):
            return NEW_500
        if self._without_history(gap).size:
            return RACE
        is_accepted_twice = all(answer.status < 400 for answer in run.answers.values())
        if is_accepted_twice and all(any(map(_is_refusal, serial.answers.values())) for serial in serials):
            return self._kind_of_double_success()
        return HISTORY if gap.size else OTHER_STATUS

    def _kind_of_double_success(self) -> str | None:
        """Two deletions may both succeed. But a POST that deletes a row may also use up a coupon, so ask about that."""
        refused = [
            position
            for order in self._serial_runs
            for position, answer in self._serial(order).answers.items()
            if _is_refusal(answer)
        ]
        if all(self._requests[position].method == "DELETE" for position in refused):
            return None
        facts = [fact for position in refused for fact in self._serial((position,)).facts]
        effects = {fact.kind for fact in facts if fact.place not in self._history}
        return DELETED_TWICE if DELETED in effects and NEW not in effects else BOTH_ACCEPTED

    def _note_hidden_race(self, run: ReplayRun) -> None:
        """A lost update cannot show in a value that is masked as a whole."""
        hidden = {fact.place.lower() for fact in run.facts if self._masks.hides(fact)}
        for race in plausible_races(run.timeline.executions) if hidden else ():
            for table in hidden.intersection(target.name for target in targets_of(race.write)):
                self._note_gap(f"two requests raced on {table}, whose values differ in every run")

    def _note_gap(self, text: str) -> None:
        if text not in self.gaps:
            self.gaps.append(text)

    # -- errors that are only questions -------------------------------------------------------------------------------

    def _excuse(self, verdict: RequestVerdict) -> RequestVerdict:
        """Turn an error into a question if the application probably intends the outcome."""
        if verdict.kind not in (RACE, BOTH_ACCEPTED):
            return verdict
        run, gap, kind = verdict.run, verdict.difference, verdict.kind
        tables = self._runs.database.tables
        logs = _log_tables(tables)
        if kind == RACE and repeats.has_only_spare_rows(gap, logs):
            kind = self._kind_of(run, Difference(Counter(), Counter())) or HISTORY
            if kind not in ERRORS:
                return verdict._replace(kind=HISTORY)
        if kind == BOTH_ACCEPTED and repeats.has_only_ignored_insert(run) and self._counts_once(run):
            return verdict._replace(kind=IGNORED_INSERT)
        first, second = self._requests
        is_repeated = (first.method, first.path, first.body) == (second.method, second.path, second.body)
        if not is_repeated or any(answer.status >= 400 for answer in run.answers.values()):
            return verdict
        if kind == BOTH_ACCEPTED and repeats.is_rename(first, self._serial_runs[0, 1], tables, self._history | logs):
            return verdict._replace(kind=RENAMED_TWICE)
        if self._counts_once(run) and repeats.is_merged_by_constraint(run, self._without_history(gap), self._history):
            return verdict._replace(kind=MERGED)
        return verdict

    def _counts_once(self, run: ReplayRun) -> bool:
        """Whether either request alone leaves the run's rows. If two people claim one seat, only one of them does."""
        gaps = (self._difference(run.facts, self._serial(order).facts) for order in ((0,), (1,)))
        return not any(self._without_history(gap).size for gap in gaps)

    def _retry_with_locks(
        self, verdict: RequestVerdict, order: Order, moment: Moment, hold_ns: int
    ) -> list[RequestVerdict]:
        """If both requests took a disabled lock, return the errors that remain once it works, or else a question."""
        lock = _lock_around_write(verdict.run) if verdict.is_error else None
        if lock is None:
            return [verdict]
        # Only a wait right before the lock shows whether a request uses values that it read earlier.
        attempts = [(order, moment)]
        for other_order, serial in self._serial_runs.items():
            attempts += [(other_order, before_lock) for before_lock in _moments_of_locks(serial, lock.name)]
        for attempt in attempts:
            if attempt not in self._with_locks:
                run = self._runs.overlapped(*attempt, hold_ns, enforces_locks=True)
                self._with_locks[attempt] = run, self._error_despite_locks(run)
        runs, errors = zip(*(self._with_locks[attempt] for attempt in attempts), strict=True)
        if runs[0].fault_step is None or any(taken.is_void for run in runs for taken in run.locks):
            return [verdict]
        return list(filter(None, errors)) or [verdict._replace(kind=DISABLED_LOCK, lock=lock)]

    def _error_despite_locks(self, run: ReplayRun) -> RequestVerdict | None:
        history = set(map(bare_name, self._history))
        for denied in (lock for lock in run.locks if lock.is_denied):
            has_given_up = all(tables_of(write) <= history for write in data_writes(denied.call))
            # It may give up with any status. But a key that nobody deletes may be a value, whose absence crashed it.
            is_released = any(denied.excludes(holder) and not holder.is_held for holder in run.locks)
            denied.is_void |= denied.call in run.origins and not is_released
            if has_given_up:
                return None
        verdict = None if run.fault_step is None else self._judge_overlap(run)
        return verdict if verdict is not None and self._excuse(verdict).is_error else None

    # -- kills --------------------------------------------------------------------------------------------------------

    def _try_kills(self) -> Iterator[RequestVerdict]:
        """A state between two commits is wrong only if sending the request again does not repair it."""
        # A kill after the last commit cannot lose a write.
        early_commits = sum(map(Commits().is_commit, self._serial_runs[0, 1].statements(0))) - 1
        if early_commits > MAX_KILLS:
            self._note_gap(f"it was killed after only {MAX_KILLS} of its {early_commits + 1} commits")
        for commit in range(1, min(early_commits, MAX_KILLS) + 1):
            run = self._runs.killed(commit)
            if self._has_lost_rows(run):
                self._learn_masks()
            if self._has_lost_rows(run):
                self._confirm_masks()
            if self._has_lost_rows(run):
                yield RequestVerdict(
                    LOST, run, self._serial((0, 1)).answers, self._nearest(run.facts, ((0,), (0, 1)))[1]
                )

    def _has_lost_rows(self, run: ReplayRun) -> bool:
        """Whether something is missing, compared both with one request and with two. A spare row does not count."""
        left = self._masks.apply(run.facts).facts
        missing = [self._masks.apply(self._serial(order).facts).facts - left for order in ((0,), (0, 1))]
        return all(any(fact.place not in self._history for fact in facts) for facts in missing)

    # -- serial outcomes ----------------------------------------------------------------------------------------------

    def _serial(self, order: Order) -> _Serial:
        if not order:
            return _Serial({}, [])
        # Equal requests need only one order, and each run also shows the state after its first request.
        run = self._serial_runs[(order[0], 1 - order[0]) if self._is_pair else (0, 1)]
        answers = dict(zip(order, run.answers.values(), strict=False))
        return _Serial(answers, run.facts if len(order) == 2 else run.first_facts)

    def _learn_masks(self) -> None:
        if not self._twins:
            self._add_twins(FIRST_TWIN_LATE_S)

    def _confirm_masks(self) -> None:
        for late_s in () if self._is_confirmed else CONFIRMING_TWINS_LATE_S:
            self._add_twins(late_s)
        self._is_confirmed = True

    def _add_twins(self, late_s: float) -> None:
        for order, run in self._serial_runs.items():
            twin = self._runs.serial(order, late_s=late_s)
            if twin.answers != run.answers:
                raise NotChecked("its status changes from one replay to the next, even without a race")
            self._twins += [run.facts, twin.facts], [run.first_facts, twin.first_facts]
        self._masks = Masks(self._twins)

    def _nearest(self, facts: list[Fact], orders: Sequence[Order]) -> tuple[Order, Difference]:
        """Return the nearest order, and the difference from it. History is left out, unless nothing else differs."""
        gaps = {order: self._difference(facts, self._serial(order).facts) for order in orders}
        nearest = min(gaps, key=lambda order: (self._without_history(gaps[order]).size, gaps[order].size))
        essential = self._without_history(gaps[nearest])
        return nearest, essential if essential.size else gaps[nearest]

    def _without_history(self, gap: Difference) -> Difference:
        return Difference(*(Counter(fact for fact in of.elements() if fact.place not in self._history) for of in gap))

    def _difference(self, facts: list[Fact], expected: list[Fact]) -> Difference:
        ours, theirs = self._masks.apply(facts), self._masks.apply(expected)
        if _has_broken_reference(ours, theirs):
            return difference(ours.numbered, theirs.numbered, ())
        return difference(ours.facts, theirs.facts, ())


def _compare_with_test(request: Request, run: ReplayRun, turn: int) -> None:
    answer = run.answers[turn]
    # Every HTTP service that a replay reaches is a fake. The test's mocks answer before that.
    has_used_fake = any(step.kind == "http" for step in run.timeline.executions[turn].effects)
    hint = _EMPTY_ANSWER if has_used_fake and request.delivery is not None else ""
    if request.delivery is not None and answer.status >= 400:
        raise ReplayDiffers(f"its replay failed with {request.delivery.first_error or answer.error}{hint}")
    if request.delivery is None and answer.status != request.status:
        cause = f" ({answer.error})" if answer.error else ""
        raise ReplayDiffers(f"its replay got status {answer.status}{cause}, but the test got {request.status}")
    statements = run.statements(turn)
    # A replay may write more, because a test's transaction suppresses the work that follows a commit.
    replayed = {write for step in statements for write in writes_of(step)}
    if missing := set(request.writes) - request.tests_writes - replayed:
        raise ReplayDiffers(f"its replay did not `{min(missing)}`, as it did in the test{hint}")


def _lock_around_write(run: ReplayRun) -> Lock | None:
    """Return a disabled lock that both requests took, and that the held one had at its next write."""
    assert run.fault_step is not None, "the first request was held"
    held = run.timeline.executions[0]
    next_write = [step for step in data_writes(held) if step.index >= run.fault_step.index][:1]
    return common_lock([lock for lock in run.locks if lock.call is not held or all(map(lock.covers, next_write))])


def _moments_of_locks(serial: ReplayRun, name: str) -> list[Moment]:
    first = serial.timeline.executions[0]
    steps = [lock.step for lock in serial.locks if lock.call is first and lock.name == name]
    moments = zip(steps, map(Moments().of, steps), strict=True)
    return [moment for step, moment in moments if step is not first.effects[0] and moment.repetition < 2]


def _log_tables(tables: Collection[str]) -> set[str]:
    """Return the tables of models such as `ActivityLog`. Only the class tells `activitylog` from `catalog`."""
    models = django_orm.model_names() | sqlalchemy_orm.model_names()
    logs = {bare_name(table) for table, model in models.items() if model.endswith("Log")}
    return {table for table in tables if bare_name(table) in logs}


def _has_broken_reference(ours: Outcome, theirs: Outcome) -> bool:
    return ours.facts == theirs.facts and ours.links != theirs.links


def _is_refusal(answer: ReplayAnswer) -> bool:
    return 400 <= answer.status < 500


def _is_alike(answer: ReplayAnswer, other: ReplayAnswer) -> bool:
    return answer.status == other.status or (_is_refusal(answer) and _is_refusal(other))


def _history_tables(tables: Collection[str]) -> set[str]:
    """Return the tables that only record the past. SQLAlchemy-Continuum numbers its versions in `transaction`."""
    history = set(filter(_HISTORY_TABLE.search, tables))
    # Each of its tables has an original, unlike `schema_version`. Without it, `transaction` may well hold money.
    names = {table.strip('"') for table in tables}
    has_versions = any(f"{name}_version" in names for name in names)
    return history | {"transaction"} if has_versions else history
