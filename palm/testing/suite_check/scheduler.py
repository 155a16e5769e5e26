"""Decides which of the tests' requests are replayed, forks a child for each, and runs the children between tests.

A suite may send thousands of requests, and checking one takes many runs. Most of them take the same path through the
application, so only the first of each `Request.kind` is checked, unless the user asks for the *repeats* too.
"""

from __future__ import annotations

import itertools
import sys
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

from palm.errors import HarnessError
from palm.sim.libraries.django import caches, sessions
from palm.sim.libraries.wrappers import describe_failed_hook
from palm.sim.services.postgres import server as postgres
from palm.sim.user_code.patching.imports import when_imported
from palm.testing.suite_check.child import Child
from palm.testing.suite_check.databases.postgres import PostgresCopy
from palm.testing.suite_check.databases.rows import DatabaseCopy
from palm.testing.suite_check.direct_calls import static_methods
from palm.testing.suite_check.direct_calls.hooks import FunctionHooks
from palm.testing.suite_check.last_seat import LastSeats, is_repetition, may_depend_on, with_losers_rows
from palm.testing.suite_check.ledger import Ledger
from palm.testing.suite_check.recording import refreshes
from palm.testing.suite_check.recording.clients import Clients
from palm.testing.suite_check.recording.drivers import Drivers
from palm.testing.suite_check.recording.recorder import Recorder
from palm.testing.suite_check.recording.requests import Request, Write, write_in
from palm.testing.suite_check.recording.unflushed import Unflushed
from palm.testing.suite_check.replay import simulation
from palm.testing.suite_check.replay.confinement import Parent
from palm.testing.suite_check.replay.hooks import failed_hooks
from palm.testing.suite_check.results import (
    BUDGET_SPENT,
    ONLY_CACHE,
    Checked,
    NotChecked,
    ReplayDiffers,
    Result,
    RolledBack,
    Skipped,
)

MAX_KINDS = 8
"""How many kinds of request are checked for one endpoint."""
MAX_PAIRS = 3
"""How many different requests before it an endpoint is overlapped with."""
MAX_REFUSALS = 8
"""How many of one test's refused requests to an endpoint are overlapped with the accepted one before them."""
MAX_INVALID_SAMPLES = 3
"""How many different refusals of an endpoint are replayed although they look like invalid input."""
MAX_ATTEMPTS = 3
"""How many requests of one kind a process tries, if they cannot be replayed. Another test may have simpler mocks."""
MAX_EARLY_FORKS = 5
"""How many requests to a new path get a fork before they begin, in case they turn out to write."""
MAX_REPEATS = 50
"""How many of one test's repeats are replayed. Each keeps a process until the test ends."""
PAIRS_SHARE = 0.5
"""Pairs and repeats are tried only until this share of the budget is spent, so that the rest goes to new endpoints."""
MIN_NEW_MODULES = 30
"""How many modules must have been imported for another warm-up to pay."""
_LATE_FIELDS = ("status", "route", "view", "mutations", "body", "tests_writes", "endings", "is_undone")
"""The attributes of a request that a snapshot from before it lacks, apart from its writes."""


class _Job(NamedTuple):
    """A child's input, beside its own memory. It may have been forked before the request's status was known."""

    late_fields: dict[str, Any]
    writes: list[Write]
    database: DatabaseCopy
    postgres: postgres.PostgresServer | None


@dataclass(eq=False, slots=True)
class _Pending:
    """A replay that waits for the end of its test.

    Attributes:
        claim: The group and the name under which the ledger has it.
        children: Snapshots from after the request and, if there is a second, from before it.
        database: The database for the first snapshot, if it is not simply the first request's.
        is_repeat: Whether only `--palm-every-request` has it replayed. It then does not own its claim.
    """

    requests: list[Request]
    claim: tuple[str, str]
    children: list[Child[Checked]]
    database: DatabaseCopy | None = None
    is_repeat: bool = False


