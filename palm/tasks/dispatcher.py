"""Defines the dispatcher, a thread that runs in a server's process. The dispatcher claims the server's tasks from the
journal, sends the tasks to be run, and stores their outcomes.

The dispatcher sends tasks through an ordinary client, so they are load-balanced and redelivered like any other message.
Each iteration of its loop is one transaction that stores the new outcomes and claims more tasks. Heartbeats,
unblocking and deleting have transactions of their own.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from contextlib import contextmanager, suppress
from functools import partial
from math import inf
from typing import Callable, Iterator, Mapping, TypeVar

from palm.client_core.core import ClientCore
from palm.core.event import TasksCancelled
from palm.errors import PalmError
from palm.ports.journal import journal_timeout
from palm.runtime.client.engine import ClientEngine
from palm.runtime.user_code.declarations.capacity import Capacity
from palm.tasks import blocking, notices
from palm.tasks.claims import SUSPECT_CRASHES, Claim, Claims, TaskOutcome
from palm.tasks.ready_queues import ReadyQueues
from palm.tasks.records import MISSING_FUNCTION_WAIT_S, Queue, parse_queue
from palm.tasks.senders import Senders
from palm.tasks.transaction import MAX_SWEEP_TASKS, TaskTransaction, task_transaction

HEARTBEAT_INTERVAL_S = 2.0
"""The interval between a dispatcher's heartbeats. If the notification about a new task is lost, the task is delayed by
at most this interval.
"""

UNREGISTERED_TIMEOUT_S = 5.0
"""A dispatcher is considered dead if its last heartbeat is at least this old and the server instance that runs the
dispatcher has left the registry.
"""

HEARTBEAT_TIMEOUT_S = 30.0
"""If a dispatcher writes no heartbeat to the journal for this long, the other dispatchers consider it dead, even if its
server instance is still in the registry. A dispatcher that measures this timeout excludes any period in which it could
not reach the journal itself.
"""

JOURNAL_TIMEOUT_S = 60.0
"""How long to wait for a silent database before reconnecting, in case it is a frozen primary that has been replaced."""

RETRY_DELAY_S = 0.5
WARNING_INTERVAL_S = 60.0
MIN_WAIT_S = 0.005
"""The shortest wait between transactions. This minimum prevents a busy loop when another dispatcher has locked a due
task or schedule and has not committed yet.
"""

SNAPSHOT_SWEEP_INTERVAL_S = 30.0
"""The interval between sweeps while another transaction holds a snapshot, which makes them slow. A *sweep* searches the
whole table for work that no notice has announced. Otherwise every heartbeat is followed by one.
"""

INTERRUPTED_KEY_DELAY_S = 3.0
"""How long a task with a key waits after a shutdown has interrupted it, so that its process can exit first."""

Value = TypeVar("Value")

log = logging.getLogger("palm.server")


class Dispatcher:
    """Dispatches one server's tasks until it is stopped. Its public methods are thread-safe and do not block.

    Args:
        core: A client for the exclusive use of this dispatcher, which closes it when stopping.
        server: The server's name.
        instance: The id of the server instance in this process.
        functions: The limits of each of the instance's functions.
        cancel_locally: Cancels tasks on that instance. It must be thread-safe.
    """

    def __init__(
        self,
        core: ClientCore,
        server: str,
        instance: str,
        functions: Mapping[str, Capacity],
        cancel_locally: Callable[[TasksCancelled], None],
    ) -> None:
        self.is_busy = False
        """Whether any of this dispatcher's tasks are still running. This flag is meaningful only after `drain`."""
        self._core = core
        self._server = server
        self._instance = instance
        self._functions = functions
        self._cancel_locally = cancel_locally
        self._claims = Claims(core.namespace, server, instance)
        self._queues = ReadyQueues(self._claims, {name for name, limits in functions.items() if limits.is_plain})
        self._notices: deque[str] = deque()
        self._signal = core.world.create_signal()
        self._is_draining = False
        self._on_stopped: Callable[[], None] | None = None
        self._claimed: dict[tuple[int, int], Claim] = {}
        """The claimed tasks whose outcomes are not stored yet, keyed by `(number, attempts)`."""
        self._outcomes: list[TaskOutcome] = []
        self._must_reconcile = False
        """Whether the journal may list claims that `_claimed` does not, as after a commit without a reply."""
        self._heartbeat_at = self._swept_at = -inf
        self._snapshot: str | None = None
        self._due_at = inf
        """When the next delayed task or schedule is due."""
        self._due_since = 0.0
        """The time before which all delayed tasks have been made ready."""
        self._check_from: int | None = None
        """The row number from which there may be tasks for `blocking.advance`, or None if there are none."""
        self._must_expire = self._must_delete = False
        self._other_dispatchers: dict[str, tuple[float, float]] = {}
        """For each other dispatcher, the time of its last heartbeat as stored in the journal, and the seconds for which
        this dispatcher has seen no new one.
        """
        self._warned_at: float | None = None
        """When the current error was last logged, or None if the last transaction succeeded."""

    def start(self) -> None:
        self._core.world.spawn("dispatcher", self._run)

    def drain(self) -> None:
        """Stop claiming new tasks, but keep storing the outcomes of the tasks that are already claimed."""
        self.is_busy = self._is_draining = True
        self._signal.set()

    def stop(self, on_stopped: Callable[[], None]) -> None:
        """Store the last outcomes, requeue the unfinished tasks, close the client, and then call `on_stopped`."""
        self._is_draining, self._on_stopped = True, on_stopped
        self._signal.set()

    def _on_notification(self, text: str) -> None:
        self._notices.append(text)
        self._signal.set()

    def _run(self) -> None:
        core, senders = self._core, None
        unsubscribe = core.journal.subscribe(notices.work_channel(core.namespace, self._server), self._on_notification)
        while self._on_stopped is None:
            try:
                if senders is None:
                    engine = self._core.run_steps(core.connect)
                    rates = {name: limits.rate * (limits.batch or 1) for name, limits in self._functions.items()}
                    senders = self._call_on_io_thread(
                        partial(
                            Senders, engine, self._server, self._instance, rates, self._signal.set, self._cancel_locally
                        )
                    )
                wait_s = self._run_iteration(senders)
            except PalmError as error:
                self._on_error(error)
                time.sleep(RETRY_DELAY_S)
            else:
                self._signal.wait(wait_s)
        unsubscribe()
        if senders is not None:
            with suppress(PalmError):  # the other dispatchers will take over
                self._shut_down(senders)
        core.close()
        core.world.stop(self._on_stopped)

    def _on_error(self, error: PalmError) -> None:
        # Forget the other dispatchers' heartbeats. They may not have been able to reach the journal either, so missing
        # heartbeats do not show that they have died.
        self._must_reconcile, self._other_dispatchers, self._heartbeat_at = True, {}, -inf
        self._swept_at = -inf  # the failed transaction may have consumed notices
        self.is_busy = bool(self._claimed)
        if self._warned_at is None or time.monotonic() - self._warned_at >= WARNING_INTERVAL_S:
            self._warned_at = time.monotonic()
            log.warning("cannot dispatch the tasks of %s, and will keep trying: %s", self._server, error)

    @contextmanager
    def _transaction(self) -> Iterator[TaskTransaction]:
        with journal_timeout(JOURNAL_TIMEOUT_S), task_transaction(self._core.journal, self._core.namespace) as tx:
            tx.prefer_indexes()
            yield tx
        self._notices.extend(text for server, text in tx.notices if server == self._server)

    def _run_iteration(self, senders: Senders) -> float:
        """Do the work that is due, and return the number of seconds to wait before the next iteration."""
        if time.monotonic() - self._heartbeat_at >= HEARTBEAT_INTERVAL_S:
            self._heartbeat(senders)
        is_draining = self._is_draining
        withdrawn, is_running = self._call_on_io_thread(senders.drain) if is_draining else ([], False)
        for task in withdrawn:
            self._claimed.pop(task[:2], None)
            self._must_reconcile = True
        watched = self._exchange(senders, is_draining)
        if watched or self._must_expire or self._check_from is not None:
            self._unblock(watched)
        if self._must_delete:
            with self._transaction() as tx:
                self._must_delete = self._claims.delete_past_keep(tx)
        if is_draining:
            self.is_busy = is_running and bool(self._claimed)
        if self._warned_at is not None:
            self._warned_at = None
            log.warning("the tasks of %s are being dispatched again", self._server)
        if self._notices:
            return 0
        if self._must_delete or self._must_expire or self._check_from is not None:
            return MIN_WAIT_S
        wait_s = self._heartbeat_at + HEARTBEAT_INTERVAL_S - time.monotonic()
        if is_draining and self._claimed:
            # Poll, because nothing wakes this thread when a draining instance hands a message back unprocessed.
            wait_s = min(wait_s, 0.1)
        return max(MIN_WAIT_S, min(wait_s, self._due_at - time.time()))

    def _read_notices(self) -> tuple[bool, bool]:
        """Apply the new notices. Returns whether to search all queues, and whether a task may have been cancelled."""
        must_scan = was_cancelled = False
        for _ in range(len(self._notices)):
            try:
                match self._notices.popleft().split():
                    case [notices.READY, first, tag]:
                        must_scan |= not self._queues.on_ready(int(first), tag)
                    case [notices.DUE, at]:
                        self._due_at, self._due_since = min(self._due_at, float(at)), min(self._due_since, float(at))
                    case [notices.CHECK, first]:
                        self._check_from = int(first) if self._check_from is None else min(int(first), self._check_from)
                    case [notices.CANCELLED]:
                        was_cancelled = True
                    case _:
                        must_scan = True
            except ValueError:
                must_scan = True
        return must_scan, was_cancelled

    def _exchange(self, senders: Senders, is_draining: bool) -> list[int]:
        """Store outcomes and claim tasks in one transaction. Returns the ended tasks that others wait for."""
        claims, queues = self._claims, self._queues
        must_scan, was_cancelled = self._read_notices()
        task_outcomes, capacities = self._call_on_io_thread(senders.poll)
        self._outcomes += task_outcomes
        ended = {key: self._claimed[key] for outcome in self._outcomes if (key := outcome[:2]) in self._claimed}
        claimed: dict[str, list[Claim]] = {}
        backlogged: list[Queue] = []
        lost: set[tuple[int, int]] = set()
        has_work = self._outcomes or must_scan or was_cancelled or self._must_reconcile or self._due_at <= time.time()
        if not has_work and (is_draining or not queues.pending):
            self._core.world.submit(partial(senders.send, claimed, backlogged, lost))
            return []
        with self._transaction() as tx:
            watched = claims.finish(tx, self._outcomes) if self._outcomes else []
            free_keys = {task.number for task in ended.values() if task.key is not None}
            if was_cancelled or self._must_reconcile:
                held = self._claimed.keys() - ended.keys()
                stored = claims.running(tx, None if self._must_reconcile else [number for number, _ in held])
                unheld = [number for number, _ in stored - held]
                claims.requeue(tx, unheld)
                free_keys.update(unheld)
                lost = held - stored
            if free_keys:
                watched += claims.release_keys(tx, free_keys - {key[0] for key in self._claimed if key not in ended})
            if any(task.crashes >= SUSPECT_CRASHES for task in ended.values()):
                claims.release_suspect(tx)
            if must_scan:
                self._scan(tx)
            if self._due_at <= tx.now:
                self._due_since = claims.start_due(tx, self._due_since)
                self._due_at = claims.next_due(tx, self._due_since)
            if not is_draining:
                claimed, backlogged = queues.claim(tx, capacities)
        self._outcomes, self._must_reconcile = [], False
        for key in ended:
            del self._claimed[key]
        self._claimed.update((task[:2], task) for tasks in claimed.values() for task in tasks)
        self._core.world.submit(partial(senders.send, claimed, backlogged, lost))
        return watched

    def _unblock(self, watched: list[int]) -> None:
        with self._transaction() as tx:
            found = [] if self._check_from is None else blocking.unchecked(tx, self._check_from)
            late = self._claims.past_deadline(tx) if self._must_expire or found else []
            if watched or found or late:
                tx.lock_namespace()
                blocking.expire(tx, late)
                blocking.advance(tx, {*watched, *found})
        self._check_from = found[-1] + 1 if len(found) == MAX_SWEEP_TASKS else None
        self._must_expire = len(late) == MAX_SWEEP_TASKS

    def _heartbeat(self, senders: Senders) -> None:
        """Record that this dispatcher is alive, take over the tasks of dead ones, and sweep if that is due."""
        claims, dead = self._claims, self._find_dead()
        missing = self._call_on_io_thread(senders.missing_functions) if self._queues.pending else {}
        with self._transaction() as tx:
            reasons = {parse_queue(key).text: str(error) for key, (error, _) in missing.items()}
            others, observed_at = claims.heartbeat(tx, self._functions, reasons), time.monotonic()
            # A long gap between this dispatcher's own heartbeats means that the journal has stalled, perhaps for all.
            gap_s = observed_at - self._heartbeat_at
            if gap_s > 2 * HEARTBEAT_INTERVAL_S:
                gap_s = HEARTBEAT_INTERVAL_S
            for dispatcher, seen_at in dead.items():
                claims.remove_dead(tx, dispatcher, seen_at)
            before, self._snapshot = self._snapshot, claims.oldest_snapshot(tx)
            is_slow = before is not None and before == self._snapshot
            if dead or not is_slow or observed_at - self._swept_at >= SNAPSHOT_SWEEP_INTERVAL_S:
                self._sweep(tx, missing)
            else:
                self._queues.poll()
                self._due_at = claims.next_due(tx, self._due_since)
        self._other_dispatchers = {
            id: (seen_at, known[1] + gap_s if (known := self._other_dispatchers.get(id)) and known[0] == seen_at else 0)
            for id, seen_at in others.items()
        }
        self._heartbeat_at = observed_at
        if self._claimed:
            self._notices.append(notices.CANCELLED)  # in case that notice was lost
        self._core.world.submit(partial(senders.on_heartbeat, list(self._other_dispatchers)))

    def _sweep(self, tx: TaskTransaction, missing: Mapping[str, tuple[PalmError, float]]) -> None:
        claims = self._claims
        if count := claims.take_over(tx):
            log.warning("took over %d running tasks of %s from a dispatcher that has died", count, self._server)
        claims.release_suspect(tx)
        claims.release_keys(tx, set(claims.held_keys(tx)) - {number for number, _ in self._claimed})
        for key, (error, missing_s) in missing.items():
            if missing_s >= MISSING_FUNCTION_WAIT_S:
                claims.fail_overdue(tx, key, tx.now - MISSING_FUNCTION_WAIT_S, error)
        self._scan(tx)
        self._swept_at, self._check_from = time.monotonic(), min(blocking.unchecked(tx, 0), default=None)
        self._must_expire, self._must_delete = bool(claims.past_deadline(tx)), bool(claims.past_keep(tx, 1))

    def _scan(self, tx: TaskTransaction) -> None:
        """Find the ready and the delayed tasks without relying on notices."""
        self._queues.scan(tx)
        self._due_at, self._due_since = self._claims.next_due(tx, 0.0), 0.0

    def _find_dead(self) -> dict[str, float]:
        """Return the dispatchers that appear to be dead, with the time of the last heartbeat seen from each."""
        now = time.time()
        # A dispatcher with a registry of its own is never in this one, so allow for stalls and slow clocks.
        late = [
            id
            for id, (seen_at, silent_s) in self._other_dispatchers.items()
            if now - seen_at >= UNREGISTERED_TIMEOUT_S and silent_s > 1.5 * HEARTBEAT_INTERVAL_S
        ]
        if late:
            try:
                instances = self._core.run_steps(
                    lambda wake: self._core.await_on_io_thread(wake, ClientEngine.instances, HEARTBEAT_INTERVAL_S / 2)
                )
                late = [id for id in late if all(instance.peer != id for instance in instances)]
            except PalmError:
                late = []
        return {
            id: seen_at
            for id, (seen_at, silent_s) in self._other_dispatchers.items()
            if id in late or silent_s >= HEARTBEAT_TIMEOUT_S
        }

    def _shut_down(self, senders: Senders) -> None:
        """Requeue the unfinished tasks. An orderly shutdown does not count as a crash of those that are running."""
        claims = self._claims
        started, task_outcomes = self._call_on_io_thread(senders.stop)
        with self._transaction() as tx:
            watched = claims.finish(tx, task_outcomes) if (task_outcomes := self._outcomes + task_outcomes) else []
            claims.interrupt(tx, started, INTERRUPTED_KEY_DELAY_S)
            claims.requeue(tx, [number for number, _ in claims.running(tx)])
            watched += claims.release_keys(tx, claims.held_keys(tx))
            claims.deregister(tx)
        if watched:
            self._unblock(watched)

    def _call_on_io_thread(self, function: Callable[[], Value]) -> Value:
        return self._core.run_steps(lambda wake: self._core.call_on_io_thread(wake, function))
