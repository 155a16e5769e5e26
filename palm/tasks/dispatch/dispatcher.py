"""Defines the dispatcher, a thread that runs in a server's process. It claims tasks from the journal when there are
free slots for them, hands them to a runner, and stores their outcomes.

A stage of a task must not run in two places at once, although a dispatcher can freeze and a commit can get no reply.
So the journal alone decides who runs it. A *claim* covers one stage, and lasts until the function returns or the claim
is taken over. Nothing but the journal ever runs a stage again. See docs/internals/tasks.md.

`_run_iteration` does whatever is due, in this order. Each step has its own transactions.

1. The *heartbeat* renews the lease, and compares the `HeldClaims` with the journal.
2. The *exchange* stores the new outcomes and makes new claims.
3. The *sweep* searches the whole table for work that no notice has announced. Another exchange follows it. An idle
   dispatcher usually skips both, because its heartbeat includes a `probe`.
4. The `Settler` expires late tasks, unblocks those that wait for a key or for other tasks, and deletes old ones.
5. Among many dispatchers, one that was idle sends a *receipt*, which saves the others their queries. See `Inbox`.

The first three usually take two round trips each, however many lanes there are: one for the statements, which
`together` merges, and one for the commit. The simplest exchange takes only one.

Invariants:

- Any transaction may fail, and may have been committed nevertheless. `_on_error` then makes a heartbeat and a full
  sweep due, which rebuild what the dispatcher knows. Notices only save time, so losing one is harmless too.
- No function starts after the `Lease` has ended, and no other dispatcher takes over before that.
- Every offer of slots gets an answer, even after an error, because the slots are reserved until then.

There are three threads. `LocalRunner` lives on the instance's event loop, and `RemoteRunner` on the client's I/O
thread. The dispatcher's thread reaches them through `submit` and `_call_on_io_thread`, and they answer by appending to
a deque and setting `_signal`. Times that are compared with the journal's, as in `_due_timer`, are Unix times.
The others are monotonic.
"""

from __future__ import annotations

import logging
import time
from collections import Counter, deque
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from itertools import chain
from math import inf
from typing import Callable, Iterator, Mapping, Sequence, TypeVar

from palm.core.text.names import SHIPPED
from palm.errors import FateUnknown, JournalError, PalmError
from palm.journal.connection_limits import advice_for, reached_limit
from palm.journal.stalls import DeadDispatchers, LabelledWriter, dispatcher_label
from palm.journal.subscriptions import listener_may_share_limit, pause_listeners
from palm.messaging.core import ClientCore
from palm.ports.journal import Row, journal_timeout
from palm.runtime.client.engine import ClientEngine
from palm.runtime.logs.ring import RING
from palm.runtime.server_instance import ServerInstance
from palm.runtime.user_code.declarations.options import options_of
from palm.tasks import blocking, notices
from palm.tasks.dispatch.claim_log import log_started, log_succeeded
from palm.tasks.dispatch.claims import SUSPECT_CRASHES, Claims
from palm.tasks.dispatch.clock_check import ClockCheck
from palm.tasks.dispatch.function_limits import FunctionLimits
from palm.tasks.dispatch.handover import Handover
from palm.tasks.dispatch.held_claims import HeldClaims
from palm.tasks.dispatch.hung_parents import HungParents
from palm.tasks.dispatch.inbox import Inbox
from palm.tasks.dispatch.last_chance import LastChance
from palm.tasks.dispatch.lease import Lease
from palm.tasks.dispatch.local_runner import LocalRunner, Offer
from palm.tasks.dispatch.log_thread import LogThread
from palm.tasks.dispatch.old_dispatchers import OldDispatchers
from palm.tasks.dispatch.outcomes import (
    Claim,
    ClaimId,
    Crashed,
    Failed,
    Finished,
    Unstarted,
    fate_unknown_error,
    unknown_stages_error,
)
from palm.tasks.dispatch.placement import Placement
from palm.tasks.dispatch.probe import Findings, probe
from palm.tasks.dispatch.progress import ProgressReports
from palm.tasks.dispatch.ready_lanes import ReadyLanes
from palm.tasks.dispatch.receipts import announce_returned, fire_notice, send_receipt
from palm.tasks.dispatch.remote_runner import Plan, RemoteRunner
from palm.tasks.dispatch.settler import Settler
from palm.tasks.dispatch.sweep_timer import SweepTimer
from palm.tasks.dispatch.timers import DueTimer
from palm.tasks.dispatch.watchdog import Watchdog
from palm.tasks.django_tasks import DjangoTasks
from palm.tasks.limit_use import Limits
from palm.tasks.queries import Queries, query, together
from palm.tasks.records import MISSING_FUNCTION_WAIT_S, Lane
from palm.tasks.roster import HEARTBEAT_INTERVAL_S, Roster
from palm.tasks.schedules import correct_schedules
from palm.tasks.task_log import TaskFailure, TaskLog, current_simulation, task_log
from palm.tasks.transaction import TaskTransaction, task_transaction

JOURNAL_TIMEOUT_S = 60.0
"""How long to wait for a silent database before reconnecting, in case it is a frozen primary that has been replaced."""

