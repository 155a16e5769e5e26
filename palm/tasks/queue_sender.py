"""Sends claimed tasks through a client's engine, and decides how many more tasks the servers have capacity for.

Once a task is claimed, no other dispatcher can run it. To leave work for other dispatchers, a dispatcher limits how
many tasks it claims. The limit is the number of tasks that its server instance can run at once, plus the number of
tasks that the instance is expected to finish within `PREFETCH_S` seconds. Everything in this module runs on the client
engine's thread.
"""

from __future__ import annotations

from itertools import groupby
from math import ceil
from typing import Callable, Collection, Mapping, NamedTuple, Sequence

import msgspec

from palm.client_core.message_errors import error_of
from palm.client_core.payloads import form_of_results
from palm.core.effect import Deliver
from palm.core.event import JobSpec, TasksCancelled
from palm.core.limits import MAX_IN_FLIGHT, WINDOW_BYTES
from palm.core.message import Failure, Payload, Peer, Status, results_bytes
from palm.core.peers.link import Link
from palm.core.route import Branching, Route
from palm.errors import BadRequest, FateUnknown, JobCancelled, NoSuchFunction, PalmError
from palm.payloads.declared import StringForm, convert
from palm.runtime.client.engine import ClientEngine
from palm.tasks.blocking import expired_error
from palm.tasks.checks import dead_end_error
from palm.tasks.claims import Claim, TaskOutcome
from palm.tasks.records import Queue, decode_tries
from palm.wire.client_record import RouteCounts
from palm.wire.failure import decode_failure
from palm.wire.metadata import encode_task_metadata

PREFETCH_S = 0.1

HALF_LIFE_S = 0.25
"""The half-life of the moving average that measures how many tasks finish per second."""

MAX_CLAIM = 4_096
"""The maximum number of tasks per queue that may be claimed at once. A claimed task, whether waiting or running, counts
towards the limit until it finishes the first stage of its route.
"""

UNLIMITED_SLOTS = 1_024
"""The assumed concurrency of an instance whose function has no concurrency limit, such as an `async def` function."""


class Capacity(NamedTuple):
    """How many tasks, and how many bytes of payloads, a queue can accept now."""

    tasks: int
    payload_bytes: int


