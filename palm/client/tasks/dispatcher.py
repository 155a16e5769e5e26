"""Defines the dispatcher, a thread that runs in a server's process. The dispatcher claims the server's tasks from the
journal, sends the tasks to be run, and stores their outcomes.

The dispatcher sends tasks through an ordinary client, so they are load-balanced, retried and redelivered like any other
message. Each iteration of its loop is one transaction that stores the new outcomes and claims more tasks.
"""

from __future__ import annotations

import logging
import time
from contextlib import suppress
from functools import partial
from typing import Callable, Collection, TypeVar

from palm.client.client_core import ClientCore
from palm.client.jobs.results import run_steps
from palm.client.steps import Steps, Wake
from palm.client.tasks.claims import SUSPECT_CRASHES, Claim, Claims, TaskOutcome
from palm.client.tasks.records import CANCELLED, Queue, parse_queue, work_channel
from palm.client.tasks.senders import Capacity, Senders
from palm.errors import PalmError
from palm.ports.journal import Transaction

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

RETRY_DELAY_S = 0.5
WARNING_INTERVAL_S = 60.0
MIN_WAIT_S = 0.005
"""The shortest wait between transactions. This minimum prevents a busy loop when another dispatcher has locked a due
task or schedule and has not committed yet.
"""

MAX_SKIPS = 9
"""The maximum number of times that the dispatcher skips a queue in favor of higher-priority queues. After that many
skips, the dispatcher takes tasks from the skipped queue. Servers use the same rule to prevent starvation.
"""

Value = TypeVar("Value")

log = logging.getLogger("palm.server")