RETRY_DELAY_S = 0.5
MIN_WAIT_S = 0.005
"""The shortest wait between transactions. This minimum prevents a busy loop when another dispatcher has locked a due
task or schedule and has not committed yet.
"""

REMOTE_POLL_S = 0.5
"""How often to look for a dispatcher or an instance that can take tasks which this instance cannot run."""

MAX_NAMED_TASKS = 5
"""How many ids a log line about interrupted tasks lists."""

_AT_ONCE = -inf
"""The due time of work that the next iteration must do."""

Value = TypeVar("Value")

log = logging.getLogger("palm.server")


class Dispatcher:
    """Dispatches one server's tasks until it is stopped. Create it and call its methods on the instance's event loop.

    Args:
        core: A client for the exclusive use of this dispatcher, which closes it when stopping.
        instance: The server instance in this process.
    """

    _remote: RemoteRunner

    def __init__(self, core: ClientCore, instance: ServerInstance) -> None:
        self.is_busy = False
        """Whether any of this dispatcher's tasks are still running. This flag is meaningful only after `drain`."""
        self._core = core
        self._instance = instance
        self._host = instance.host
        self._server = instance.name
        self._id = instance.host.transport.peer
        self._signal = core.world.create_signal()
        self._local = LocalRunner(instance, self._signal.set)
        self._progress = ProgressReports(self._signal.set)
        instance.invoker.outcomes.on_progress = self._progress.add
        self._watchdog = Watchdog(instance)
        self._claims = Claims(core.namespace, self._server, self._id)
        project = getattr(instance.functions.get("run"), "_palm_project", None)
        self._django = None if project is None else DjangoTasks(project, instance, self._claims, self._signal.set)
        instance.monitor.held_by_rate = (self._django or self._local).held_by_rate
        self._lanes = ReadyLanes(self._claims, self._django)
        self._last_chance = LastChance(self._claims, self._runs_in_process)
        options = {name: options_of(function) for name, function in instance.functions.items()}
        limits = {name: Limits(one.limit, one.key_rate) for name, one in options.items() if one.task_limit}
        self._limits = FunctionLimits(self._server, limits, self._claims, self._lanes)
        self._roster = Roster(self._server, self._id, instance.host.name, limits)
        self._old_dispatchers = OldDispatchers()
        self._notifications: deque[tuple[str, int]] = deque()
        """The texts that the journal's listener has received, each with the host's time."""
        self._own_notices: deque[str] = deque()
        self._inbox = Inbox(self._id)
        self._can_overlap_tasks = any(
            not capacity.is_plain for name, capacity in instance.capacities.items() if name != SHIPPED
        )
        self._unsubscribe: Callable[[], object] | None = None
        self._has_claimed = False
        """Whether this dispatcher has made a claim since it last was idle."""
        self._wants_slots = False
        """Whether the last exchange has asked the instance for slots."""
        self._is_draining = False
        self._on_stopped: Callable[[], None] | None = None
        self._stop_cause = ""
        self._has_drained = False
        """Whether a drain came before `stop`."""
        self._held = HeldClaims(self._claims)
        self._hung_parents = HungParents()
        self._placement = Placement(self._server, self._id, self._roster)
        self._missing: Mapping[Lane, tuple[PalmError, float]] = {}
        """For each lane whose function no instance has: the error, and for how many seconds that has been so."""
        self._lease = Lease(self._server)
        self._clock_check = ClockCheck(instance.host.name)
        self._log_thread = LogThread()
        self._heartbeat_at = _AT_ONCE
        self._published_at_limit: frozenset[str] = frozenset()
        """The value of `LocalRunner.at_limit` at the last heartbeat, which publishes it for `palm why`."""
        self._sweep_timer = SweepTimer()
        self._due_timer = DueTimer(self._server, self._lanes)
        self._settler = Settler(self._server, self._transaction)
        self._must_scan = False
        """Whether there may be ready or delayed tasks that `_lanes` and `_due_timer` do not know about."""
        self._unconfirmed_failures: list[TaskFailure] = []
        """The failures that the last transaction has recorded, if it has raised."""

    def start(self) -> None:
        self._watchdog.start()
        self._core.world.spawn("dispatcher", self._run)

    def drain(self) -> None:
        """Stop claiming new tasks, but keep storing the outcomes of the tasks that are already claimed."""
        self.is_busy = self._is_draining = True
        self._local.drain()
        self._signal.set()

    def stop(self, on_stopped: Callable[[], None]) -> None:
        """Store the last outcomes, requeue the unfinished tasks, close the client, and then call `on_stopped`."""
        # A deploy does not count against the tasks that it interrupts, but a stop that one may have caused does.
        unplanned = "" if self._is_draining else "the process stopped without draining"
        self._stop_cause = self._instance.stop_cause or self._instance.health.hang or unplanned
        self._has_drained = self._is_draining
        self._local.stop()
        self._watchdog.stop()
        self._is_draining, self._on_stopped = True, on_stopped
        self._signal.set()

    def _on_notification(self, text: str) -> None:
        self._notifications.append((text, self._host.now()))
        self._signal.set()

    def _run(self) -> None:
        RING.set(self._instance.ring)  # for `_log_query` and the dashboard
        core, is_connected = self._core, False
        while self._on_stopped is None:
            try:
                if not is_connected:
                    create = partial(RemoteRunner, core.run_steps(core.connect), self._server, self._signal.set)
                    self._remote, is_connected = self._call_on_io_thread(create), True
                wait_s = self._run_iteration()
            except PalmError as error:
                self._on_error(error)
                time.sleep(RETRY_DELAY_S)
            else:
                self._watchdog.on_progress()
                self._signal.wait(wait_s)
        if self._unsubscribe is not None:
            self._unsubscribe()
        if is_connected:
            with suppress(PalmError):  # the other dispatchers will take over
                self._shut_down()
        self._log_thread.close()
        self._task_log.summarize()
        core.close()
        core.world.stop(self._on_stopped)

    def _on_error(self, error: PalmError) -> None:
        self._roster.forget_silences()
        self._inbox.repeat_status()
        # The failed transaction may have been committed, and may have consumed notices.
        self._heartbeat_at = _AT_ONCE
        self._sweep_timer.request_full_sweep()
        self.is_busy = bool(self._held.ids)
        self._clock_check.is_due = True
        self._watchdog.on_error(error)

    @cached_property
    def _writer(self) -> LabelledWriter:  # lazy, because only the dispatcher's thread may open the journal
        return LabelledWriter(self._core.journal, dispatcher_label(self._core.namespace, self._id), takes_over=False)

    @cached_property
    def _dead_dispatchers(self) -> DeadDispatchers:
        return DeadDispatchers(self._core.journal, self._core.namespace)

    @cached_property
    def _task_log(self) -> TaskLog:
        return task_log()

    @contextmanager
    def _transaction(self) -> Iterator[TaskTransaction]:
        core = self._core
        with (
            journal_timeout(JOURNAL_TIMEOUT_S),
            task_transaction(core.journal, core.namespace, self._writer, self._log_thread.run) as tx,
        ):
            if self._unconfirmed_failures:
                tx.adopt_failures(self._unconfirmed_failures)
            self._unconfirmed_failures = tx.failures  # the same list, which grows
            self._announce_status(tx)
            yield tx
        self._unconfirmed_failures = []
        # Take the transaction's own notices directly. Reminders are not sent through the database at all.
        self._own_notices.extend(text for server, text in tx.notices if server == self._server)

    def _run_iteration(self) -> float:
        """Do the work that is due, and return the number of seconds to wait before the next iteration."""
        self._read_notices()
        self._lanes.resume(time.time())
        self._limits.open_due()
        if self._django and self._django.add_schedules():
            self._due_timer.declared = self._django.declarations.text
            self._heartbeat_at = _AT_ONCE  # which stores the declarations
            self._must_scan = True  # which finds their next firing
        if time.monotonic() >= self._heartbeat_at or not self._local.at_limit <= self._published_at_limit:
            self._heartbeat()
        if self._clock_check.is_due and current_simulation() is None:  # simulated time is never a database's
            with journal_timeout(JOURNAL_TIMEOUT_S):
                self._clock_check.run(self._core.journal)
        if self._unsubscribe is None:  # only now, so that the listener cannot take the last free connection
            self._listen()
        is_draining = self._is_draining  # read once, because the instance's thread sets it
        to_settle, waits_for_others = self._exchange(is_draining)
        if self._sweep_timer.is_due:
            self._sweep()
            # Free slots, and the lanes that the sweep has found, must not wait for the settler as well.
            self._read_notices()
            more_to_settle, waits_for_others = self._exchange(is_draining)
            to_settle += more_to_settle
        self._settler.work(to_settle)
        self._send_receipt()
        if self._task_log.is_summary_due:
            self._log_thread.run(self._task_log.summarize)
        if is_draining:
            # A function that has timed out may never return, so the drain does not wait for it.
            is_running = len(self._held.ids) > self._local.overdue_count
            is_reporting = self._django is not None and self._django.children.is_reporting
            self.is_busy = is_running or is_reporting
        return self._time_to_wait_s(waits_for_others)

    def _time_to_wait_s(self, waits_for_others: bool) -> float:
        if self._notifications or self._own_notices or self._held.outcomes:
            return 0
        if self._settler.has_work:
            return MIN_WAIT_S
        until_write_s = min(self._heartbeat_at, self._progress.due_at, self._limits.next_open_at) - time.monotonic()
        until_due_s = min(self._due_timer.due_at, self._lanes.resume_at) - time.time()
        until_notice_s = (self._inbox.due_at - self._host.now()) / 1e9
        wait_s = min(until_write_s, until_due_s, until_notice_s)
        if waits_for_others and self._lanes.pending:
            wait_s = min(wait_s, REMOTE_POLL_S)
        return max(MIN_WAIT_S, wait_s)

    # -- notices ------------------------------------------------------------------------------------------------------

    def _listen(self) -> None:
        server = self._core.namespace, self._server
        work, receipts = notices.work_channel(*server), notices.receipt_channel(*server)
        self._unsubscribe = self._core.journal.subscribe(work, self._on_notification, receipts)

    @property
    def _is_idle(self) -> bool:
        """Whether this dispatcher knows of no task that it could claim."""
        if self._own_notices or self._due_timer.has_snoozed_tasks:
            return False
        return all(lane in self._missing for lane in self._lanes.pending)

    def _read_notices(self) -> None:
        self._inbox.set_busy(self._should_yield_turn)
        is_idle = self._is_idle
        if is_idle:
            self._has_claimed = False
            self._defer_timer()
        for text, arrived_at in _take_all(self._notifications):
            self._inbox.add(text, arrived_at)
        for text in *_take_all(self._own_notices), *self._inbox.take(self._host.now(), is_idle=is_idle):
            try:
                self._on_notice(text)
            except ValueError:  # a malformed number
                self._must_scan = True

    def _on_notice(self, text: str) -> None:
        match text.split():
            case [notices.READY, first, tag]:
                is_known_lane = self._lanes.on_ready(int(first), tag)
                if not is_known_lane:
                    self._must_scan = True
            case [notices.DUE, at] | [notices.FIRE, at, _]:
                self._due_timer.on_delayed(float(at))
            case [notices.CHECK, first]:
                self._settler.on_unchecked(int(first))
            case [notices.CANCELLED]:
                if self._held.ids:  # the heartbeat finds out whether it was one of these
                    self._heartbeat_at = _AT_ONCE
            case _:  # such as an empty notification
                self._must_scan = True

    def _defer_timer(self) -> None:
        """Turn a due timer into a notice, because the timers of all other dispatchers are due too."""
        timer = self._due_timer
        if self._inbox.can_defer(notices.FIRE) and timer.due_at <= time.time():
            self._inbox.add(fire_notice(timer.due_at, timer.declared), self._host.now())
            timer.due_at = inf  # until the notice is taken, or its receipt brings the next time

    def _announce_status(self, tx: TaskTransaction) -> None:
        """Tell the other dispatchers if this one has become busy or idle. That is never worth its own transaction."""
        self._inbox.set_busy(self._should_yield_turn)
        if text := self._inbox.take_status():
            tx.publish(notices.receipt_channel(tx.namespace, self._server), text)

    @property
    def _should_yield_turn(self) -> bool:
        """Whether to count as busy, because a new task could fail here, or join others that run or are about to."""
        if not self._can_overlap_tasks:
            return False
        # A worker that fails at once is always idle, and would get the first turn for every task. But if the function
        # fails everywhere, all workers would count as busy, and the other functions would lose the preference.
        if any(map(self._roster.has_healthy_sibling, self._local.failing)):
            return True
        if len(self._held.ids) > len(self._held.outcomes):
            return True
        return bool(self._held.outcomes) and not self._is_idle

    def _send_receipt(self) -> None:
        """Answer the notices that this dispatcher has acted on, once it has nothing more urgent to do."""
        if self._must_scan or self._local.offers or self._local.outcomes:
            return
        if not self._is_idle and not self._has_claimed:  # it is still waiting for a slot
            return
        if texts := self._inbox.take_unanswered(self._host.now()):
            with self._transaction() as tx:
                send_receipt(tx, self._server, texts, self._lanes, self._due_timer.declared)

    # -- claiming -----------------------------------------------------------------------------------------------------

    def _exchange(self, is_draining: bool) -> tuple[list[int], bool]:
        """Store outcomes and make claims in one transaction, and start the claims.

        Returns the tasks to settle, and whether a lane has tasks that this instance cannot run.
        """
        if not self._needs_exchange():  # as after a notice that was deferred, which must not wake the instance too
            return [], False
        offers = _take_all(self._local.offers)
        started: list[Claim] = []
        wanted: dict[Lane, bool] = {}
        try:
            self._collect_outcomes()
            lanes = [] if is_draining else [*self._lanes.pending]
            plans = self._plan(lanes)
            remote = [lane for lane in lanes if self._placement.may_run_elsewhere(lane, plans)]
            to_settle: list[int] = []
            if self._held.outcomes or offers or self._has_due_work() or self._placement.can_pass_on(remote, plans):
                usable_offers = [] if is_draining else offers
                to_settle, started = self._commit(usable_offers, remote, plans)
            if not is_draining:
                if self._lanes.pending.keys() - lanes:
                    self._signal.set()  # to plan the lanes that the transaction has found
                wanted = self._wanted_here(plans)
            return to_settle, bool(remote) or self._placement.has_helpers
        finally:  # also after an error, to free the slots of the offers
            self._wants_slots = bool(wanted)
            self._host.submit(partial(self._local.update, offers, started, wanted, self._lease.until))

    def _needs_exchange(self) -> bool:
        has_outcomes = self._held.outcomes or self._local.outcomes or self._remote.outcomes
        involves_slots = self._lanes.pending or self._local.offers or self._wants_slots
        return bool(has_outcomes or involves_slots) or self._has_due_work()

    def _has_due_work(self) -> bool:
        return self._must_scan or self._due_timer.due_at <= time.time() or self._progress.due_at <= time.monotonic()

    def _wanted_here(self, plans: Mapping[Lane, Plan]) -> dict[Lane, bool]:
        """Return the lanes for which to request slots, and whether the function of each works on another instance."""
        wanted = {}
        for lane in self._lanes.pending:
            if self._placement.runs_here(lane, plans) and self._last_chance.allows(lane, self._held.ids):
                wanted[lane] = self._roster.works_elsewhere(lane)
        for lane in self._limits.waiting(wanted):
            del wanted[lane]
        return wanted

    def _collect_outcomes(self) -> None:
        for outcome in (*_take_all(self._local.outcomes), *_take_all(self._remote.outcomes)):
            if self._django:
                outcome = self._django.without_waits(outcome)
                self._django.mark_if_at_most_once(outcome)
            if type(outcome) is Failed:
                self._stop_listening_if_refused(outcome.error)
            self._limits.on_claim_ended(outcome.claim.lane)
            self._held.outcomes.append(outcome)

    def _stop_listening_if_refused(self, error: PalmError) -> None:
        """Leave the listener's connection to the next tasks, if one has failed for lack of a connection."""
        journal = self._core.journal
        if journal.dialect != "postgresql" or not (limit := reached_limit(error)):
            return
        # Django's settings may reach the journal's server at another address, such as that of a pooler.
        if self._django or listener_may_share_limit(journal.url, str(error)):
            pause_listeners(journal.url, f"{error}. {advice_for(limit)}")

    def _plan(self, lanes: Sequence[Lane]) -> dict[Lane, Plan]:
        """Consult the registry about the lanes whose routes begin here, unless this instance can simply run them."""
        to_plan = [lane for lane in lanes if self._placement.needs_plan(lane)]
        if not to_plan:  # the usual case, which saves two thread switches
            return {}
        plans = self._call_on_io_thread(partial(self._remote.plan, to_plan))
        self._claims.whole_lanes.update(to_plan)
        self._claims.whole_lanes -= {lane for lane, plan in plans.items() if plan.is_stagewise}
        return plans

    def _commit(
        self, offers: Sequence[Offer], remote: Sequence[Lane], plans: Mapping[Lane, Plan]
    ) -> tuple[list[int], list[Claim]]:
        """Run the transaction of `_exchange`. Returns the tasks to settle, and the claims to start on this instance."""
        outcomes, claims = self._held.outcomes, self._claims
        touched = {*remote, *(outcome.claim.lane for outcome in outcomes)}
        # Where these tasks go depends on the other dispatchers, which may have changed since the last heartbeat.
        reads_roster = bool(self._local.failing) or any(map(self._placement.involves_other_servers, touched))
        claims.serial += 1
        try:
            with self._transaction() as tx:
                stored = self._progress.store(tx, {outcome.claim.number for outcome in outcomes})
                if reads_roster:
                    tx.run(self._roster.read(tx))
                is_simple = not remote and self._is_simple_exchange(offers)
                to_settle, local = self._record_and_claim(tx, offers, is_simple)
                local = self._limits.undo_unpaced(tx, local, plans)
                sent = tx.run(together(*(self._pass_on(tx, lane, plans.get(lane)) for lane in remote)))
                self._due_timer.queue_snoozed(tx)
                if self._inbox.is_crowded and Unstarted in map(type, outcomes):
                    announce_returned(tx, self._server)
        except PalmError:
            self._held.on_failed_commit()
            raise

        # The transaction has committed.
        self._progress.forget(stored)
        self._settler.on_stored(outcomes)
        self._held.on_stored()  # before `_accept`, which may add outcomes
        if self._django:
            self._django.on_stored(outcomes)
        if outcomes:
            log_succeeded(self._task_log, outcomes, claims.not_done, tx.now)
            self._core.world.submit(partial(self._remote.count, outcomes))
        if reads_roster:
            self._core.world.submit(partial(self._remote.on_roster, self._placement.all_dispatchers()))
        to_send = [self._accept(claimed, plans, is_local=False) for claimed in sent]
        *to_send, to_start = self._ensure_lease([*to_send, self._accept(local, plans, is_local=True)])
        log_started(self._task_log, chain(to_start, *to_send))
        for lane, runnable in zip(remote, to_send, strict=True):
            if runnable:
                self._core.world.submit(partial(self._remote.send, lane, runnable, self._lease.until))
        return to_settle, to_start

    def _is_simple_exchange(self, offers: Sequence[Offer]) -> bool:
        """Whether the exchange may commit before it has seen any answer.

        An answer can still call for more: ending the claim of a cancelled task, or undoing claims for `LastChance`.
        That is just as safe in a second transaction, because `HeldClaims` changes only once both have committed.
        """
        if self._due_timer.has_snoozed_tasks:
            return False
        for lane in {offer.lane for offer in offers}:
            # These take their locks first, and then choose.
            if self._django or lane in self._claims.plain_turn_at or self._limits.covers(lane):
                return False
            # If the process died while the request waited for a lock, such a task would fail without having run.
            if options_of(self._instance.functions[lane.target.function]).at_most_once:
                return False
        return all(type(outcome) is Finished and outcome.is_final for outcome in self._held.outcomes)

    def _record_and_claim(
        self, tx: TaskTransaction, offers: Sequence[Offer], is_simple: bool
    ) -> tuple[list[int], list[Claim]]:
        """Return the tasks to settle, and the claims for the offers."""
        outcomes = self._held.outcomes
        record = self._claims.record(tx, outcomes, self._placement.owner_of)
        # A suspect's turn has ended, or one more crash may have made a new suspect.
        has_suspect = any(outcome.claim.crashes >= SUSPECT_CRASHES - 1 for outcome in outcomes)
        has_crash = has_suspect or Crashed in map(type, outcomes)
        may_queue_tasks = has_crash or self._must_scan or self._due_timer.due_at <= tx.now
        if not may_queue_tasks:  # the usual case, in which the claims need not wait for any answer
            handover = Handover(tx, self._lanes, outcomes if is_simple else [], offers)
            parts = record, handover.pass_keys(), self._claim_for(tx, offers)
            to_settle, _, claimed = tx.run(together(*parts), commits=is_simple)
            return handover.finish(to_settle, claimed), claimed
        to_settle = tx.run(record)
        if has_suspect:
            tx.run(self._claims.release_suspect(tx))
        if self._must_scan:
            tx.run(self._scan(tx))
        self._due_timer.fire(tx)
        return to_settle, tx.run(self._claim_for(tx, offers))

    def _claim_for(self, tx: TaskTransaction, offers: Sequence[Offer]) -> Queries[list[Claim]]:
        """Claim as many tasks as this instance has offered room for."""
        counts, prefetched = Counter[Lane](), Counter[Lane]()
        for offer in offers:
            if self._last_chance.allows(offer.lane, self._held.ids):
                counts[offer.lane] += offer.tasks
                prefetched[offer.lane] += offer.prefetched
        if not counts:  # `vet` would forget the suspect that is waiting for its turn
            return []
        parts: list[Queries[list[Claim]]] = []
        serial_parts: list[Queries[list[Claim]]] = []
        for lane, count in counts.items():
            if lane in self._lanes.pending:
                fails_only_here = lane.target.function in self._local.failing and self._roster.works_elsewhere(lane)
                if self._limits.covers(lane):
                    with_slots = count - prefetched[lane]
                    serial_parts.append(self._limits.claim(tx, lane, with_slots, leaves_retries=fails_only_here))
                    continue
                claim = self._lanes.claim(tx, lane, count, prefetched=prefetched[lane], leaves_retries=fails_only_here)
                # Django's lanes share their rates and child processes.
                (serial_parts if self._django else parts).append(claim)
        claimed: list[Claim] = list(chain.from_iterable((yield from together(*parts))))
        for part in serial_parts:
            claimed += yield from part
        return self._last_chance.vet(tx, claimed, self._held.ids)

    def _runs_in_process(self, lane: Lane) -> bool:
        children = self._instance.invoker.children
        has_child = options_of(self._instance.functions[lane.target.function]).process
        return not has_child or (children is not None and children.is_in_process)

    def _pass_on(self, tx: TaskTransaction, lane: Lane, plan: Plan | None) -> Queries[list[Claim]]:
        """Move the lane's tasks to the server that should have them, or claim some to send through the client."""
        if lane not in self._lanes.pending:
            return []
        begins_here = lane.queue.server == self._server
        if begins_here and plan is None:  # the route is waiting for a server or a function
            return []
        owner = self._placement.owner_of(lane)
        if owner != self._server and (plan is None or plan.is_stagewise):
            yield from self._lanes.move(tx, lane, owner)
            return []
        if plan is None or not plan.room:
            return []
        # Only a dispatcher's own instance shows when a function has returned, so keep the tasks with keys for one.
        if plan.is_stagewise and any(member.can_claim(lane) for member in self._placement.all_dispatchers().values()):
            return (yield from self._lanes.claim_keyless(tx, lane, plan.room))
        return (yield from self._lanes.claim(tx, lane, plan.room))

    def _accept(self, claimed: Sequence[Claim], plans: Mapping[Lane, Plan], *, is_local: bool) -> list[Claim]:
        """Take note of new claims, and return those that may run. An at-most-once stage must not run after a crash."""
        self._held.ids.update(claim.claim_id for claim in claimed)
        self._has_claimed |= bool(claimed)
        runnable = []
        for claim in claimed:
            error = self._refusal_to_repeat(claim, plans.get(claim.lane), is_local) if claim.crashes else None
            if error is None:
                runnable.append(claim)
            else:
                self._held.outcomes.append(Failed(claim, error))
        return runnable

    def _refusal_to_repeat(self, claim: Claim, plan: Plan | None, is_local: bool) -> FateUnknown | None:
        """Return the task's error if the claim that has crashed may have started an at-most-once stage."""
        has_later_stages = claim.lane.stage + 1 < len(claim.lane.queue.route)
        if claim.has_unknown_stages and has_later_stages:
            if plan is None:  # only the route's first server knows the options of the other stages
                return unknown_stages_error(claim.id)
            if plan.has_once:
                return fate_unknown_error(claim.id)
        return fate_unknown_error(claim.id) if self._covers_once(claim, plan, is_local) else None

    def _covers_once(self, claim: Claim, plan: Plan | None, is_local: bool) -> bool:
        if plan is not None and plan.is_once:
            return True
        if self._django:
            return self._django.is_at_most_once(claim)
        return is_local and options_of(self._instance.functions[claim.lane.target.function]).at_most_once

    # -- the lease ----------------------------------------------------------------------------------------------------

    def _ensure_lease(self, groups: list[list[Claim]]) -> list[list[Claim]]:
        """Renew the lease if making these claims has used it up, and return those of each group that may still start.

        Otherwise the claims would be undone, and the next ones could be just as late.
        """
        if not any(groups):
            return groups
        self._lease.on_claimed(self._host.now())
        if not self._lease.is_ending(self._host.now()):
            return groups
        current: set[ClaimId] = set()
        try:
            self._heartbeat()
            current = self._held.current
        finally:  # no runner knows these claims, so none would end them
            self._held.outcomes += [Unstarted(claim) for claim in chain(*groups) if claim.claim_id not in current]
        return [[claim for claim in claims if claim.claim_id in current] for claims in groups]

    def _heartbeat(self) -> None:
        """Renew the lease, compare this dispatcher's claims with the journal's, and remove dead dispatchers."""
        dead = self._roster.find_dead(self._registered)
        self._missing = self._call_on_io_thread(self._remote.missing_functions) if self._lanes.pending else {}
        self._placement.claimable = self._local.claimable()
        began_at, began_ns = time.monotonic(), self._host.now()
        with self._transaction() as tx:
            missing = {lane.queue.text: str(error) for lane, (error, _) in self._missing.items()}
            at_limit = self._published_at_limit = self._local.at_limit
            beat = self._roster.beat(
                tx, self._instance.functions, self._placement.claimable, self._local.failing, missing, at_limit
            )
            # The probe must not come last. When it first runs, Pgpool-II looks up its functions in the same session,
            # which would seem idle instead of stalled if only a Flush message followed. See docs/internals/journal.md.
            reads: list[Queries[object]] = [self._probe_if_idle(tx), self._suspect_sessions(tx)]
            if self._django:
                reads.append(self._django.declarations.read(tx))
            was_listed, is_running, findings, sessions, *_ = tx.run(together(beat, self._claims.held(tx), *reads))
            if not was_listed:  # if this dispatcher was taken for dead, a takeover may be in progress
                is_running = tx.run(self._claims.held(tx, locks=True))
            unknown = is_running.keys() - self._held.ids
            self._held.end_unknown(tx, unknown)
            self._old_dispatchers.refuse(self._roster.others)
            self._roster.remove(tx, dead)
            self._old_dispatchers.upgrade_claims(tx)
            if self._django:
                self._django.declarations.reconcile(tx, self._id)
            skips_sweep = findings is not None and not (findings.needs_sweep or dead or unknown)
            if skips_sweep:
                tx.run(self._follow_probe(tx, findings), commits=True)
        if self._django:
            self._django.declarations.on_committed()
        # Revoke before the lease is renewed, so that a claim that was taken over cannot start under the new one.
        revoked = self._held.revoke(is_running)
        if revoked:
            self._host.submit(partial(self._local.revoke, revoked))
            self._core.world.submit(partial(self._remote.revoke, revoked))
        self._lease.renew(began_ns, self._host.now())
        self._local.set_round_trip(self._lease.round_trip_ns)
        dispatchers = self._placement.all_dispatchers()
        self._inbox.on_heartbeat(dispatchers, self._lease.round_trip_ns)
        # A dispatcher that has stopped holds its claims until it exits, and the heartbeat after that removes it.
        next_exit_s = max(MIN_WAIT_S, self._roster.next_exit_at - time.time())
        self._heartbeat_at = min(began_at + HEARTBEAT_INTERVAL_S, time.monotonic() + next_exit_s)
        with suppress(JournalError), journal_timeout(JOURNAL_TIMEOUT_S):  # the next heartbeat tries again
            self._dead_dispatchers.check(sessions, alive=self._roster.others)
        if skips_sweep:
            self._sweep_timer.skip(began_at, self._heartbeat_at)
        if dead or unknown:  # their tasks must be taken over, or found again
            self._sweep_timer.request_full_sweep()
        self._core.world.submit(partial(self._remote.on_roster, dispatchers))
        # A Django worker that this journal does not list runs the tasks of another database.
        self._placement.has_helpers = not self._django and self._call_on_io_thread(self._remote.has_helpers)

    def _probe_if_idle(self, tx: TaskTransaction) -> Queries[Findings | None]:
        """Read the oldest snapshot for the next sweep, and also probe if that sweep is likely to find nothing."""
        has_work = self._held.ids or self._lanes.pending or self._due_timer.has_snoozed_tasks
        if has_work or not self._sweep_timer.is_probe_due:
            yield from self._sweep_timer.on_heartbeat(tx)
            return None
        findings = yield from probe(tx, self._server, self._claims, self._django)
        self._sweep_timer.on_snapshot(findings.snapshot)
        self._sweep_timer.on_probe(findings.needs_sweep)
        return findings

    def _follow_probe(self, tx: TaskTransaction, findings: Findings) -> Queries[object]:
        """Act on the findings, and return the queries that are left of the sweep. They go with the commit."""
        self._due_timer.on_scanned(findings.due_at)
        if findings.first_unchecked is not None:
            self._settler.on_unchecked(findings.first_unchecked)
        parts = []
        if findings.has_ready_tasks:
            parts.append(self._lanes.scan(tx))
        if findings.has_schedules:
            parts.append(correct_schedules(tx, self._server))
        return together(*parts)

    def _suspect_sessions(self, tx: TaskTransaction) -> Queries[list[Row]]:
        if tx.dialect != "postgresql":
            return []
        return (yield from query(*self._dead_dispatchers.suspects_query()))

    def _registered(self) -> set[str] | None:
        """Return the ids of the instances in the registry, or None if it is unavailable."""
        with suppress(PalmError):
            instances = self._core.run_steps(
                lambda wake: self._core.await_on_io_thread(wake, ClientEngine.instances, HEARTBEAT_INTERVAL_S / 2)
            )
            return {instance.peer for instance in instances}
        return None

    def _sweep(self) -> None:
        began_at = time.monotonic()
        with self._transaction() as tx:
            self._hung_parents.report(tx, self._local.hung_claims())
            if self._sweep_timer.needs_full_sweep():
                search = self._search_table(tx)
                self._sweep_timer.on_full_sweep()
            else:
                # Searching from the remembered positions skips the dead index entries that a snapshot keeps.
                self._lanes.poll()
                search = self._due_timer.poll(tx)
            tx.run(together(correct_schedules(tx, self._server), search))
        self._sweep_timer.schedule_next(began_at, self._heartbeat_at)

    def _search_table(self, tx: TaskTransaction) -> Queries[None]:
        """Find all work without relying on notices. The first round trip only reads, and usually is the only one.

        Every search here needs a counterpart in `probe`.
        """
        has_recovered, _ = yield from together(self._recover_tasks(tx), self._find_work(tx))
        if has_recovered:
            yield from self._find_work(tx)
        overdue = [
            self._lanes.fail_overdue(tx, lane, tx.now - MISSING_FUNCTION_WAIT_S, error)
            for lane, (error, missing_s) in self._missing.items()
            if missing_s >= MISSING_FUNCTION_WAIT_S
        ]
        if overdue:
            yield from together(*overdue)
            yield from self._find_work(tx)

    def _recover_tasks(self, tx: TaskTransaction) -> Queries[bool]:
        """Take over the tasks of dead dispatchers, and of servers that have none. Returns whether there were any."""
        claims, server = self._claims, self._server
        has_orphans, later_servers = yield from together(claims.has_orphans(tx), claims.later_servers(tx))
        if has_orphans and (ids := claims.take_over(tx)):
            text = "took over %d running tasks of %s from a dispatcher that has died: %s"
            log.warning(text, len(ids), server, _first_ids(ids))
        can_claim_tasks = {other.server for other in self._roster.others.values() if other.claimable}
        deserted = [later for later in later_servers if later not in can_claim_tasks]
        for later in deserted:
            claims.recall(tx, later)
        return bool(has_orphans or deserted)

    def _find_work(self, tx: TaskTransaction) -> Queries[None]:
        yield from together(self._claims.release_suspect(tx), self._scan(tx), self._settler.search(tx))

    def _scan(self, tx: TaskTransaction) -> Queries[None]:
        """Find the ready and the delayed tasks without relying on notices."""
        yield from together(self._lanes.scan(tx), self._due_timer.scan(tx))
        self._must_scan = False

    def _shut_down(self) -> None:
        """Store the last outcomes, and give up the claims. Those whose functions may be running last until the exit."""
        running = self._local.unfinished() + self._call_on_io_thread(self._remote.stop)
        self._collect_outcomes()
        if running and self._has_drained:
            ids = [claim.id for claim, _ in running]
            text = "the end of the drain cut off %d running tasks of %s: %s"
            self._log_thread.run(lambda: log.warning(text, len(ids), self._server, _first_ids(ids)))
        for claim, is_once in running:
            if is_once or (self._django and self._django.is_at_most_once(claim)):  # it must not be queued again
                self._held.outcomes.append(Failed(claim, fate_unknown_error(claim.id), is_running=True))
        with self._transaction() as tx:
            self._progress.store(tx, None)
            to_settle = tx.run(self._claims.record(tx, self._held.outcomes, self._placement.owner_of))
            self._claims.interrupt(tx, [claim.claim_id for claim, _ in running], self._stop_cause)
            # Whatever the journal still lists as running has never reached a runner.
            unstarted = [claim for claim, is_running in tx.run(self._claims.held(tx)).items() if is_running]
            self._claims.undo(tx, unstarted)
            self._roster.leave(tx, holds_claims=bool(tx.run(self._claims.held(tx))))
        log_succeeded(self._task_log, self._held.outcomes, self._claims.not_done, tx.now)
        blocking.settle(self._transaction, to_settle)

    def _call_on_io_thread(self, function: Callable[[], Value]) -> Value:
        return self._core.run_steps(lambda wake: self._core.call_on_io_thread(wake, function))


def _first_ids(ids: Sequence[str]) -> str:
    listed = ", ".join(map(repr, ids[:MAX_NAMED_TASKS]))
    return listed if len(ids) <= MAX_NAMED_TASKS else f"{listed} and {len(ids) - MAX_NAMED_TASKS} more"


def _take_all(items: deque[Value]) -> list[Value]:
    """Empty a queue that another thread fills, and may clear."""
    taken = []
    with suppress(IndexError):
        for _ in range(len(items)):
            taken.append(items.popleft())
    return taken
