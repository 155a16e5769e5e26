"""The dispatcher: a thread in a server's process that claims the server's tasks, sends them and stores the outcomes.

The dispatcher sends tasks through an ordinary client, so they are load-balanced, retried and redelivered like any other
message. Each iteration of its loop, called a *round*, is one transaction that stores the new outcomes and claims more
tasks.
"""

from __future__ import annotations

import logging
import time
from contextlib import suppress
from functools import partial
from typing import Callable, Collection, TypeVar

from palm.client.client_core import ClientCore
from palm.client.results import run_steps
from palm.client.steps import Steps, Wake
from palm.client.tasks.claims import SUSPECT_CRASHES, Claim, Claims, Ending
from palm.client.tasks.records import CANCELLED, Queue, parse_queue, work_channel
from palm.client.tasks.senders import Room, Senders
from palm.errors import PalmError
from palm.ports.journal import Transaction

HEARTBEAT_S = 2.0
"""The interval between a dispatcher's heartbeats. A lost notification delays a task by at most this long."""

LATE_S = 5.0
"""A dispatcher is dead if its heartbeat is this old and its instance has left the registry."""

SILENT_S = 30.0
"""A dispatcher whose instance is still registered is considered dead after this long without a heartbeat. Only time
during which the observing dispatcher could reach the journal counts.
"""

RETRY_S = 0.5
WARN_AGAIN_S = 60.0
MIN_WAIT_S = 0.005
"""The shortest wait between transactions. This minimum prevents a busy loop when another dispatcher has locked a due
task or schedule and has not committed yet.
"""

MAX_PASSED_OVER = 9
"""The number of times that a queue can be skipped in favor of higher priorities before it is served. Servers use the
same rule to prevent starvation.
"""

Value = TypeVar("Value")

log = logging.getLogger("palm.server")


