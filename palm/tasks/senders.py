"""`Senders`, which connects a dispatcher's thread with its client's engine. It runs on the engine's thread."""

from __future__ import annotations

from itertools import groupby
from typing import Callable, Collection, Mapping, Sequence

from palm.core.event import TasksCancelled
from palm.errors import JobCancelled, NoSuchFunction, PalmError
from palm.runtime.client.engine import ClientEngine
from palm.tasks.claims import Claim, TaskOutcome
from palm.tasks.queue_sender import Capacity, QueueSender, failed_outcome, fate_unknown_error
from palm.tasks.records import Queue, parse_queue

IDLE_TIMEOUT_NS = 1_000_000_000
"""How long the job that sends a queue's tasks may be idle before it is closed. Closing an idle job keeps the job out of
the output of `palm why`.
"""

CAPACITY_CHECK_INTERVAL_NS = 50_000_000


class Senders:
    """Manages one dispatcher's `QueueSender` objects, one per queue. The `wake` callback is called whenever the
    dispatcher has work to do.
    """

    def __init__(
        self,
        engine: ClientEngine,
        server: str,
        instance: str,
        rates: Mapping[str, float],
        wake: Callable[[], None],
        cancel_locally: Callable[[TasksCancelled], None],
    ) -> None:
        engine.reporter.server = ""  # a function waits for its calls, but not for the background tasks sent here
        # Watch the server's instances now, so that the first task does not wait for the registry.
        engine.directory.follow(server)
        self._server = server
        self._instance = instance
        self._rates = rates
        self._shares = {instance: 1.0}
        self._without_dispatcher: set[str] = set()
        self._engine = engine
        self._wake = wake
        self._cancel_locally = cancel_locally
        self._senders: dict[tuple[str, int], QueueSender] = {}
        """The senders by queue and first stage."""
        self._outcomes: list[TaskOutcome] = []
        self._backlogged: Sequence[Queue] = ()
        self._is_check_scheduled = False

    def on_heartbeat(self, others: Collection[str]) -> None:
        """Update this dispatcher's share of the server instances that have no dispatcher of their own. The capacity of
        those instances is divided equally among this dispatcher and the dispatchers in `others`.

        The dispatchers divide an instance's capacity only after two consecutive heartbeats have shown that the instance
        has no dispatcher.
        """
        instances: set[str] = {
            link.instance.peer for link in self._engine.node.instances() if link.instance.server == self._server
        }
        before, self._without_dispatcher = self._without_dispatcher, instances - {self._instance, *others}
        self._shares = dict.fromkeys(before & self._without_dispatcher, 1 / (1 + len(others))) | {self._instance: 1.0}

    def poll(self) -> tuple[list[TaskOutcome], dict[str, Capacity | None]]:
        """Return the outcomes since the last poll, and the free capacity of each queue that has a sender."""
        task_outcomes, self._outcomes = self._outcomes, []
        now = self._engine.host.now()
        wanted = {(queue.key, 0) for queue in self._backlogged}
        for key, sender in list(self._senders.items()):
            is_unused = sender.is_idle and key not in wanted and now - sender.used_at > IDLE_TIMEOUT_NS
            # A job checks its route only when it is opened.
            is_outdated = sender.is_idle and sender.lacks_function != isinstance(sender.error, NoSuchFunction)
            if (
                is_unused
                or (is_outdated and now - sender.opened_at > IDLE_TIMEOUT_NS)
                or isinstance(sender.error, JobCancelled)
            ):
                self._senders.pop(key).end()
        return task_outcomes, {
            key: sender.free_capacity(self._shares) for (key, stage), sender in self._senders.items() if not stage
        }

    def missing_functions(self) -> dict[str, tuple[PalmError, float]]:
        """Return the error of each queue whose function no instance has, and for how many seconds that has been so."""
        return {
            key: (sender.error, (self._engine.host.now() - sender.opened_at) / 1e9)
            for (key, _), sender in self._senders.items()
            if isinstance(sender.error, NoSuchFunction)
        }

    def send(
        self, claims: dict[str, list[Claim]], backlogged: Sequence[Queue], lost: Collection[tuple[int, int]]
    ) -> None:
        """Send newly claimed tasks, and cancel the tasks in `lost`, which this dispatcher no longer owns.

        `backlogged` lists the queues that have more ready tasks.
        """
        for sender in self._senders.values() if lost else ():
            sender.cancel(lost, self._cancel_locally)
        for key, claimed in claims.items():
            for stage, group in groupby(claimed, lambda claim: claim.stage):
                sender = self._sender(parse_queue(key), stage)
                sender.send(list(group))
                if sender.error is not None:  # a new instance may accept the next tasks
                    self._senders.pop((key, stage)).end()
        for queue in backlogged:
            self._sender(queue, 0)
        self._backlogged = backlogged
        self._schedule_capacity_check()

    def _sender(self, queue: Queue, stage: int) -> QueueSender:
        if (queue.key, stage) not in self._senders:
            rate = 0 if stage else self._rates.get(queue.route[0].function, 0)
            self._senders[queue.key, stage] = QueueSender(
                self._engine, queue, stage, self._instance, rate, self._on_ended
            )
        return self._senders[queue.key, stage]

    def drain(self) -> tuple[list[Claim], bool]:
        """Give up the tasks that have not started. Returns them, and whether an instance is running others."""
        withdrawn = [claim for sender in list(self._senders.values()) for claim in sender.withdraw()]
        return withdrawn, any(sender.started_tasks() for sender in self._senders.values())

    def stop(self) -> tuple[list[int], list[TaskOutcome]]:
        """Return the tasks that may have started, and the last outcomes. An at-most-once task among them fails."""
        senders = self._senders.values()
        started = [claim.number for sender in senders for claim in sender.started_tasks(with_lost=True)]
        lost = [claim for sender in senders for claim in sender.unrepeatable_tasks()]
        return started, self._outcomes + [failed_outcome(claim, fate_unknown_error(claim)) for claim in lost]

    def _on_ended(self, task_outcomes: list[TaskOutcome]) -> None:
        self._outcomes += task_outcomes
        self._engine.host.call_soon(self._wake)

    def _schedule_capacity_check(self) -> None:
        if self._backlogged and not self._is_check_scheduled:
            self._is_check_scheduled = True
            self._engine.host.call_at(self._engine.host.now() + CAPACITY_CHECK_INTERVAL_NS, self._check_capacity)

    def _check_capacity(self) -> None:
        """Wake the dispatcher if capacity became free although no task finished, for example when an instance
        started.
        """
        self._is_check_scheduled = False
        senders = (self._senders.get((queue.key, 0)) for queue in self._backlogged)
        if any((capacity := sender and sender.free_capacity(self._shares)) and capacity.tasks for sender in senders):
            self._wake()
        else:
            self._schedule_capacity_check()
