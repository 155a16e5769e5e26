"""The work queue of a parallel server's leader: tracks which worker has each message, and requeues the message if the
worker returns it or is lost.

`palm.core.parallel.unit_table` stores the messages, and `palm.core.parallel.assigner` chooses their workers. This
module does not deal with connections or elections.
"""

from __future__ import annotations

from itertools import filterfalse
from typing import Collection, Iterable, Mapping, NamedTuple, Sequence

from msgspec import structs

from palm.core.delivery.parts import concatenate_ids
from palm.core.delivery.quarantine import is_poison
from palm.core.message import Batch, Header, JobId, Peer, Retry, Status, TaskKind, partition_messages
from palm.core.node import earliest
from palm.core.parallel.assigner import Assigned, Assigner, Assignments
from palm.core.parallel.unit_table import RemovedMessages, UnitTable
from palm.core.parallel.work_queue import CONTINUATIONS, WorkUnit
from palm.core.parallel.worker_state import Worker
from palm.core.scheduling.send_window import Destination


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
    """Keeps a leader's queue and its records of the workers consistent as messages finish, fail or are cancelled.

    The arguments are passed on to `Assigner`.
    """

    def __init__(
        self, slots: Mapping[str, int] | None = None, *, is_concurrent: bool = False, max_span_ns: int = 0
    ) -> None:
        self.workers: dict[Peer, Worker] = {}
        """Every worker that has asked for work, including the leader itself."""
        self.claims: dict[Header, dict[Peer, set[int]]] = {}
        """The messages that each worker was running for an outgoing leader when it joined this one."""
        self.table = UnitTable()
        self._assigner = Assigner(
            self.table, self.workers, slots or {}, is_concurrent=is_concurrent, max_span_ns=max_span_ns
        )
        self.balancer = self._assigner.balancer
        self.planner = self._assigner.planner

    @property
    def queued(self) -> int:
        """The number of messages waiting for a worker, not counting those suspected of crashing a worker."""
        return self.table.queue.count

    @property
    def has_waiting(self) -> bool:
        """Whether any message is waiting to be assigned to a worker."""
        return bool(self.table.queue.count or self.table.suspects or self.table.delayed)

    @property
    def deadline(self) -> int | None:
        """The time at which `balancer.review()` and `assign()` must next be called, or None if no timer is needed."""
        retry_at = self.table.delayed[0][0] if self.table.delayed else None
        span_at = self._assigner.next_span_at if self.queued else None
        return earliest((self.balancer.deadline, retry_at, span_at))

    @property
    def has_at_most_once(self) -> bool:
        return any(header.at_most_once for header in self.table.unit_of)

    def assign(self, now: int) -> Assignments:
        """Assign queued messages to the workers that have spare capacity."""
        return self._assigner.assign(now)

    def add_with_claims(self, invoke_id: int, batch: Batch, expires: int | None, now: int) -> list[Assigned]:
        """Queue new messages. Those that a worker has claimed need no room there, and are assigned to it at once."""
        result = Assignments([], [])
        for peer, claims in self.claims.get(batch.header, {}).items():
            if peer not in self.workers or self.workers[peer].paused:
                continue
            if indices := [index for index, item in enumerate(batch.sequences) if item in claims]:
                claimed, batch = partition_messages(batch, indices)
                claims.difference_update(claimed.sequences)
                unit = WorkUnit(invoke_id, claimed, expires)
                self.table.index(unit)
                self._assigner.assign_unit(peer, unit, result, now)
        self.table.add(invoke_id, batch, expires, now)
        return result.assigned

    def assignments_to_resend(self, header: Header, sequences: Iterable[int], cutoff: int) -> list[Assigned]:
        """Handle messages that a client has resent: return the existing assignments that the leader must send to its
        workers again.

        A message that was assigned before the time `cutoff` is sent to the same worker again, since the message or its
        result may have been lost.
        """
        unit_of = self.table.unit_of.get(header)
        if unit_of is None or header.at_most_once:
            return []
        assigned: list[Assigned] = []
        for sequence in sequences:
            unit = unit_of.get(sequence)
            if unit is not None and unit.worker is not None and unit.assigned_at < cutoff:
                assigned.append(Assigned(unit.worker, unit.subset([unit.messages.sequences.index(sequence)])))
        return assigned

    def assignments_to_repeat(self, worker: Peer, cutoff: int, now: int) -> list[Assigned]:
        """Return the assignments from before `cutoff` to send again to a worker that reports being idle.

        The messages or their results were lost. A client's resend may never get here, because the lost messages can
        fill the send window of the previous stage. The wait doubles each time, in case the link is only slow.
        """
        state = self.workers[worker]
        old = (unit for unit in state.units if 2 * state.repeated_at - now <= unit.assigned_at < cutoff)
        units = [unit.subset(self.table.unfinished_indices(unit)) for unit in old if unit.is_wanted]
        state.repeated_at = now if units else state.repeated_at
        return [Assigned(worker, unit) for unit in units if not unit.header.at_most_once]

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
        indices = self.table.unfinished_indices(unit)
        if not unit.is_wanted:
            self.table.forget(unit.header, [unit.messages.sequences[i] for i in indices])
        elif unit.header.at_most_once:
            lost.unknown_fate.append(self.table.remove_messages(unit, indices))
        elif not died:
            self.table.requeue(unit.subset(indices))
        else:
            for i in indices:
                deaths = self.table.suspects.record_death(unit.header, unit.messages.sequences[i], worker)
                if is_poison(deaths):
                    lost.dead_lettered.append((self.table.remove_messages(unit, [i]), deaths))
                else:
                    lost.blamed.append((unit.header.job, unit.messages.sequences[i]))
                    self.table.requeue(unit.subset([i]))

    # -- messages that workers finish or return ------------------------------------------------------------------------

    def on_answered(
        self,
        worker: Peer,
        header: Header,
        sequences: Sequence[int],
        statuses: Sequence[int] | None = None,
        now: int = 0,
        application_errors: int = 0,
    ) -> list[tuple[int, Sequence[int]]]:
        """Record that a worker has finished these messages. Its `application_errors` do not count against its health.

        Returns indices into `sequences`, grouped by the ID of the `Invoke` effect with which each message was queued.
        Messages that have since been reassigned or cancelled are left out of the result.
        """
        groups: dict[int, Sequence[int]] = {}
        state, flow, count = self.workers.get(worker), header.flow, 0
        for unit, indices in self.table.pop_answered(worker, header, sequences):
            assert state is not None, "a lost worker's units are reassigned"
            unit.unfinished -= len(indices)
            flow, count = unit.flow, count + len(indices)
            if not unit.unfinished:
                del state.units[unit]
            if unit.is_wanted:
                earlier = groups.get(unit.invoke_id)
                groups[unit.invoke_id] = indices if earlier is None else concatenate_ids(earlier, indices)
        if state is not None and count:
            state.record_removed(flow, count)
            failed = min(count, statuses.count(Status.FAILED) - application_errors) if statuses else 0
            ran = count - (statuses.count(Status.EXPIRED) + statuses.count(Status.CANCELLED) if statuses else 0)
            if ran > 0:
                state.destination.windows[flow].record_finished(max(0, ran - failed), failed, now)
            # An idle worker is no longer blocked, whichever job's message made it return others.
            for window in () if state.destination.in_flight else state.destination.windows.values():
                window.paused_until = 0
            self.balancer.review_soon(now)
            if header.task in (TaskKind.SCATTER, TaskKind.PART) and header.is_call and not failed:
                self._assigner.preferred_worker = worker
        if self.table.suspects.deaths:
            for sequence in filterfalse(self.table.unit_of.get(header, {}).__contains__, sequences):
                self.table.suspects.deaths.pop((header, sequence), None)
        return list(groups.items())

    def on_undelivered(self, worker: Peer, header: Header, sequences: Sequence[int], cutoff: int = 0) -> None:
        """Requeue the messages of a batch that could not be delivered to the worker.

        Messages that were first assigned before the time `cutoff` are not requeued. For those messages, the undelivered
        batch was only a retransmission, and the worker may still have the first copy.
        """
        state = self.workers[worker]
        unit_of = self.table.unit_of.get(header, {})
        for sequence in reversed(sequences):
            unit = unit_of.get(sequence)
            if unit is not None and unit.worker == worker and (unit.assigned_at >= cutoff or header.at_most_once):
                if unit.is_wanted:
                    self.table.requeue(unit.subset([unit.messages.sequences.index(sequence)]))
                else:
                    self.table.forget(header, [sequence])
                state.remove_message(unit)

    def on_handed_back(
        self, worker: Peer, header: Header, sequence: int, attempt: int | None, retry: Retry | None, now: int
    ) -> None:
        """Requeue a message that a worker has returned to the leader. A worker returns a message either because the
        worker has not started it, or because the message needs a retry.

        For an at-most-once message, the attempt number is used to ignore duplicate reports from the worker.
        """
        unit, state = self.table.unit_of.get(header, {}).get(sequence), self.workers.get(worker)
        if unit is None or state is None or unit.worker != worker or (retry and retry.tries <= unit.messages.tries):
            return
        requeued = unit.subset([unit.messages.sequences.index(sequence)])
        if header.at_most_once:
            sent = 1 if requeued.messages.attempts is None else requeued.messages.attempts[0]
            if attempt not in (None, sent):
                return
            requeued.messages = structs.replace(requeued.messages, attempts=[sent + 1])
        state.remove_message(unit)
        window = state.destination.windows[unit.flow]
        self.balancer.review_soon(now)
        if retry is None:
            window.record_rejection(now)
        elif retry.is_answer:
            window.record_finished(1, 0, now)
        else:
            window.record_finished(0, 1, now)
        if not unit.is_wanted:
            self.table.forget(header, [sequence])
        elif retry is None:
            self.table.requeue(requeued)
        else:
            requeued.messages, requeued.avoid = structs.replace(requeued.messages, tries=retry.tries), worker
            self.table.requeue_at(requeued, now + retry.delay)

    # -- messages that are no longer needed ----------------------------------------------------------------------------

    def drop(self, job: JobId | None = None) -> list[RemovedMessages]:
        """Drop the messages of the job, or all messages if `job` is None."""
        return self._drop(unit for unit in self._units() if job is None or unit.header.job == job)

    def drop_queued(self, job: JobId | None = None, invoke_id: int | None = None) -> list[RemovedMessages]:
        """Remove and return the messages that have not been assigned to a worker yet.

        If `job` is given, only that job's messages are removed. If `invoke_id` is given, only the messages that were
        queued by the `Invoke` effect with that ID are removed.
        """
        queued = (unit for unit in self._units() if unit.worker is None)
        units = (unit for unit in queued if job in (None, unit.header.job) and invoke_id in (None, unit.invoke_id))
        return self._drop(unit for unit in units if unit.header.task not in CONTINUATIONS)

    def cancel(self, job: JobId, sequences: Collection[int]) -> tuple[list[RemovedMessages], list[Peer]]:
        """Cancel the given messages of a job. Returns the messages that were cancelled, and the workers that hold any
        of them.
        """
        ended: list[RemovedMessages] = []
        workers: dict[Peer, None] = {}
        for header in [header for header in self.table.unit_of if header.job == job]:
            unit_of = self.table.unit_of[header]
            items = [item for item in unit_of if int(item) in sequences] if header.parts else sequences
            for unit in self.withdraw(header, items):
                ended.append(RemovedMessages(unit.invoke_id, header, list(unit.messages.sequences)))
                if unit.worker is not None:
                    workers[unit.worker] = None
        return ended, list(workers)

    def withdraw(self, header: Header, items: Iterable[int]) -> list[WorkUnit]:
        """Cancel these messages, and return them in work units of their own.

        A cancelled message that is already assigned still counts towards its worker's limit of messages in progress.
        If cancelled messages did not count, a hung worker would keep being sent more work.
        """
        unit_of = self.table.unit_of.get(header, {})
        items_by_unit: dict[WorkUnit, set[int]] = {}
        for item in filter(unit_of.__contains__, items):
            items_by_unit.setdefault(unit_of[item], set()).add(item)
        queued: list[WorkUnit] = []
        withdrawn: list[WorkUnit] = []
        for unit, cancelled in items_by_unit.items():
            if not unit.is_wanted:
                continue
            removed = unit.split([i for i, item in enumerate(unit.messages.sequences) if item in cancelled])
            self.table.index(removed)
            withdrawn.append(removed)
            if unit.worker is None:
                queued += [removed] if unit.unfinished else [unit, removed]
            else:
                self._keep_unwanted(unit, removed)
        self._drop(queued)
        return withdrawn

    def _keep_unwanted(self, unit: WorkUnit, removed: WorkUnit) -> None:
        assert unit.worker is not None, "unassigned units are dropped instead"
        removed.worker, removed.assigned_at = unit.worker, unit.assigned_at
        removed.discard()
        units = self.workers[unit.worker].units
        units[removed] = None
        if not unit.unfinished:
            del units[unit]

    def assigned_elsewhere(self, job: JobId, own_peer: Peer) -> set[int]:
        """Return the sequence numbers of the job's messages that are assigned, wholly or in part, to a worker other
        than `own_peer`.
        """
        units = (unit for peer, worker in self.workers.items() if peer != own_peer for unit in worker.units)
        return {int(item) for unit in units if unit.header.job == job for item in unit.messages.sequences}

    def drop_obsolete(self, worker: Peer, cutoff: int) -> list[RemovedMessages]:
        """Give up on the cancelled and expired messages that were assigned to the worker before the time `cutoff`.

        Nobody resends such a message. If it was lost, it would fill the window of a worker that is never idle.
        """
        old = (unit for unit in self.workers[worker].units if unit.assigned_at < cutoff)
        return self._drop([unit for unit in old if not unit.is_wanted or (unit.expires or cutoff) < cutoff])

    def drop_lost_in_transit(self, worker: Peer, cutoff: int) -> list[RemovedMessages]:
        """Handle a worker's report that it is idle: give up on the at-most-once messages that were assigned to the
        worker before the time `cutoff`.

        If a worker is idle although messages are assigned to it, the messages or their results were lost when a
        connection broke. At-most-once messages are never resent. If the leader did not give up on the lost messages, it
        would count them as in progress at the worker forever.
        """
        units = self.workers[worker].units
        return self._drop([unit for unit in units if unit.header.at_most_once and unit.assigned_at < cutoff])

    def _units(self) -> list[WorkUnit]:
        assigned = [unit for worker in self.workers.values() for unit in worker.units]
        return [*assigned, *self.table.waiting_units()]

    def _drop(self, units: Iterable[WorkUnit]) -> list[RemovedMessages]:
        removed = dict.fromkeys(units)
        ended: list[RemovedMessages] = []
        for unit in removed:
            indices = self.table.unfinished_indices(unit)
            if unit.worker is not None:
                state = self.workers[unit.worker]
                state.record_removed(unit.flow, len(indices))
                state.units.pop(unit, None)
            ended_messages = self.table.remove_messages(unit, indices)
            if unit.is_wanted:
                ended.append(ended_messages)
        if removed:
            self.table.remove_waiting(removed)
        return [group for group in ended if group.sequences]