class QueueSender:
    """Sends the tasks of one queue as the messages of a single job.

    Servers treat the job as bulk work, and give single calls precedence over it. The `on_ended` callback receives the
    outcomes of tasks. The callback is also called once the job is ready to send messages, with an empty list as its
    argument.

    If `stage` is not 0, the job's route starts at that stage of the queue's route. Such a job carries the retries of
    tasks whose earlier stages have succeeded. `rate` is the limit on the first function's messages per second, or 0.
    """

    def __init__(
        self,
        engine: ClientEngine,
        queue: Queue,
        stage: int,
        instance: str,
        rate: float,
        on_ended: Callable[[list[TaskOutcome]], None],
    ) -> None:
        self.error: PalmError | None = None
        """The error with which the job was rejected or ended, or None. Once this error is set, every task that is sent
        fails with the same error.
        """
        self._engine = engine
        self._route: Route = queue.route[stage:] if stage else queue.route
        self._stage = stage
        self._rate = rate
        self._next_start_ns = 0.0
        """When the function's rate limit lets this dispatcher's next task start."""
        self._interval_ns = 0.0
        self._instance = instance
        self._on_ended = on_ended
        self._is_ready = False
        self._unfinished: dict[int, Claim] = {}
        """The unfinished tasks, by their sequence number in the job."""
        self._withdrawn: set[int] = set()
        self._unfinished_bytes = self._sent = 0
        self._finished = self._busy_s = 0.0
        self._measured_at = self.used_at = self.opened_at = engine.host.now()
        self._number = engine.new_number()
        # A route with branches cannot be resumed halfway, so only its first stage leaves its retries to the journal.
        metadata = encode_task_metadata(stored_stages=1 if isinstance(self._route, Branching) else len(self._route))
        spec = JobSpec(
            route=self._route, window=1 << 24, window_bytes=1 << 62, priority=queue.priority, metadata=metadata
        )
        engine.open(self._number, self, spec)

    @property
    def is_idle(self) -> bool:
        return not self._unfinished

    @property
    def lacks_function(self) -> bool:
        """Whether a server on the route is running, but none of its instances has the function."""
        instances = [link.instance for link in self._engine.node.instances()]
        for stage in self._route:
            found = [instance.has_function(stage.function) for instance in instances if instance.server == stage.server]
            if found and not any(found):
                return True
        return False

    def free_capacity(self, shares: Mapping[str, float]) -> Capacity | None:
        """Return how many tasks and bytes to claim, or None while a function on the route has no instance.

        `shares` maps each instance to the fraction of its capacity that this dispatcher should keep busy.
        """
        if self.error is not None:
            return None if isinstance(self.error, NoSuchFunction) else Capacity(MAX_CLAIM, WINDOW_BYTES)
        first, job = self._route[0], self._engine.node.jobs[self._number]
        links = [link for link in self._engine.node.instances() if link.instance.server == first.server]
        usable = [link.instance for link in links if _can_run(link, first.function)]
        limit = ceil(
            sum(
                shares.get(instance.peer, 0) * (instance.slots_for(first.function) or UNLIMITED_SLOTS)
                for instance in usable
            )
        )
        if not self._is_ready or not limit or self._engine.node.missing_servers(self._number):
            return None
        # After a crash, every claimed at-most-once task fails, so none is claimed ahead.
        if self._busy_s and not job.at_most_once:
            limit += int(self._finished * min(2.0, PREFETCH_S / self._busy_s))
        # Tasks that have moved on to later stages do not count against the limit.
        windows = (link.destination.windows.get(job.header.flow) for link in links)
        active = sum(window.in_flight for window in windows if window is not None)
        active += sum(len(group.sequences) for group in (*job.queue.waiting, *job.queue.suspects))
        count = min(min(limit, MAX_CLAIM) - min(active, len(self._unfinished)), MAX_IN_FLIGHT - len(self._unfinished))
        if job.at_most_once:
            count = min(count, limit + self._later_slots() - len(self._unfinished))
        if self._rate:
            self._interval_ns = 1e9 * len(usable) / self._rate / sum(shares.get(one.peer, 0) for one in usable)
            count = min(count, self._startable_soon()) if job.queue.is_empty else 0
        free_bytes = WINDOW_BYTES - self._unfinished_bytes
        return Capacity(max(0, count) if free_bytes > 0 else 0, free_bytes)

    def _later_slots(self) -> int:
        """Return how many messages the later stages of the route can run at once."""
        return sum(
            link.instance.slots_for(stage.function) or UNLIMITED_SLOTS
            for stage in self._route[1:]
            for link in self._engine.node.instances()
            if link.instance.server == stage.server
        )

    def _startable_soon(self) -> int:
        """Return how many more tasks the rate limit lets start within `PREFETCH_S`."""
        ahead_ns = max(0, self._next_start_ns - self._engine.host.now())
        return ceil((PREFETCH_S * 1e9 - ahead_ns) / self._interval_ns)

    def send(self, claims: Sequence[Claim]) -> None:
        engine = self._engine
        if self.error is not None:
            self._on_ended([failed_outcome(claim, self.error) for claim in claims])
            return
        if engine.forbids_repeats(self._number) and any(claim.crashes for claim in claims):
            self._on_ended([failed_outcome(claim, fate_unknown_error(claim)) for claim in claims if claim.crashes])
            claims = [claim for claim in claims if not claim.crashes]
        now = engine.host.wall() / 1e9  # the claim may have waited for the database
        if late := {claim.number: claim for claim in claims if claim.start_by is not None and claim.start_by <= now}:
            self._on_ended([failed_outcome(claim, expired_error(claim.id)) for claim in late.values()])
            claims = [claim for claim in claims if claim.number not in late]
        self.used_at = engine.host.now()
        if not self._unfinished:
            self._measured_at = self.used_at
        self._next_start_ns = max(self._next_start_ns, self.used_at) + len(claims) * self._interval_ns
        self._unfinished.update(enumerate(claims, self._sent))
        self._sent += len(claims)
        self._unfinished_bytes += sum(len(claim.payload) for claim in claims)
        job, form = engine.node.jobs[self._number], engine.directory.declared(self._route[0]).argument
        for (retried, has_key), group in groupby(claims, lambda claim: (_last_failure(claim), claim.key is not None)):
            tasks = list(group)
            # A task with a key stays in this process, so that it cannot outlive the dispatcher that holds its key.
            job.preferred_link = None if retried and not has_key else self._local_link()
            payloads = [
                task.payload if self._stage else convert(task.payload, StringForm(task.form), form) for task in tasks
            ]
            engine.offer(
                self._number, payloads, metadata=list(map(_metadata, tasks)), retried=retried, prefers_strictly=has_key
            )

    def _local_link(self) -> Link | None:
        """Return the link to the server instance in this process, unless that instance is failing or blocked.

        Each dispatcher prefers to send tasks to the server instance in its own process. Without this preference,
        several dispatchers would send to the same instance while other instances stayed idle.
        """
        function = self._route[0].function
        local_link = next(
            (link for link in self._engine.node.instances() if link.instance.peer == self._instance), None
        )
        return (
            None
            if local_link is None or local_link.is_failing(function) or local_link.is_blocked_by_others(function)
            else local_link
        )

    def cancel(self, keys: Collection[tuple[int, int]], cancel_locally: Callable[[TasksCancelled], None]) -> None:
        """Cancel the tasks that `keys` identifies by `(number, attempts)`.

        A message that the engine cancels has no reply, but only a reply shows that a key is free. A task with a key is
        therefore cancelled through `cancel_locally` once it has been sent.
        """
        holding_keys = {claim[:2] for claim in self.started_tasks(with_lost=True) if claim.key is not None}
        unwanted = {sequence: claim for sequence, claim in self._unfinished.items() if claim[:2] in keys}
        if awaited := frozenset(sequence for sequence, claim in unwanted.items() if claim[:2] in holding_keys):
            cancel_locally(TasksCancelled(self._engine.node.jobs[self._number].id, awaited))
        if sequences := tuple(sequence for sequence in unwanted if sequence not in awaited):
            self._engine.cancel(self._number, sequences)

    def started_tasks(self, *, with_lost: bool = False) -> list[Claim]:
        """Return the tasks that an instance holds and, if `with_lost`, those that may have started and were lost."""
        job = self._engine.node.jobs.get(self._number)
        return [
            claim
            for sequence, claim in self._unfinished.items()
            if job and (flight := job.open_messages.get(sequence))
            if flight.link is not None or (with_lost and sequence in job.maybe_started)
        ]

    def unrepeatable_tasks(self) -> list[Claim]:
        return self.started_tasks(with_lost=True) if self._engine.forbids_repeats(self._number) else []

    def withdraw(self) -> list[Claim]:
        """Stop sending, and give up the tasks that have not started.

        A draining dispatcher calls this. If it started a task on another instance and then exited, the task would run
        twice at once. Pipelines keep sending, because their later stages depend on it.
        """
        job = self._engine.node.jobs.get(self._number)
        if job is None or len(self._route) > 1:
            return []
        job.is_held, started = True, {claim[:2] for claim in self.started_tasks(with_lost=True)}
        unstarted = {sequence: claim for sequence, claim in self._unfinished.items() if claim[:2] not in started}
        if unstarted:
            self._withdrawn.update(unstarted)
            self._engine.cancel(self._number, tuple(unstarted))
        return list(unstarted.values())

    def end(self) -> None:
        self._engine.cancel(self._number)

    # -- JobSink ------------------------------------------------------------------------------------------------------

    def ready(self) -> None:
        self._is_ready = True
        self.error = self.error or dead_end_error(self._route, self._engine.directory.declared)
        if self._engine.reduces(self._number):
            self.error = BadRequest(f"a task cannot use a reduction, which needs a whole job: {self._route[-1]}")
        self._on_ended([])

    def demand(self, count: int, until_bytes: int) -> None:
        """Ignore the engine's request for more messages, because `free_capacity` decides how many tasks to send."""

    def deliver(self, outcomes: Deliver) -> None:
        statuses = outcomes.statuses or [Status.OK] * len(outcomes.sequences)
        form = form_of_results(self._engine.directory, self._route).value
        task_outcomes, successes, size = [], 0, 0
        for sequence, payload, status in zip(outcomes.sequences, outcomes.payloads, statuses, strict=True):
            claim = self._unfinished.pop(sequence)
            self._unfinished_bytes -= len(claim.payload)
            if sequence in self._withdrawn:
                continue
            if status == Status.OK and isinstance(payload, bytes):
                count, result = 1, payload
            elif status == Status.MANY and isinstance(payload, tuple):
                first = payload[0] if len(payload) == 1 else None
                count, result = len(payload), first if isinstance(first, bytes) else msgspec.msgpack.encode(payload)
            else:
                task_outcomes.append(self._outcome_of_failure(claim, sequence, status, payload))
                continue
            task_outcomes.append(TaskOutcome(claim.number, claim.attempts, count, form, result))
            successes, size = successes + 1, size + results_bytes(payload, status)
        self._engine.taken(self._number, len(statuses), successes, size)
        self._measure(len(task_outcomes))
        self._on_ended(task_outcomes)

    def _outcome_of_failure(self, claim: Claim, sequence: int, status: int, payload: Payload) -> TaskOutcome:
        if status == Status.EXPIRED and claim.start_by is not None:
            return failed_outcome(claim, expired_error(claim.id))
        if status == Status.EXPIRED and claim.key is not None:  # see `cancel`
            self._engine.tally.correct(self._number, RouteCounts(expired=-1, cancelled=1))
        if status == Status.FAILED and isinstance(payload, bytes):
            payload = decode_failure(payload)
        error = error_of(sequence, status, payload, self._route)
        error.args = (str(error).replace(f"message {sequence} to ", f"task {claim.id!r} for ", 1),)
        retry = payload.retry if isinstance(payload, Failure) else None
        if retry is not None:
            self._engine.tally.correct(self._number, RouteCounts(failed=-1, redelivered=1))
        return failed_outcome(claim, error)._replace(retry=retry and retry._replace(stage=retry.stage + self._stage))

    def ended(self, error: PalmError | None) -> None:
        self.error = error or JobCancelled("the job that carried the task was cancelled")
        self._engine.close(self._number)
        self._on_ended([])

    def _measure(self, finished: int) -> None:
        now = self.used_at = self._engine.host.now()
        elapsed_s, self._measured_at = (now - self._measured_at) / 1e9, now
        weight = 0.5 ** (elapsed_s / HALF_LIFE_S)
        self._finished = self._finished * weight + finished
        self._busy_s = self._busy_s * weight + max(elapsed_s, 1e-9)


def _can_run(link: Link, function: str) -> bool:
    return link.instance.has_function(function) and not link.draining and not link.cannot_run(function)


def failed_outcome(claim: Claim, error: PalmError) -> TaskOutcome:
    return TaskOutcome(claim.number, claim.attempts, error=error)


def _last_failure(claim: Claim) -> tuple[int, Peer] | None:
    """For a retry, return how often the function has raised, and on which instance it last did."""
    return (claim.failed_tries, Peer(decode_tries(claim.history)[-1].instance)) if claim.failed_tries else None


def _metadata(claim: Claim) -> bytes:
    # A row number alone would repeat in another journal. Concatenating encoded protobuf messages merges their fields.
    origin = f"{claim.number} {claim.enqueued_at}"
    return claim.metadata + encode_task_metadata(id=claim.id, origin=origin, start_by=claim.start_by)


def fate_unknown_error(claim: Claim) -> FateUnknown:
    return FateUnknown(
        f"task {claim.id!r} may or may not have run: its process stopped, and a function on its route is at_most_once"
    )
