"""The work queue of a parallel server's leader: assigns messages to workers, and reassigns them when a worker is lost.

`palm.core.scheduling.balancer` chooses which worker gets each message. Messages with the same route, pipeline stage,
priority and kind of task form a *flow*. A flow control window limits how many messages of the same route, stage,
priority and task may be in progress at each worker. Queued messages are divided equally among the workers, so that the
workers finish at about the same time.

Messages that may have crashed a worker are scheduled separately, by `palm.core.parallel.suspects`. This module does not
deal with connections or elections.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from heapq import heapify, heappop, heappush
from typing import Collection, Iterable, Mapping, NamedTuple, Sequence

from palm.core.delivery.lost_messages import is_poison
from palm.core.message import Batch, Death, Header, JobId, Peer, Recall, Retry, Status, TaskKind
from palm.core.parallel.suspects import Suspects
from palm.core.parallel.work_queue import CONTINUATIONS, Backlog, WorkUnit
from palm.core.parallel.worker_state import Worker
from palm.core.scheduling.balancer import Balancer
from palm.core.scheduling.send_window import Destination, SendWindow

MAX_UNIT_MESSAGES = 512
"""The maximum number of messages in one `WorkUnit`."""

_HOOK_OF_TASK: dict[int, str] = {TaskKind.SCATTER: "scatter", TaskKind.GATHER: "gather"}


class RemovedMessages(NamedTuple):
    """A group of messages that have been removed from the leader's queue and that workers no longer need to process.

    `invoke_id` is the ID of the `Invoke` action with which the messages were queued.
    """

    invoke_id: int
    header: Header
    sequences: list[int]
    attempts: list[int] | None = None
    """The latest attempt number of each at-most-once message. A message's attempt number increases each time a worker
    hands the message back to the leader.
    """


class Assigned(NamedTuple):
    """The assignment of a group of messages (`unit`) to a worker."""

    worker: Peer
    unit: WorkUnit


class LostWork(NamedTuple):
    """The messages that a lost worker was holding, grouped by what happens to them next.

    `dead_lettered` lists the messages that are dead-lettered after too many crashes, each with the workers that died
    while holding it. `unknown_fate` lists the at-most-once messages, which may already have run and cannot be retried.
    `blamed` lists the messages that were requeued with one more worker crash counted against them.
    """

    dead_lettered: list[tuple[RemovedMessages, list[Peer]]]
    unknown_fate: list[RemovedMessages]
    blamed: list[tuple[JobId, int]]


class Dispatch:
    """Queues the messages of a parallel server's leader and assigns them to its workers.

    `slots` maps each function name to the number of messages that a worker needs in order to stay busy. For a function
    that is not listed in `slots`, the number of messages per worker is not limited in this way. `is_concurrent` is true
    if a worker's functions run concurrently and may wait for one another. When functions run concurrently, each
    function may use a worker's whole capacity instead of sharing it.
    """

    def __init__(self, slots: Mapping[str, int] | None = None, *, is_concurrent: bool = False) -> None:
        self.balancer = Balancer(
            lambda header: [self._window(worker, header) for worker in self.workers.values() if not worker.paused]
        )
        self._slots = slots or {}
        self._delayed: list[tuple[int, int, WorkUnit]] = []
        """A heap of the failed messages that are waiting for their retry delay to pass."""
        self._delays = 0
        self.workers: dict[Peer, Worker] = {}
        """Every worker that has asked for work, including the leader itself."""
        self._is_concurrent = is_concurrent
        self._expects_next_task: Peer | None = None
        """The worker that has just split a scatter-gather call into parts, or processed one of those parts. The leader
        prefers to give the next task of a scatter-gather call to the worker that ran the previous one.
        """
        self._queue = Backlog()
        """Waiting messages that are not suspected of crashing a worker."""
        self.suspects = Suspects()
        self._unit_of: dict[Header, dict[int, WorkUnit]] = {}
        """For each unfinished message, the `WorkUnit` that contains it, indexed by message header and sequence
        number.
        """

    @property
    def queued(self) -> int:
        """The number of messages waiting for a worker, not counting those suspected of crashing a worker."""
        return self._queue.count

    @property
    def has_waiting(self) -> bool:
        """Whether any message is waiting to be assigned to a worker."""
        return bool(self._queue.count or self.suspects or self._delayed)

    @property
    def deadline(self) -> int | None:
        """The time at which `rebalance()` and `assign()` must next be called, or None if no timer is needed."""
        deadlines = (self.balancer.deadline, self._delayed[0][0] if self._delayed else None)
        return min((due for due in deadlines if due is not None), default=None)

    @property
    def has_at_most_once(self) -> bool:
        return any(header.at_most_once for header in self._unit_of)

    def rebalance(self, now: int) -> list[tuple[Peer, Recall]]:
        return self.balancer.review(now)

    def _window(self, worker: Worker, header: Header) -> SendWindow:
        slots = self._slots.get(_HOOK_OF_TASK.get(header.task) or header.target.function, 0)
        return worker.window(header, slots, is_concurrent=self._is_concurrent)

    # -- the workers ---------------------------------------------------------------------------------------------------

    def set_credit(self, worker: Peer, credit: int) -> Worker:
        """Add or update a worker. `credit` is the maximum number of messages that the worker accepts at a time."""
        state = self.workers.get(worker) or self.workers.setdefault(worker, Worker(Destination(worker)))
        state.credit = credit
        return state

    def remove_worker(self, worker: Peer, *, died: bool) -> LostWork:
        """Remove a worker and requeue its messages.

        `died` is true if the worker crashed instead of shutting down gracefully. After a crash, each message that the
        worker held is suspected of having caused the crash.
        """
        state = self.workers.pop(worker, None)
        lost = LostWork([], [], [])
        for unit in [] if state is None else list(state.units):
            self._reassign_unit(unit, worker, died, lost)
        return lost

    def _reassign_unit(self, unit: WorkUnit, worker: Peer, died: bool, lost: LostWork) -> None:
        unit_of = self._unit_of[unit.header]
        indices = [i for i, sequence in enumerate(unit.messages.sequences) if unit_of.get(sequence) is unit]
        if not unit.is_wanted:
            self._forget(unit.header, [unit.messages.sequences[i] for i in indices])
        elif unit.header.at_most_once:
            lost.unknown_fate.append(self._end(unit, indices))
        elif not died:
            self._requeue(unit.subset(indices))
        else:
            for i in indices:
                deaths = self.suspects.deaths.setdefault((unit.header, unit.messages.sequences[i]), [])
                deaths.append(worker)
                if is_poison(deaths):
                    lost.dead_lettered.append((self._end(unit, [i]), deaths))
                else:
                    lost.blamed.append((unit.header.job, unit.messages.sequences[i]))
                    self._requeue(unit.subset([i]))

    def _requeue(self, unit: WorkUnit) -> None:
        unit_of = self._unit_of[unit.header]
        unit_of.update((sequence, unit) for sequence in unit.messages.sequences)
        unit.deaths = max(
            len(self.suspects.deaths.get((unit.header, sequence), ())) for sequence in unit.messages.sequences
        )
        if unit.deaths:
            self.suspects.append(unit)
        else:
            self._queue.appendleft(unit)

    def _end(self, unit: WorkUnit, indices: Sequence[int]) -> RemovedMessages:
        attempts = (
            [unit.messages.attempts[i] for i in indices]
            if unit.messages.attempts and unit.header.at_most_once
            else None
        )
        ended = RemovedMessages(unit.invoke_id, unit.header, [unit.messages.sequences[i] for i in indices], attempts)
        self._forget(unit.header, ended.sequences)
        return ended

    # -- messages in --------------------------------------------------------------------------------------------------

    def add(self, invoke_id: int, batch: Batch, expires: int | None) -> None:
        whole = WorkUnit(invoke_id, batch, expires)
        for first in range(0, len(batch), MAX_UNIT_MESSAGES):
            # Splitting a unit copies the remainder, so keep units small.
            indices = range(first, min(len(batch), first + MAX_UNIT_MESSAGES))
            self._add(whole if len(batch) <= MAX_UNIT_MESSAGES else whole.subset(indices), batch)

    def _add(self, unit: WorkUnit, batch: Batch) -> None:
        if batch.header.task not in CONTINUATIONS:
            unit.deaths = len(_dead_workers(batch.header, batch.deaths))
        if unit.deaths:
            self.suspects.append(unit)
        elif batch.header.task == TaskKind.GATHER:
            # A gather task completes its message, so it is queued ahead of the parts of other messages.
            self._queue.appendleft(unit)
        else:
            self._queue.append(unit)
        unit_of = self._unit_of.get(batch.header)
        if unit_of is None:
            unit_of = self._unit_of[batch.header] = {}
        for sequence in unit.messages.sequences:
            unit_of[sequence] = unit
        if batch.deaths:
            self.record_deaths(batch.header, unit.messages.sequences, batch.deaths)

    def record_deaths(self, header: Header, sequences: Iterable[int], deaths: Sequence[Death]) -> None:
        """Record the worker crashes in which, according to the client, these messages were involved. The client may
        know of crashes that happened under an earlier leader.
        """
        unit_of = self._unit_of.get(header, {})
        instances = _dead_workers(header, deaths)
        for sequence in filter(unit_of.__contains__, sequences) if instances else ():
            known = self.suspects.deaths.setdefault((header, sequence), [])
            known += [instance for instance in instances if instance not in known]

    def deaths_of(self, unit: WorkUnit) -> tuple[Death, ...]:
        """Return the workers that crashed while holding the first message of `unit`."""
        workers = self.suspects.deaths.get((unit.header, unit.messages.sequences[0]), ())
        return tuple(Death(unit.header.target.server, worker) for worker in workers)

    def assignments_to_resend(self, header: Header, sequences: Iterable[int], cutoff: int) -> list[Assigned]:
        """Return the assignments to send to workers again, because a client has resent these messages.

        A message that was assigned before the time `cutoff` is sent to the same worker again, since the message or its
        result may have been lost.
        """
        unit_of = self._unit_of.get(header)
        if unit_of is None or header.at_most_once:
            return []
        assigned: list[Assigned] = []
        for sequence in sequences:
            unit = unit_of.get(sequence)
            if unit is not None and unit.worker is not None and unit.assigned_at < cutoff:
                assigned.append(Assigned(unit.worker, unit.subset([unit.messages.sequences.index(sequence)])))
        return assigned

    # -- messages out -------------------------------------------------------------------------------------------------

    def assign(self, now: int) -> tuple[list[Assigned], list[RemovedMessages]]:
        """Assign queued messages to the workers that have spare capacity. Returns the new assignments and the messages
        whose deadline has passed.
        """
        assigned: list[Assigned] = []
        expired: list[RemovedMessages] = []
        workers = {peer: worker for peer, worker in self.workers.items() if worker.credit and not worker.paused}
        while self._delayed and self._delayed[0][0] <= now:
            self._requeue(heappop(self._delayed)[2])
        reserved: set[Peer] = set()
        if self.suspects.deaths:
            reserved = self.suspects.assign(
                workers,
                now,
                others_are_waiting=bool(self.queued),
                assign_unit=partial(self._assign_unit, assigned=assigned, now=now),
                fill=partial(self._fill, assigned=assigned, expired=expired, now=now),
            )
        open_workers = [worker for peer, worker in workers.items() if peer not in reserved]
        shares = {flow: -(-count // max(1, len(workers))) for flow, count in self._queue.counts.items()}
        full_flows: set[int] = set()
        while open_workers and (head := self._next(full_flows)) is not None:
            windows = [self._window(worker, head.header) for worker in open_workers]
            if head.header.task in CONTINUATIONS and head.header.is_call and head.avoid is None:
                preferred = (window for window in windows if window.destination.peer == self._expects_next_task)
                windows = [
                    window for window in preferred if window.free_slots(now) and not window.health.failures
                ] or windows
                self._expects_next_task = None
            chosen = self.balancer.choose(head.header, windows, now, head.avoid)
            if chosen is None:
                full_flows.add(head.flow)
                continue
            self.suspects.must_yield = False
            max_count = min(chosen[1], shares[head.flow])
            self._assign_from(self._queue, head, max_count, chosen[0].destination.peer, assigned, expired, now)
        return assigned, expired

    def _next(self, full_flows: Collection[int]) -> WorkUnit | None:
        """Return the next group of queued messages to assign, skipping the queues listed in `full_flows`.

        In a scatter-gather server, no new message is split while the parts of an earlier message are still waiting for
        a worker.
        """
        heads = self._queue.heads()
        in_progress = {
            (head.header.target, head.header.effective_priority) for head in heads if head.header.task in CONTINUATIONS
        }
        for head in heads:
            header = head.header
            if head.flow not in full_flows and (
                header.task in CONTINUATIONS or (header.target, header.effective_priority) not in in_progress
            ):
                return head
        return None

    def _fill(
        self,
        peer: Peer,
        backlog: Backlog,
        max_count: int,
        assigned: list[Assigned],
        expired: list[RemovedMessages],
        now: int,
    ) -> None:
        """Assign up to `max_count` messages from `backlog` to a worker, without exceeding the worker's flow control
        limits.
        """
        full_flows: set[int] = set()
        while max_count > 0 and (head := backlog.head(full_flows)) is not None:
            capacity = self._window(self.workers[peer], head.header).free_slots(now)
            if capacity:
                max_count -= self._assign_from(backlog, head, min(max_count, capacity), peer, assigned, expired, now)
            else:
                full_flows.add(head.flow)

    def _assign_from(
        self,
        backlog: Backlog,
        head: WorkUnit,
        max_count: int,
        peer: Peer,
        assigned: list[Assigned],
        expired: list[RemovedMessages],
        now: int,
    ) -> int:
        """Assign up to `max_count` messages from the work unit `head` to a worker, and return how many were
        assigned."""
        unit, ended_messages = self._dequeue(backlog, head, max_count, now)
        if ended_messages is not None:
            expired.append(ended_messages)
        if unit is None:
            return 0
        self._assign_unit(peer, unit, assigned, now)
        return unit.unfinished

    def _dequeue(
        self, backlog: Backlog, head: WorkUnit, max_count: int, now: int
    ) -> tuple[WorkUnit | None, RemovedMessages | None]:
        """Remove up to `max_count` messages from `head`, the work unit at the front of a queue. If the deadline of the
        work unit has passed, all of its messages are removed.
        """
        backlog.popleft(head.flow, min(max_count, head.unfinished))
        if head.expires is not None and head.expires <= now:
            return None, self._end(head, range(len(head.messages.sequences)))
        if head.unfinished <= max_count:
            return head, None
        unit_of = self._unit_of[head.header]
        unit, rest = head.subset(range(max_count)), head.subset(range(max_count, head.unfinished))
        unit_of.update((sequence, unit) for sequence in unit.messages.sequences)
        unit_of.update((sequence, rest) for sequence in rest.messages.sequences)
        backlog.put_back(rest)
        return unit, None

    def _assign_unit(self, peer: Peer, unit: WorkUnit, assigned: list[Assigned], now: int) -> None:
        worker = self.workers[peer]
        unit.worker = peer
        unit.assigned_at = now
        worker.record_assigned(unit, self._window(worker, unit.header), now)
        assigned.append(Assigned(peer, unit))

    # -- finished messages --------------------------------------------------------------------------------------------

    def on_answered(
        self,
        worker: Peer,
        header: Header,
        sequences: Sequence[int],
        statuses: Sequence[int] | None = None,
        now: int = 0,
    ) -> list[tuple[int, list[int]]]:
        """Record that a worker has finished these messages.

        Returns indices into `sequences`, grouped by the ID of the `Invoke` action with which each message was queued.
        Messages that have since been reassigned or cancelled are left out of the result.
        """
        unit_of = self._unit_of.get(header)
        state = self.workers.get(worker)
        if unit_of is None:
            return []
        groups: dict[int, list[int]] = {}
        flow, count = None, 0
        for index, sequence in enumerate(sequences):
            unit = unit_of.get(sequence)
            if unit is None or unit.worker != worker:
                continue
            assert state is not None, "a lost worker's units are reassigned"
            del unit_of[sequence]
            unit.unfinished -= 1
            flow, count = unit.flow, count + 1
            if not unit.unfinished:
                del state.units[unit]
            group = groups.get(unit.invoke_id)
            if not unit.is_wanted:
                continue
            if group is None:
                groups[unit.invoke_id] = [index]
            else:
                group.append(index)
        if state is not None and flow is not None:
            state.record_removed(flow, count)
            failed = min(count, statuses.count(Status.FAILED)) if statuses else 0
            ran = count - (statuses.count(Status.EXPIRED) + statuses.count(Status.CANCELLED) if statuses else 0)
            if ran > 0:
                state.destination.windows[flow].record_finished(max(0, ran - failed), failed, now)
            self.balancer.review_soon(now)
            if header.task in (TaskKind.SCATTER, TaskKind.PART) and header.is_call and not failed:
                self._expects_next_task = worker
        if not unit_of:
            del self._unit_of[header]
        if self.suspects.deaths:
            for sequence in sequences:
                if sequence not in unit_of:
                    self.suspects.deaths.pop((header, sequence), None)
        return list(groups.items())

    def requeue_all_of(self, worker: Peer) -> None:
        """Requeue the messages of a worker that has become unable to run its functions. At-most-once messages are not
        requeued, because they may already have started.
        """
        for unit in list(self.workers[worker].units):
            if not unit.header.at_most_once:
                unit_of = self._unit_of[unit.header]
                self.on_undelivered(
                    worker, unit.header, [item for item in unit.messages.sequences if unit_of.get(item) is unit]
                )

    def on_undelivered(self, worker: Peer, header: Header, sequences: Sequence[int], cutoff: int = 0) -> None:
        """Requeue the messages of a batch that could not be delivered to the worker.

        Messages that were first assigned before the time `cutoff` are not requeued, because the undelivered batch was
        only a retransmission and the worker may have the original.
        """
        state = self.workers[worker]
        unit_of = self._unit_of.get(header, {})
        for sequence in reversed(sequences):
            unit = unit_of.get(sequence)
            if unit is not None and unit.worker == worker and (unit.assigned_at >= cutoff or header.at_most_once):
                if unit.is_wanted:
                    self._requeue(unit.subset([unit.messages.sequences.index(sequence)]))
                else:
                    self._forget(header, [sequence])
                unit.unfinished -= 1
                state.record_removed(unit.flow, 1)
                if not unit.unfinished:
                    del state.units[unit]

    def on_handed_back(
        self, worker: Peer, header: Header, sequence: int, attempt: int | None, retry: Retry | None, now: int
    ) -> None:
        """Requeue a message that a worker has handed back, either without starting it or so that it can be retried.

        For an at-most-once message, the attempt number is used to ignore duplicate reports from the worker.
        """
        unit, state = self._unit_of.get(header, {}).get(sequence), self.workers.get(worker)
        if unit is None or state is None or unit.worker != worker or (retry and retry.tries <= unit.messages.tries):
            return
        requeued = unit.subset([unit.messages.sequences.index(sequence)])
        if header.at_most_once:
            sent = 1 if requeued.messages.attempts is None else requeued.messages.attempts[0]
            if attempt not in (None, sent):
                return
            requeued.messages = replace(requeued.messages, attempts=[sent + 1])
        unit.unfinished -= 1
        state.record_removed(unit.flow, 1)
        if not unit.unfinished:
            del state.units[unit]
        window = state.destination.windows[unit.flow]
        self.balancer.review_soon(now)
        if retry is None:
            window.record_rejection(now)
        else:
            window.record_finished(0, 1, now)
        if not unit.is_wanted:
            self._forget(header, [sequence])
        elif retry is None:
            self._requeue(requeued)
        else:
            requeued.messages, requeued.avoid = replace(requeued.messages, tries=retry.tries), worker
            self._unit_of[header][sequence] = requeued
            self._delays += 1
            heappush(self._delayed, (now + retry.delay, self._delays, requeued))

    def drop(self, job: JobId | None = None) -> list[RemovedMessages]:
        """Drop the messages of the job, or all messages if `job` is None."""
        return self._drop(unit for unit in self._units() if job is None or unit.header.job == job)

    def drop_queued(self, job: JobId | None = None, invoke_id: int | None = None) -> list[RemovedMessages]:
        """Remove and return the messages that have not been assigned to a worker yet.

        If `job` is given, only that job's messages are removed. If `invoke_id` is given, only the messages that were
        queued by the `Invoke` action with that ID are removed.
        """
        queued = (unit for unit in self._units() if unit.worker is None)
        units = (unit for unit in queued if job in (None, unit.header.job) and invoke_id in (None, unit.invoke_id))
        return self._drop(unit for unit in units if unit.header.task not in CONTINUATIONS)

    def cancel(self, job: JobId, sequences: Collection[int]) -> tuple[list[RemovedMessages], list[Peer]]:
        """Cancel the given messages of a job. Returns the messages that were cancelled, and the workers that hold any
        of them.
        """
        queued: list[WorkUnit] = []
        ended: list[RemovedMessages] = []
        workers: dict[Peer, None] = {}
        for header in [header for header in self._unit_of if header.job == job]:
            unit_of = self._unit_of[header]
            items = (
                [item for item in unit_of if int(item) in sequences] if header.parts else filter(unit_of.get, sequences)
            )
            units: dict[WorkUnit, list[int]] = {}
            for item in items:
                units.setdefault(unit_of[item], []).append(item)
            for unit, cancelled_items in units.items():
                if not unit.is_wanted:
                    continue
                removed = unit.split([unit.messages.sequences.index(item) for item in cancelled_items])
                unit_of.update((item, removed) for item in cancelled_items)
                ended.append(RemovedMessages(removed.invoke_id, header, cancelled_items))
                if unit.worker is None:
                    queued += [removed] if unit.unfinished else [unit, removed]
                    continue
                workers[unit.worker] = None
                self._keep_unwanted(unit, removed)
        self._drop(queued)
        return ended, list(workers)

    def _keep_unwanted(self, unit: WorkUnit, removed: WorkUnit) -> None:
        assert unit.worker is not None, "unassigned units are dropped instead"
        removed.worker, removed.assigned_at = unit.worker, unit.assigned_at
        removed.discard()
        units = self.workers[unit.worker].units
        units[removed] = None
        if not unit.unfinished:
            del units[unit]

    def withdraw(self, header: Header, sequences: Iterable[int]) -> None:
        """Mark the work units that contain these messages as cancelled.

        A cancelled work unit that is already assigned still counts towards its worker's limit of messages in progress.
        If cancelled messages did not count, a hung worker would keep being sent more work.
        """
        unit_of = self._unit_of.get(header, {})
        units = dict.fromkeys(unit_of[sequence] for sequence in sequences if sequence in unit_of)
        self._drop(unit for unit in units if unit.worker is None)
        for unit in units:
            unit.discard()

    def assigned_elsewhere(self, job: JobId, own_peer: Peer) -> set[int]:
        """Return the sequence numbers of the job's messages that are assigned, wholly or in part, to a worker other
        than `own_peer`.
        """
        units = (unit for peer, worker in self.workers.items() if peer != own_peer for unit in worker.units)
        return {int(item) for unit in units if unit.header.job == job for item in unit.messages.sequences}

    def on_idle(self, worker: Peer, cutoff: int) -> None:
        """Handle a worker's report that it is idle, by forgetting the cancelled messages that were assigned to it
        before the time `cutoff`.
        """
        units = self.workers[worker].units
        self._drop([unit for unit in units if not unit.is_wanted and unit.assigned_at < cutoff])

    def drop_lost_in_transit(self, worker: Peer, cutoff: int) -> list[RemovedMessages]:
        """Give up on the at-most-once messages that were assigned before the time `cutoff` to a worker that now reports
        being idle.

        If a worker is idle although messages are assigned to it, the messages or their results were lost when a
        connection broke. At-most-once messages are never resent, so unless the leader gives up on them, they would
        count as in progress at the worker forever.
        """
        units = self.workers[worker].units
        return self._drop([unit for unit in units if unit.header.at_most_once and unit.assigned_at < cutoff])

    def _units(self) -> list[WorkUnit]:
        assigned = [unit for worker in self.workers.values() for unit in worker.units]
        return [*assigned, *self._queue, *self.suspects, *(unit for _, _, unit in self._delayed)]

    def _drop(self, units: Iterable[WorkUnit]) -> list[RemovedMessages]:
        removed = dict.fromkeys(units)
        ended: list[RemovedMessages] = []
        for unit in removed:
            unit_of = self._unit_of.get(unit.header, {})
            indices = [i for i, sequence in enumerate(unit.messages.sequences) if unit_of.get(sequence) is unit]
            if unit.worker is not None:
                state = self.workers[unit.worker]
                state.record_removed(unit.flow, len(indices))
                state.units.pop(unit, None)
            ended_messages = self._end(unit, indices)
            if unit.is_wanted:
                ended.append(ended_messages)
        if not removed:
            return []
        self._queue.remove(removed)
        self.suspects.remove(removed)
        self._delayed = [entry for entry in self._delayed if entry[2] not in removed]
        heapify(self._delayed)
        return [group for group in ended if group.sequences]

    def _forget(self, header: Header, sequences: Iterable[int]) -> None:
        unit_of = self._unit_of[header]
        for sequence in sequences:
            del unit_of[sequence]
            self.suspects.deaths.pop((header, sequence), None)
        if not unit_of:
            del self._unit_of[header]


def _dead_workers(header: Header, deaths: Sequence[Death]) -> list[Peer]:
    """Return the crashed instances in `deaths` that belong to the server to which the message is addressed.

    Crashes of other servers in the pipeline are not counted, because a single machine failure may take down one
    instance of every server.
    """
    return [death.instance for death in deaths if death.server == header.target.server]