class Dispatcher:
    """Dispatches one server's tasks until it is stopped. Its public methods are thread-safe and do not block.

    Args:
        core: A client for the exclusive use of this dispatcher, which closes it when stopping.
        server: The server's name.
        instance: The id of the server instance in this process.
        single_threaded: The names of the server's functions that share one thread. A high-priority task for one of
        these
            functions delays the tasks for the others.
    """

    def __init__(self, core: ClientCore, server: str, instance: str, single_threaded: Collection[str]) -> None:
        self.is_busy = False
        """Whether any of this dispatcher's tasks are still running. This flag is meaningful only after `drain`."""
        self._core = core
        self._server = server
        self._instance = instance
        self._single_threaded = single_threaded
        self._claims = Claims(core.journal.dialect, core.namespace, server, instance)
        self._signal = core.world.create_signal()
        self._is_draining = False
        self._on_stopped: Callable[[], None] | None = None
        self._claimed: dict[tuple[int, int], bool] = {}
        """The claimed tasks whose outcomes are not stored yet, keyed by `(number, attempts)`. The value is True if the
        task is suspected of causing crashes.
        """
        self._outcomes: list[TaskOutcome] = []
        self._must_reconcile = False
        """Whether the dispatcher's record of its claimed tasks (`_claimed`) may be out of date and must be compared
        with the journal. The flag is set when a task was cancelled or a commit may have failed.
        """
        self._heartbeat_at = float("-inf")
        self._other_dispatchers: dict[str, tuple[float, float]] = {}
        """For each other dispatcher, two times: the time of its last heartbeat as stored in the journal, and the
        monotonic time at which this dispatcher saw that heartbeat.
        """
        self._skip_counts: dict[str, int] = {}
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
        if text == CANCELLED:
            self._must_reconcile = True
        self._signal.set()

    def _run(self) -> None:
        core, senders = self._core, None
        unsubscribe = core.journal.subscribe(work_channel(core.namespace, self._server), self._on_notification)
        while self._on_stopped is None:
            try:
                if senders is None:
                    engine = self._run_steps(core.connect)
                    senders = self._call_on_io_thread(
                        partial(Senders, engine, self._server, self._instance, self._signal.set)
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
        self._must_reconcile, self._other_dispatchers, self._heartbeat_at = True, {}, float("-inf")
        self.is_busy = bool(self._claimed)
        if self._warned_at is None or time.monotonic() - self._warned_at >= WARNING_INTERVAL_S:
            self._warned_at = time.monotonic()
            log.warning("cannot dispatch the tasks of %s, and will keep trying: %s", self._server, error)

    def _run_iteration(self, senders: Senders) -> float:
        """Store outcomes and claim tasks in one transaction. Returns the number of seconds to wait before the next
        iteration.
        """
        claims, is_heartbeat = self._claims, time.monotonic() - self._heartbeat_at >= HEARTBEAT_INTERVAL_S
        dead, is_draining = self._find_dead() if is_heartbeat else {}, self._is_draining
        started = self._call_on_io_thread(senders.started_tasks) if is_draining else []
        task_outcomes, capacities = self._call_on_io_thread(senders.poll)
        self._outcomes += task_outcomes
        ended = {outcome[-2:] for outcome in self._outcomes}
        must_reconcile, self._must_reconcile = self._must_reconcile or (is_heartbeat and bool(self._claimed)), False
        claimed: dict[str, list[Claim]] = {}
        backlogged: list[Queue] = []
        lost: set[tuple[int, int]] = set()
        with self._core.journal.transaction() as tx:
            now = time.time()
            if is_heartbeat:
                self._heartbeat(tx, now, dead)
            if self._outcomes:
                claims.finish(tx, self._outcomes, now)
            if must_reconcile:
                stored, held = claims.running(tx), self._claimed.keys() - ended
                claims.requeue(tx, [number for number, _ in stored - held])
                lost = held - stored
            if is_heartbeat or any(map(self._claimed.get, ended)):
                claims.release_suspect(tx)
            due_at = claims.next_due(tx)
            if due_at is not None and due_at <= now:
                claims.start_due(tx, now)
            if not is_draining:
                claimed, backlogged = self._claim(tx, capacities, now)
        self._outcomes = []
        for key in ended:
            self._claimed.pop(key, None)
        self._claimed.update(
            (task[:2], task.crashes >= SUSPECT_CRASHES) for tasks in claimed.values() for task in tasks
        )
        if is_heartbeat:
            self._core.world.submit(partial(senders.on_heartbeat, list(self._other_dispatchers)))
        self._core.world.submit(partial(senders.send, claimed, backlogged, lost))
        if is_draining:
            self.is_busy = bool(started and self._claimed)
        if self._warned_at is not None:
            self._warned_at = None
            log.warning("the tasks of %s are being dispatched again", self._server)
        wait_s = self._heartbeat_at + HEARTBEAT_INTERVAL_S - time.monotonic()
        if is_draining and self._claimed:
            # Poll, because nothing wakes this thread when a draining instance hands a message back unprocessed.
            wait_s = min(wait_s, 0.1)
        return max(MIN_WAIT_S, wait_s if due_at is None else min(wait_s, due_at - time.time()))

    def _claim(
        self, tx: Transaction, capacities: dict[str, Capacity | None], now: float
    ) -> tuple[dict[str, list[Claim]], list[Queue]]:
        """Claim tasks in order of priority. Returns the tasks by queue, and the queues that may have more ready
        tasks.
        """
        claimed: dict[str, list[Claim]] = {}
        backlogged: list[Queue] = []
        full: dict[object, Queue] = {}
        """For each group of queues, the highest-priority queue that has no capacity for more tasks. Queues belong to
        the same group if their tasks compete for the same server threads.
        """
        skip_counts, self._skip_counts = self._skip_counts, {}
        for queue in sorted(map(parse_queue, self._claims.ready_queues(tx)), key=lambda queue: -queue.priority):
            capacity, group = capacities.get(queue.key), self._thread_group(queue)
            higher = full.get(group, queue)
            if higher.priority > queue.priority and skip_counts.get(queue.key, 0) < MAX_SKIPS:
                self._skip_counts[queue.key] = skip_counts.get(queue.key, 0) + (higher.key in claimed)
                continue
            tasks = self._claims.claim(tx, queue.key, *capacity, now) if capacity and capacity.tasks else []
            if tasks:
                claimed[queue.key] = tasks
            elif queue.key in skip_counts:
                self._skip_counts[queue.key] = skip_counts[queue.key]
            if (
                capacity is None
                or len(tasks) == capacity.tasks
                or sum(len(task.payload) for task in tasks) >= capacity.payload_bytes
            ):
                backlogged.append(queue)
                if capacity is not None:
                    full.setdefault(group, queue)
        return claimed, backlogged

    def _thread_group(self, queue: Queue) -> object:
        """Return a key that is equal for queues whose tasks compete for the same threads."""
        return "plain" if len(queue.route) == 1 and queue.route[0].function in self._single_threaded else queue.route

    def _heartbeat(self, tx: Transaction, now: float, dead: dict[str, float]) -> None:
        for dispatcher, seen_at in dead.items():
            self._claims.remove_dead(tx, dispatcher, seen_at)
        others, observed_at = self._claims.heartbeat(tx, now), time.monotonic()
        self._other_dispatchers = {
            id: known if (known := self._other_dispatchers.get(id)) and known[0] == seen_at else (seen_at, observed_at)
            for id, seen_at in others.items()
        }
        if count := self._claims.take_over(tx, now):
            log.warning("took over %d running tasks of %s from a dispatcher that has died", count, self._server)
        has_more = self._claims.delete_expired(tx, now)
        self._heartbeat_at = observed_at - (0.95 * HEARTBEAT_INTERVAL_S if has_more else 0)

    def _find_dead(self) -> dict[str, float]:
        """Return the dispatchers that appear to be dead, with the time of the last heartbeat seen from each."""
        now, observed_at = time.time(), time.monotonic()
        late = [id for id, (seen_at, _) in self._other_dispatchers.items() if now - seen_at >= UNREGISTERED_TIMEOUT_S]
        if late:
            try:
                engine = self._run_steps(self._core.connect)
                instances = self._run_steps(
                    lambda wake: self._core.await_on_io_thread(wake, engine.instances, HEARTBEAT_INTERVAL_S / 2)
                )
                late = [id for id in late if all(instance.peer != id for instance in instances)]
            except PalmError:
                late = []
        return {
            id: seen_at
            for id, (seen_at, at) in self._other_dispatchers.items()
            if id in late or observed_at - at >= HEARTBEAT_TIMEOUT_S
        }

    def _shut_down(self, senders: Senders) -> None:
        """Requeue the unfinished tasks at shutdown. A task that is still running at shutdown is treated in the same way
        as a task whose dispatcher crashed.
        """
        started, (task_outcomes, _) = self._call_on_io_thread(lambda: (senders.started_tasks(), senders.poll()))
        with self._core.journal.transaction() as tx:
            if task_outcomes := self._outcomes + task_outcomes:
                self._claims.finish(tx, task_outcomes, time.time())
            self._claims.requeue(tx, {number for number, _ in self._claims.running(tx)} - set(started))
            self._claims.deregister(tx)
            self._claims.take_over(tx, time.time())

    def _call_on_io_thread(self, function: Callable[[], Value]) -> Value:
        return self._run_steps(lambda wake: self._core.call_on_io_thread(wake, function))

    def _run_steps(self, steps: Callable[[Wake], Steps[Value]]) -> Value:
        signal = self._core.world.create_signal()
        return run_steps(steps(signal.set), signal)