class Scheduler:
    """Creating this object installs the hooks, which stay for the life of the process."""

    def __init__(self, *, checks_all: bool = False) -> None:
        self._checks_all = checks_all
        self._unchecked: list[Result] = []
        self._recorder = Recorder(self._on_request_begin, self._on_request_end)
        self._recorder.is_on = False
        self._drivers = Drivers(self._recorder, self._note_static_methods if checks_all else None)
        self._unflushed = Unflushed(self._recorder)
        hooks = Clients(self._recorder).hooks | self._drivers.hooks | self._unflushed.hooks
        hooks[sessions.MODULE] = partial(sessions.watch_changes, lambda: refreshes.note_use(self._recorder.current, ""))
        when_imported(hooks, self._on_failed_hook)
        if checks_all:
            when_imported(FunctionHooks(self._recorder).hooks, self._on_failed_hook)
        self._test = ""
        self._previous: Request | None = None
        self._last_seats = LastSeats()
        self._early_children: dict[Request, Child[Checked]] = {}
        self._early_forks_left: dict[str, int] = {}
        self._pending: list[_Pending] = []
        self._noted: set[tuple[str, str]] = set()
        self._failures = Counter[tuple[str, str]]()
        self._endpoints_by_insert: dict[tuple[str, int], set[str]] = {}
        self._repeat_numbers = itertools.count()
        self._warm_module_count = 0
        self._spent_share = 0.0
        self._tally = _new_tally()

    def start(self, ledger: Ledger, budget_s: float | None, *, replays_repeats: bool = False) -> None:
        self._ledger, self._budget_s, self._replays_repeats = ledger, budget_s, replays_repeats
        self._recorder.is_on = True

    def stop(self) -> None:
        """Record nothing more, because the tests that run from now on are repetitions."""
        self._recorder.is_on = False

    def begin_test(self, name: str) -> None:
        if not self._test:
            self._warm_up()
        self._test, self._previous = name, None
        self._last_seats = LastSeats()

    def end_test(self) -> None:
        """Run the replays that the test has given rise to."""
        self._recorder.wait_for_servers()
        for result in self._unchecked:
            self._ledger.add(result)
        pending, self._pending, self._unchecked, self._previous = self._pending, [], [], None
        unfinished = sorted(pending, key=lambda replay: replay.is_repeat)
        try:
            while unfinished:
                self._ledger.add(self._run(unfinished[0]))
                del unfinished[0]
        finally:
            for replay in unfinished:
                self._ledger.add(self._result_for(replay.requests, reason="the check was interrupted"))
            for replay in pending:
                for child in replay.children:
                    child.close()
            tally, self._tally = self._tally, _new_tally()
            if tally.writing_requests:
                self._ledger.add(tally)
        if pending:
            self._warm_up()

    def _warm_up(self) -> None:
        if len(sys.modules) - self._warm_module_count >= MIN_NEW_MODULES:
            # Between tests, few mocks are in place. If those of a session break it, the replays are only slower.
            with suppress(Exception):
                simulation.warm_up()
            self._warm_module_count = len(sys.modules)

    # -- during a test ------------------------------------------------------------------------------------------------

    def _on_failed_hook(self, module: str, error: Exception) -> None:
        note = f"{describe_failed_hook(module, error)}, so requests or writes may be missing from this report."
        self._unchecked.append(Result("", [], reason=note, has_written=False, is_note=True))

    def _note_static_methods(self, sql: str) -> None:
        with suppress(Exception):  # the test must keep its result, whatever its classes or statements are
            if self._recorder.can_record_call and not self._recorder.is_copying and write_in(sql):
                for call in static_methods.running_calls(self._recorder.deliveries()):
                    self._note_unchecked(call, call.problem)

    def _on_request_begin(self, request: Request) -> None:
        if request.problem:
            return
        if self._recorder.current is request:  # the changes before an eager task are its caller's, and not the test's
            self._unflushed.begin_request()
        self._last_seats.prepare(request)
        # A request can use up what its replay needs, such as a nonce in memory or the values of a mock. A snapshot from
        # before it has that, but is only the second choice: its caches are cold.
        forks_left = self._early_forks_left.get(request.shape, 0 if request.has_safe_method else MAX_EARLY_FORKS)
        if forks_left and self._spent_share < 1:
            self._early_forks_left[request.shape] = forks_left - 1
            self._early_children[request] = self._fork([request])

    def _on_request_end(self, request: Request) -> None:
        if request.delivery is None or self._recorder.current is None:
            self._unflushed.end_request()
        early_child = self._early_children.pop(request, None)
        has_cached = _drop_cache_writes(request)
        self._tally.writing_requests += bool(request.writes)
        if request.writes and request.status == 500:
            request.problem = request.problem or "it failed in the test"
        if request.writes and not request.copies:  # SQLite discards a timeout or Ctrl-C that arrives in its callback
            request.problem = request.problem or "copying its database was interrupted"
        winner = self._last_seats.winner_before(request)
        looks_invalid = winner is not None and not self._replays_repeats and not may_depend_on(winner, request)
        if looks_invalid and not self._claim_sample(request):
            winner = None
            self._tally.invalid_requests += 1
        if winner is not None:
            with self._recorder.guarded(request):
                self._plan_last_seat(winner, request, is_sample=looks_invalid)
        if request.writes and not request.problem:
            with self._recorder.guarded(request):
                replay = self._plan_single(request)
                if replay is not None and early_child is not None:
                    replay.children.append(early_child)
                    early_child = None
                if request.delivery is None:  # two different messages are not raced
                    if self._previous is not winner:
                        self._plan_pair(request)
                    self._last_seats.add(request)
                    self._previous = request
        if early_child is not None:
            early_child.close()
        # A write may have been attributed to an overlapping request, or be one that the hooks cannot see.
        is_write_likely = not request.has_safe_method and not request.is_refused
        if request.problem and (request.writes or is_write_likely):
            self._note_unchecked(request, request.problem)
        elif not request.writes and has_cached:
            self._note_unchecked(request, ONLY_CACHE)
        elif not request.writes and is_write_likely:
            self._note_unchecked(request, "no write was seen")

    def _plan_single(self, request: Request) -> _Pending | None:
        # After a refused request, keep the early forks for one that the application accepts.
        if request.mutations or self._replays_repeats:  # the next one at this path may be replayed too
            self._early_forks_left[request.shape] = MAX_EARLY_FORKS
        elif not request.is_refused:
            self._early_forks_left[request.shape] = 0
        claim = request.endpoint_key, request.kind
        if not self._ledger.claim(*claim):
            return self._plan_repeat(request, claim)
        if self._spent_share >= 1:
            self._note_unchecked(request, BUDGET_SPENT)
            return None
        if self._ledger.count_claims(request.endpoint_key) > MAX_KINDS:
            if not self._replays_repeats:
                self._note_unchecked(request, f"only its first {MAX_KINDS} kinds of request are replayed")
            return self._plan_repeat(request, claim)
        return self._add_pending([request], claim)

    def _plan_repeat(self, request: Request, claim: tuple[str, str]) -> _Pending | None:
        if not self._replays_repeats:
            self._tally.repeats += 1
            return None
        if self._spent_share >= PAIRS_SHARE:
            self._note_unchecked(request, BUDGET_SPENT, is_repeat=True)
            return None
        repeats = [replay for replay in self._pending if replay.is_repeat]
        if len(repeats) >= MAX_REPEATS:  # a test that fills a room ends with the last place
            oldest = repeats[0]
            self._pending.remove(oldest)
            for child in oldest.children:
                child.close()
            self._note_unchecked(oldest.requests[0], f"only a test's last {MAX_REPEATS} are replayed", is_repeat=True)
        replay = self._add_pending([request], claim)
        replay.is_repeat = True
        return replay

    def _plan_pair(self, request: Request) -> None:
        previous = self._previous
        if previous is None or previous.is_asgi != request.is_asgi or previous.database != request.database:
            return
        # Pairs are too many to try them all, and those that write to a common table are the likeliest to race.
        if {write.table for write in previous.writes}.isdisjoint(write.table for write in request.writes):
            return
        claim = f"before {request.endpoint_key}", previous.endpoint_key
        if self._ledger.claim(*claim):
            if self._spent_share < PAIRS_SHARE and self._ledger.count_claims(claim[0]) <= MAX_PAIRS:
                self._add_pending([previous, request], claim)
            else:
                is_spent = self._spent_share >= PAIRS_SHARE
                reason = BUDGET_SPENT if is_spent else f"an endpoint has at most {MAX_PAIRS} pairs"
                self._unchecked.append(self._result_for([previous, request], reason=reason))

    def _claim_sample(self, refusal: Request) -> bool:
        """Whether to replay what looks like invalid input. A variable that no hook sees may have caused the refusal."""
        group = f"invalid {refusal.endpoint_key}"
        if self._ledger.count_claims(group) >= MAX_INVALID_SAMPLES:
            return False
        return self._ledger.claim(group, f"{refusal.status} {refusal.response_checksum}")

    def _plan_last_seat(self, winner: Request, loser: Request, *, is_sample: bool) -> None:
        group = "sampled" if is_sample else "refused"  # samples must not use up the test's `MAX_REFUSALS`
        pair, claim = [winner, loser], (f"{group} {loser.endpoint_key}", self._test)
        if is_repetition(winner, loser):
            pair = [winner, winner]  # which needs only one order
            if any(set(replay.requests) == {winner} for replay in self._pending):
                return
        if self._spent_share >= PAIRS_SHARE:
            self._unchecked.append(self._result_for(pair, reason=BUDGET_SPENT))
        elif sum(replay.claim == claim for replay in self._pending) >= MAX_REFUSALS:
            self._unchecked.append(self._result_for(pair, reason=f"a test has at most {MAX_REFUSALS} such pairs"))
        else:
            replay = self._add_pending(pair, claim)
            replay.database = with_losers_rows(winner, loser) if loser in pair else None
            if replay.database is not None:  # a row that the test has added may be one that stops the winner
                replay.children.append(self._fork(pair))

    def _add_pending(self, requests: list[Request], claim: tuple[str, str]) -> _Pending:
        replay = _Pending(requests, claim, [self._fork(requests)])
        self._pending.append(replay)
        return replay

    def _note_unchecked(self, request: Request, reason: str, *, is_repeat: bool = False) -> None:
        if (request.kind, reason) not in self._noted:
            self._noted.add((request.kind, reason))
            self._unchecked.append(self._result_for([request], reason=reason, is_repeat=is_repeat))

    def _result_for(self, requests: list[Request], reason: str = "", *, is_repeat: bool = False) -> Result:
        last, endpoints = requests[-1], [request.endpoint for request in requests]
        has_written = bool(requests[0].writes or last.problem)
        views = [request.view for request in requests]
        result = Result(self._test, endpoints, last.kind, last.is_refused, has_written, reason, views=views)
        # A suite whose requests write only to the cache has nothing to check, and passes.
        result.is_skipped = reason == ONLY_CACHE
        if is_repeat:  # the replay of another request does not make up for this one
            result.request_kind += f" in {self._test}, number {next(self._repeat_numbers)}"
        if last.delivery is not None:
            result.is_function, result.is_only_overlapped = True, not last.delivery.is_redelivered
        return result

    # -- in a child ---------------------------------------------------------------------------------------------------

    def _fork(self, requests: list[Request]) -> Child[Checked]:
        return Child(partial(self._replay, requests))

    def _replay(self, requests: list[Request], job: _Job, parent: Parent) -> Checked:
        self._recorder.is_on = False
        last = replace(requests[-1], writes=job.writes, **job.late_fields)
        both = [requests[0], last] if requests[0] is not requests[-1] else [last, last]
        found = simulation.check(both, job.database, job.postgres, self._drivers, parent, checks_all=self._checks_all)
        return found._replace(gaps=found.gaps + failed_hooks)

    # -- between tests ------------------------------------------------------------------------------------------------

    def _run(self, replay: _Pending) -> Result:
        result = self._result_for(replay.requests, is_repeat=replay.is_repeat)
        refresh = refreshes.replay_key(replay.requests)
        is_single = len(replay.requests) == 1
        is_known_refresh = bool(refresh and self._ledger.count_claims(refresh))
        try:
            if is_known_refresh and not (is_single and self._replays_repeats):
                result.is_repeated_refresh = True
                self._tally.repeats += is_single
                return result
            self._update_spent_share()
            if self._spent_share >= (PAIRS_SHARE if replay.is_repeat or is_known_refresh else 1):
                raise NotChecked(BUDGET_SPENT)
            result.findings, result.gaps = self._run_children(replay)
            result.is_replayed = True
            if refresh:
                self._ledger.claim(refresh, "checked")
        except RolledBack:
            result.has_written, result.is_rolled_back, result.is_replayed = False, True, True
            # The application has undone these writes on purpose, so a suite that has no other requests passes.
            result.is_skipped = result.is_refused or replay.requests[0].is_undone
            is_certain = replay.requests[0].is_undone or replay.requests[0].endings == {"ROLLBACK"}
            if not is_certain:  # another request of this kind may keep its writes
                self._allow_retry(replay)
        except NotChecked as error:
            result.reason, result.is_skipped = str(error), isinstance(error, Skipped)
            if isinstance(error, ReplayDiffers):
                self._allow_retry(replay)
        except Exception as error:  # a full disk, or a fixture that forbids sockets, must not end the test run
            result.reason = f"the replay failed: {type(error).__name__}: {error}"
        result.cpu_s = sum(child.cpu_s for child in replay.children)
        self._learn_preambles(result)
        return result

    def _run_children(self, replay: _Pending) -> Checked:
        first, last = replay.requests[0], replay.requests[-1]
        server = _postgres_server() if isinstance(first.copies[0], PostgresCopy) else None
        job = _Job({name: getattr(last, name) for name in _LATE_FIELDS}, last.writes, first.copies[0], server)
        late_child, *early_children = replay.children
        late_job = job._replace(database=replay.database or job.database)
        if len(first.copies) > 1 and first is last:
            # The row that a middleware creates on first use would otherwise hide the view's own races.
            late_job = job._replace(database=first.copies[1], writes=last.writes[1:])
        try:
            return late_child.run(late_job)
        except (ReplayDiffers, RolledBack):
            if not early_children:
                raise
            return early_children[0].run(job)

    def _allow_retry(self, replay: _Pending) -> None:
        if replay.is_repeat:
            return
        self._failures[replay.claim] += 1
        if len(replay.requests) == 1 and self._failures[replay.claim] < MAX_ATTEMPTS:
            self._ledger.release(*replay.claim)
            self._early_forks_left[replay.requests[0].shape] = MAX_EARLY_FORKS

    def _learn_preambles(self, result: Result) -> None:
        """Note the inserts that race in several endpoints. They probably belong to a middleware, and not to a view."""
        for finding in result.findings if len(result.endpoints) == 1 else ():
            if finding.insert_line is not None:
                endpoints = self._endpoints_by_insert.setdefault(finding.insert_line, set())
                endpoints.update(result.endpoints)
                if len(endpoints) > 1:
                    self._recorder.preambles.add(finding.insert_line)

    def _update_spent_share(self) -> None:
        if self._budget_s is not None:
            spent_s = sum(result.cpu_s for result in self._ledger.results())
            self._spent_share = spent_s / self._budget_s


def _new_tally() -> Result:
    return Result("", [], has_written=False, is_note=True)


def _drop_cache_writes(request: Request) -> bool:
    """Return whether it had any. They count until now, so that the copy is from before `cache.add` took a lock."""
    tables, count = caches.table_names() if request.writes else (), len(request.writes)
    request.writes = [write for write in request.writes if write.table not in tables]
    return len(request.writes) < count


def _postgres_server() -> postgres.PostgresServer:
    if postgres.find_programs() is None:
        raise NotChecked(f"a replay needs {postgres.REQUIREMENT}")
    try:
        return postgres.shared_server()
    except (HarnessError, OSError) as error:
        raise NotChecked(f"the replay's own PostgreSQL server did not start: {error}") from error