class Dispatcher:
    """Dispatches one server's tasks until it is stopped. Its public methods are thread-safe and do not block.

    Args:
        core: A client for the exclusive use of this dispatcher, which closes it when stopping.
        server: The server's name.
        instance: The id of the server instance in this process.
        plain: The names of the server's functions that share one thread. A high-priority task for one of these
            functions delays the tasks for the others.
    """

    def __init__(self, core: ClientCore, server: str, instance: str, plain: Collection[str]) -> None:
        self.is_busy = False
        """Whether any of this dispatcher's tasks are still running. This flag is meaningful only after `drain`."""
        self._core = core
        self._server = server
        self._instance = instance
        self._plain = plain
        self._claims = Claims(core.journal.dialect, core.namespace, server, instance)
        self._signal = core.world.create_signal()
        self._is_draining = False
        self._on_stopped: Callable[[], None] | None = None
        self._held: dict[tuple[int, int], bool] = {}
        """Maps `(number, attempts)` of each claimed task whose outcome is not stored yet to whether the task is
        suspected of causing crashes.
        """
        self._endings: list[Ending] = []
        self._must_compare = False
        """Whether `_held` must be checked against the journal, because a task was cancelled or a commit may have
        failed.
        """
        self._heartbeat_at = float("-inf")
        self._others: dict[str, tuple[float, float]] = {}
        """For each other dispatcher, its last heartbeat time and the monotonic time at which that heartbeat was
        seen.
        """
        self._passed_over: dict[str, int] = {}
        self._warned_at: float | None = None
        """When the current error was last logged, or None if the last transaction succeeded."""

    def start(self) -> None:
        self._core.world.spawn("dispatcher", self._run)

    def drain(self) -> None:
        """Claim no more tasks, but keep storing outcomes."""
        self.is_busy = self._is_draining = True
        self._signal.set()

    def stop(self, stopped: Callable[[], None]) -> None:
        """Store the last outcomes, requeue the unfinished tasks, close the client, and then call `stopped`."""
        self._is_draining, self._on_stopped = True, stopped
        self._signal.set()

    def _on_notification(self, text: str) -> None:
        if text == CANCELLED:
            self._must_compare = True
        self._signal.set()

    def _run(self) -> None:
        core, senders = self._core, None
        unsubscribe = core.journal.subscribe(work_channel(core.namespace, self._server), self._on_notification)
        while self._on_stopped is None:
            try:
                if senders is None:
                    engine = self._run_steps(core.connect)
                    senders = self._ask(partial(Senders, engine, self._server, self._instance, self._signal.set))
                wait_s = self._round(senders)
            except PalmError as error:
                self._on_problem(error)
                time.sleep(RETRY_S)
            else:
                self._signal.wait(wait_s)
        unsubscribe()
        if senders is not None:
            with suppress(PalmError):  # the other dispatchers will take over
                self._leave(senders)
        core.close()
        core.world.stop(self._on_stopped)

    def _on_problem(self, error: PalmError) -> None:
        # Forget the other dispatchers' heartbeats. They may not have been able to reach the journal either, so missing
        # heartbeats do not show that they have died.
        self._must_compare, self._others, self._heartbeat_at = True, {}, float("-inf")
        self.is_busy = bool(self._held)
        if self._warned_at is None or time.monotonic() - self._warned_at >= WARN_AGAIN_S:
            self._warned_at = time.monotonic()
            log.warning("cannot dispatch the tasks of %s, and will keep trying: %s", self._server, error)

    def _round(self, senders: Senders) -> float:
        """Store outcomes and claim tasks in one transaction. Returns the seconds to wait before doing so again."""
        claims, is_heartbeat = self._claims, time.monotonic() - self._heartbeat_at >= HEARTBEAT_S
        dead, is_draining = self._find_dead() if is_heartbeat else {}, self._is_draining
        started = self._ask(senders.started) if is_draining else []
        endings, rooms = self._ask(senders.poll)
        self._endings += endings
        ended = {ending[-2:] for ending in self._endings}
        must_compare, self._must_compare = self._must_compare or (is_heartbeat and bool(self._held)), False
        claimed: dict[str, list[Claim]] = {}
        backlogged: list[Queue] = []
        lost: set[tuple[int, int]] = set()
        with self._core.journal.transaction() as tx:
            now = time.time()
            if is_heartbeat:
                self._heartbeat(tx, now, dead)
            if self._endings:
                claims.finish(tx, self._endings, now)
            if must_compare:
                stored, held = claims.running(tx), self._held.keys() - ended
                claims.give_back(tx, [number for number, _ in stored - held])
                lost = held - stored
            if is_heartbeat or any(map(self._held.get, ended)):
                claims.release_suspect(tx)
            due_at = claims.next_due(tx)
            if due_at is not None and due_at <= now:
                claims.start_due(tx, now)
            if not is_draining:
                claimed, backlogged = self._claim(tx, rooms, now)
        self._endings = []
        for key in ended:
            self._held.pop(key, None)
        self._held.update((one[:2], one.crashes >= SUSPECT_CRASHES) for some in claimed.values() for one in some)
        if is_heartbeat:
            self._core.world.submit(partial(senders.on_heartbeat, list(self._others)))
        self._core.world.submit(partial(senders.send, claimed, backlogged, lost))
        if is_draining:
            self.is_busy = bool(started and self._held)
        if self._warned_at is not None:
            self._warned_at = None
            log.warning("the tasks of %s are being dispatched again", self._server)
        wait_s = self._heartbeat_at + HEARTBEAT_S - time.monotonic()
        if is_draining and self._held:
            # Poll, because nothing wakes this thread when a draining instance hands a message back unprocessed.
            wait_s = min(wait_s, 0.1)
        return max(MIN_WAIT_S, wait_s if due_at is None else min(wait_s, due_at - time.time()))

    def _claim(
        self, tx: Transaction, rooms: dict[str, Room | None], now: float
    ) -> tuple[dict[str, list[Claim]], list[Queue]]:
        """Claim tasks in order of priority. Returns the tasks by queue, and the queues that may have more ready
        tasks.
        """
        claimed: dict[str, list[Claim]] = {}
        backlogged: list[Queue] = []
        full: dict[object, Queue] = {}
        """For each group of server threads, the highest-priority queue that has used up the group's capacity."""
        before, self._passed_over = self._passed_over, {}
        for queue in sorted(map(parse_queue, self._claims.ready_queues(tx)), key=lambda queue: -queue.priority):
            room, lane = rooms.get(queue.key), self._lane(queue)
            higher = full.get(lane, queue)
            if higher.priority > queue.priority and before.get(queue.key, 0) < MAX_PASSED_OVER:
                self._passed_over[queue.key] = before.get(queue.key, 0) + (higher.key in claimed)
                continue
            tasks = self._claims.claim(tx, queue.key, *room, now) if room and room.tasks else []
            if tasks:
                claimed[queue.key] = tasks
            elif queue.key in before:
                self._passed_over[queue.key] = before[queue.key]
            if room is None or len(tasks) == room.tasks or sum(len(one.payload) for one in tasks) >= room.payload_bytes:
                backlogged.append(queue)
                if room is not None:
                    full.setdefault(lane, queue)
        return claimed, backlogged

    def _lane(self, queue: Queue) -> object:
        """Return a key that is equal for queues whose tasks compete for the same threads."""
        return "plain" if len(queue.route) == 1 and queue.route[0].function in self._plain else queue.route

    def _heartbeat(self, tx: Transaction, now: float, dead: dict[str, float]) -> None:
        for dispatcher, seen_at in dead.items():
            self._claims.remove_dead(tx, dispatcher, seen_at)
        others, observed_at = self._claims.heartbeat(tx, now), time.monotonic()
        self._others = {
            id: known if (known := self._others.get(id)) and known[0] == seen_at else (seen_at, observed_at)
            for id, seen_at in others.items()
        }
        if count := self._claims.take_over(tx, now):
            log.warning("took over %d running tasks of %s from a dispatcher that has died", count, self._server)
        has_more = self._claims.delete_expired(tx, now)
        self._heartbeat_at = observed_at - (0.95 * HEARTBEAT_S if has_more else 0)

    def _find_dead(self) -> dict[str, float]:
        """Return the dispatchers that appear to be dead, with the time of the last heartbeat seen from each."""
        now, observed_at = time.time(), time.monotonic()
        late = [id for id, (seen_at, _) in self._others.items() if now - seen_at >= LATE_S]
        if late:
            try:
                engine = self._run_steps(self._core.connect)
                instances = self._run_steps(
                    lambda wake: self._core.await_on_io_thread(wake, engine.instances, HEARTBEAT_S / 2)
                )
                late = [id for id in late if all(instance.peer != id for instance in instances)]
            except PalmError:
                late = []
        return {id: seen_at for id, (seen_at, at) in self._others.items() if id in late or observed_at - at >= SILENT_S}

    def _leave(self, senders: Senders) -> None:
        """Requeue the unfinished tasks at shutdown. A task that is still running is handled as if this process had
        crashed.
        """
        started, (endings, _) = self._ask(lambda: (senders.started(), senders.poll()))
        with self._core.journal.transaction() as tx:
            if endings := self._endings + endings:
                self._claims.finish(tx, endings, time.time())
            self._claims.give_back(tx, {number for number, _ in self._claims.running(tx)} - set(started))
            self._claims.leave(tx)
            self._claims.take_over(tx, time.time())

    def _ask(self, question: Callable[[], Value]) -> Value:
        return self._run_steps(lambda wake: self._core.call_on_io_thread(wake, question))

    def _run_steps(self, steps: Callable[[Wake], Steps[Value]]) -> Value:
        gate = self._core.world.create_signal()
        return run_steps(steps(gate.set), gate)
