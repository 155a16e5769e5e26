"""What an instance does as the leader: it knows its workers, and hands out messages to them.

Workers are the instances of the same server that have asked for work; the registry says which of them live. Without
workers the leader runs messages itself. A silent worker gets nothing new, and its messages go to others once the
registry says that it is gone. `ServerNode` handles the outcomes of messages.
"""

from __future__ import annotations

from typing import Collection, Mapping, NamedTuple, Sequence

from palm.core.effect import Effect, Invoke, Send, SendControl
from palm.core.event import Finished
from palm.core.message import (
    Batch,
    Failure,
    Has,
    Header,
    JobId,
    Leg,
    Payload,
    Peer,
    Pull,
    Recall,
    Retry,
    Role,
    Status,
    column,
)
from palm.core.parallel.dispatch import AdmissionEnded, Assigned, Dispatch, LostPieces
from palm.core.parallel.scatter import Scatter, Turn
from palm.core.parallel.worker_state import Worker
from palm.core.peers.links import HEARTBEAT_INTERVAL_NS, SUSPECT_AFTER_NS
from palm.core.server.in_flight import withdrawals

REPEAT_AFTER_NS = 2_000_000_000
"""When a client sends a message again, it is sent to its worker again if the worker has had it for this long (ns)."""

LOST_IN_TRANSIT_AFTER_NS = 20_000_000_000
"""An at-most-once message counts as lost if its worker is idle this long (ns) after it was sent there. A large payload
may need many seconds to arrive."""

WORKER_WAIT_NS = 3_000_000_000
"""A new leader waits this long (ns) for a worker that is registered before it runs messages itself, so that a message
that kills workers does not kill the leader, too."""

SUSPECT_WORKER_WAIT_NS = 10_000_000_000
"""A leader without workers waits this long (ns) for one before it runs suspects itself: one of them may have killed the
last worker."""

WORKER_LOST_AFTER_NS = 5_000_000_000
"""While the registry is away, a worker that is silent for this long (ns) is lost. As long as a lease."""


class PieceOutcome(NamedTuple):
    """How messages of one `Invoke` of the server node ended, if not with a result."""

    ticket: int
    header: Header
    sequences: list[int]
    payloads: list[Payload]
    status: Status

    def event(self) -> Finished:
        return Finished(self.ticket, self.sequences, self.payloads, [self.status] * len(self.sequences))


class Lead:
    """One term of this instance as the leader. `me` is its own peer id, under which it works for itself. `scatter`:
    messages are split into parts and gathered again. `ticket`: the first ticket of what it runs itself; they count
    down, and are below all earlier ones. `beside` and `slots` are those of `Dispatch`."""

    def __init__(
        self,
        me: Peer,
        term: int,
        credit: int,
        now: int,
        scatter: Scatter | None = None,
        *,
        ticket: int = -1,
        expects: bool = False,
        beside: bool = False,
        slots: Mapping[str, int] | None = None,
    ) -> None:
        self.term = term
        self.dispatch = Dispatch(slots, beside=beside)
        self.scatter = scatter
        self.stale = 0
        """Answers that no message of this term waited for."""
        self._me = me
        self._heard_at: dict[Peer, int] = {}
        """The workers, each with the time when it was last heard. Empty: the leader works itself."""
        self._beat_at = now + HEARTBEAT_INTERVAL_NS
        """When silent workers are looked for next."""
        # From then on it runs suspects itself, while it is alone. At once where there is nobody else.
        self._lonely_at = now + SUSPECT_WORKER_WAIT_NS if expects else now
        self._own_credit = credit
        self._expects_until: int | None = None
        """Until then, the leader waits for a registered worker before it works itself; None: it does not wait."""
        self.next_ticket = ticket
        # What the leader itself runs: by ticket, the header and how many are left of it.
        self._local: dict[int, tuple[Header, int]] = {}
        self._legs: dict[Header, Header] = {}
        """The headers of clients, each with the header under which its messages go to workers."""
        self._work_alone(now)
        self._own.is_paced = True
        if expects:
            self.expect(now)

    @property
    def deadline(self) -> int:
        dues = (self._beat_at, self.dispatch.deadline, None if self.scatter is None else self.scatter.deadline)
        return min(due for due in dues if due is not None)

    @property
    def role(self) -> Role:
        return "leader" if self._heard_at else "alone"

    # -- the workers ---------------------------------------------------------------------------------------------------

    def heard(self, peer: Peer, now: int) -> None:
        if peer in self._heard_at:
            self._heard_at[peer] = now
            self.dispatch.workers[peer].paused = False

    def wants(self, peer: Peer, pull: Pull, now: int, *, is_paced: bool = False) -> list[Finished]:
        """A worker says how many messages it may have, and how many it has. Returns those that turn out to be lost."""
        if pull.unable:
            self._is_unable(peer, now, is_paced=is_paced)
            return []
        self._heard_at[peer] = now
        self._expects_until = None
        worker = self.dispatch.wants(peer, pull.credit)
        worker.paused, worker.is_paced, worker.destination.trip = False, is_paced, pull.trip_us * 1_000
        self.dispatch.wants(self._me, 0)
        if pull.has:
            return []
        self.dispatch.is_idle(peer, now - REPEAT_AFTER_NS)
        lost = self.dispatch.lost_in_transit(peer, now - LOST_IN_TRANSIT_AFTER_NS)
        return self._over([_unknown_fate(ended, "it or its answer was lost in transit") for ended in lost], now)

    def _is_unable(self, peer: Peer, now: int, *, is_paced: bool) -> None:
        """Go on as if the worker were not there. A paced one returns what it has not started by itself."""
        self.dispatch.wants(peer, 0)
        if not is_paced:
            self.dispatch.take_back(peer)
        if self._heard_at.pop(peer, None) is not None and not self._heard_at:
            self._work_alone(now)

    def lost(
        self, peer: Peer, now: int, *, died: bool, proven: bool = False
    ) -> tuple[list[Finished], list[tuple[JobId, int]]]:
        """The registry says that a worker is gone. Returns the messages that have ended, and those that others run now
        and that count one more death."""
        heard_at = self._heard_at.pop(peer, 0)
        if peer not in self.dispatch.workers:
            return [], []
        # One that was heard a moment ago has lost its lease, not its life: nothing speaks against what it had. Unless
        # its host says that it died.
        lost = self.dispatch.lost(peer, died=died and (proven or now - heard_at > 2 * HEARTBEAT_INTERVAL_NS))
        if not self._heard_at:
            self._lonely_at = now + SUSPECT_WORKER_WAIT_NS
            self._work_alone(now)
        return self._over(_outcomes_of(lost), now), lost.marked

    def silent(self, now: int) -> list[Peer]:
        """The workers that have been silent for as long as a lease."""
        return [peer for peer, heard_at in self._heard_at.items() if now - heard_at > WORKER_LOST_AFTER_NS]

    def want(self, credit: int) -> None:
        """How much the leader itself can run while it has no workers."""
        self._own_credit = credit
        if not self._heard_at and self._expects_until is None:
            self.dispatch.wants(self._me, credit)

    def expect(self, now: int) -> None:
        """A worker is registered: wait for it. Otherwise a message that kills whoever runs it would kill one new leader
        after another."""
        if not self._heard_at:
            self._expects_until = now + WORKER_WAIT_NS
            self.dispatch.wants(self._me, 0)

    def _work_alone(self, now: int) -> None:
        self.dispatch.wants(self._me, self._own_credit)
        self._own.takes_suspects = now >= self._lonely_at

    def tick(self, now: int) -> list[Finished]:
        """Pause workers that have fallen silent, and end what is overdue."""
        if now >= self._beat_at:
            self._look(now)
        return [] if self.scatter is None else self._follow(self.scatter.overdue(now))

    def _look(self, now: int) -> None:
        # Several beats late (a stopped process): the silence of that time is ours.
        overslept = now - self._beat_at > HEARTBEAT_INTERVAL_NS
        self._beat_at = now + HEARTBEAT_INTERVAL_NS
        for peer, heard_at in self._heard_at.items():
            if overslept:
                self._heard_at[peer] = max(heard_at, now - HEARTBEAT_INTERVAL_NS)
            else:
                self.dispatch.workers[peer].paused = now - heard_at > SUSPECT_AFTER_NS
        if self._expects_until is not None and now >= self._expects_until:
            self._expects_until = None
            self.dispatch.wants(self._me, self._own_credit)
        self._own.takes_suspects = not self._heard_at and now >= self._lonely_at

    @property
    def _own(self) -> Worker:
        return self.dispatch.workers[self._me]

    # -- work ---------------------------------------------------------------------------------------------------------

    def take(self, invoke: Invoke) -> None:
        """Queue messages for the workers."""
        todo = (invoke.ticket, invoke.batch, invoke.expires) if self.scatter is None else self.scatter.begin(invoke)
        self.dispatch.add(*todo)

    def hand_out(self, now: int) -> tuple[list[Effect], list[Finished]]:
        """Give messages to workers that have room, and end those that have expired."""
        if not self.dispatch.waiting:
            return [], []
        given, expired = self.dispatch.assign(now)
        return self._effects(given, now), self._over([_outcome(ended, Status.EXPIRED) for ended in expired], now)

    def review(self, now: int) -> list[Effect]:
        """Recall the messages that another worker could start sooner."""
        return [effect for worker, recall in self.dispatch.review(now) for effect in self._recall(worker, recall)]

    def recall_all(self) -> list[Effect]:
        workers = (peer for peer, worker in self.dispatch.workers.items() if worker.has and worker.is_paced)
        return [effect for peer in workers for effect in self._recall(peer, Recall(0))]

    def recall_own(self) -> list[Effect]:
        return self._recall(self._me, Recall(0))

    def _recall(self, worker: Peer, recall: Recall) -> list[Effect]:
        if worker != self._me:
            return [SendControl(worker, recall)]
        own = ((ticket, left) for ticket, (header, left) in self._local.items() if recall.flow in (0, header.flow))
        return list(withdrawals(own, recall))

    def heard_of(self, batch: Batch) -> None:
        """A client has sent these messages again, and names the instances that died with them."""
        if self.scatter is None:
            self.dispatch.heard_of(batch.header, batch.sequences, batch.deaths)
            return
        for task, items in self.scatter.heard_of(batch.header, batch.sequences, batch.deaths):
            self.dispatch.heard_of(task, items, batch.deaths)

    def repeat(self, header: Header, sequences: Sequence[int], now: int) -> list[Effect]:
        """A client asks again for messages that workers have."""
        tasks = [(header, sequences)] if self.scatter is None else self.scatter.tasks_of(header, sequences)
        given = [one for task, items in tasks for one in self.dispatch.repeat(task, items, now - REPEAT_AFTER_NS)]
        return self._effects(given, now, again=True)

    def at_hand(self, client: Peer, has: Has) -> Has:
        """Without the messages that workers have: only the worker knows whether it still has one."""
        away = self.dispatch.away(JobId(client, has.incarnation, has.number), self._me)
        return has._replace(sequences=tuple(sequence for sequence in has.sequences if sequence not in away))

    def _effects(self, given: list[Assigned], now: int, again: bool = False) -> list[Effect]:
        effects: list[Effect] = []
        for worker, piece in given:
            batch = piece.batch(now)
            header = batch.header
            leg = self._legs.get(header)
            if leg is None:
                leg = self._legs[header] = header.on(Leg.TO_WORKER, self.term)
            batch.header = leg
            if worker != self._me:
                effects.append(Send(worker, batch))
            elif not again:  # what is here cannot be lost on the way
                self._local[self.next_ticket] = (header, len(batch))
                effects.append(Invoke(self.next_ticket, batch, piece.expires, returnable=True))
                self.next_ticket -= 1
        return effects

    def returned(self, worker: Peer, batch: Batch, now: int) -> None:
        """The batch did not reach the worker. Others may have its messages, and the worker gets nothing until it is
        heard again.

        If the worker had been sent a message before, that first copy may have killed it: such a message stays with the
        worker until it counts as lost.
        """
        state = self.dispatch.workers.get(worker)
        if state is not None:
            state.paused = True
            self.dispatch.returned(worker, batch.header.on(Leg.NONE, 0), batch.sequences, now - REPEAT_AFTER_NS)

    def answered(self, worker: Peer, batch: Batch, now: int) -> list[Finished]:
        """A worker's answers, as events for the server node."""
        header = batch.header.on(Leg.NONE, 0)
        payloads = batch.payloads
        if batch.delay:
            payloads = [Retry(batch.tries, batch.delay)] * len(batch)
        return self._answered(
            worker, header, batch.sequences, payloads, batch.statuses, now, batch.attempts or [1] * len(batch)
        )

    def worked(self, event: Finished, now: int) -> list[Finished]:
        """The leader itself has finished messages, or has not begun them. Returns events for the server node. Messages
        of an earlier term are ignored."""
        known = self._local.pop(event.ticket, None)
        if known is None:
            return []
        header, left = known
        if left > len(event.sequences):
            self._local[event.ticket] = (header, left - len(event.sequences))
        return self._answered(self._me, header, event.sequences, event.payloads, event.statuses, now)

    def _answered(
        self,
        worker: Peer,
        header: Header,
        sequences: Sequence[int],
        payloads: list[Payload],
        statuses: list[int] | None,
        now: int,
        attempts: Sequence[int] | None = None,
    ) -> list[Finished]:
        if statuses is not None and Status.BUSY in statuses:
            for index in reversed(range(len(statuses))):
                if statuses[index] == Status.BUSY:
                    payload, attempt = payloads[index], None if attempts is None else attempts[index]
                    retry = payload if isinstance(payload, Retry) else None
                    self.dispatch.refused(worker, header, sequences[index], attempt, retry, now)
            kept = [index for index, status in enumerate(statuses) if status != Status.BUSY]
            sequences, payloads, statuses = column(sequences, kept), column(payloads, kept), column(statuses, kept)
        events: list[Finished] = []
        self.stale += len(sequences)
        for ticket, indices in self.dispatch.answered(worker, header, sequences, statuses, now):
            self.stale -= len(indices)
            if len(indices) == len(sequences):
                events = [Finished(ticket, sequences, payloads, statuses)]
                break
            events.append(
                Finished(
                    ticket,
                    [sequences[i] for i in indices],
                    [payloads[i] for i in indices],
                    None if statuses is None else [statuses[i] for i in indices],
                )
            )
        return [one for event in events for one in self._ended(header, event, now)]

    # -- messages that end --------------------------------------------------------------------------------------------

    def _over(self, outcomes: list[PieceOutcome], now: int) -> list[Finished]:
        return [one for outcome in outcomes for one in self._ended(outcome.header, outcome.event(), now)]

    def _ended(self, header: Header, event: Finished, now: int) -> list[Finished]:
        """Events for the server node when workers are done with these tasks."""
        if self.scatter is None:
            return [event]
        return self._follow(self.scatter.over(header, event.sequences, event.payloads, event.statuses, now))

    def _follow(self, turn: Turn) -> list[Finished]:
        self.stale += turn.late
        for header, items in turn.needless:
            self.dispatch.withdraw(header, items)
        for todo in turn.todo:
            self.dispatch.add(*todo)
        return turn.ended

    def drop(self, job: JobId) -> list[Finished]:
        """The job is over."""
        for header in [header for header in self._legs if header.job == job]:
            del self._legs[header]
        dropped = self.dispatch.drop(job)
        gone = dropped if self.scatter is None else self.scatter.drop(job)
        return [_outcome(ended, Status.CANCELLED).event() for ended in gone]

    def cancel(self, job: JobId, sequences: Collection[int]) -> tuple[list[Finished], list[Peer]]:
        """The client waits for these messages no longer. Returns how they ended, and the workers that have some of
        them."""
        dropped, workers = self.dispatch.cancel(job, sequences)
        gone = dropped if self.scatter is None else self.scatter.drop(job, sequences)
        over = [_outcome(ended, Status.CANCELLED).event() for ended in gone]
        return over, [worker for worker in workers if worker != self._me]

    def give_back(self, job: JobId | None = None, ticket: int | None = None) -> list[AdmissionEnded]:
        """Forget the messages that no worker has: all of them, or those of one job or admission."""
        ended = self.dispatch.drop_queued(job, ticket) if self.dispatch.waiting else []
        if self.scatter is not None:
            for one in ended:
                self.scatter.abandon(one.header, one.sequences)
        return ended

    def give_up(self) -> list[AdmissionEnded]:
        """Forget all messages."""
        dropped = self.dispatch.drop()
        return dropped if self.scatter is None else self.scatter.drop()


def _outcome(ended: AdmissionEnded, status: Status) -> PieceOutcome:
    return PieceOutcome(ended.ticket, ended.header, ended.sequences, [b""] * len(ended.sequences), status)


def _outcomes_of(lost: LostPieces) -> list[PieceOutcome]:
    outcomes = []
    for ended, deaths in lost.dead:
        server = ended.header.target.server
        text = f"{len(deaths)} instances of {server} died while they had this message: {', '.join(deaths)}"
        failure = _failure(ended, text, deaths[-1], len(deaths))
        outcomes.append(PieceOutcome(ended.ticket, ended.header, ended.sequences, [failure], Status.DEAD_LETTERED))
    return outcomes + [_unknown_fate(ended, "its worker was lost") for ended in lost.unknown]


def _unknown_fate(ended: AdmissionEnded, cause: str) -> PieceOutcome:
    failure = _failure(ended, f"{cause}, and it must not run twice: it may or may not have run", "", 1)
    payloads: list[Payload] = [failure] * len(ended.sequences)
    return PieceOutcome(ended.ticket, ended.header, ended.sequences, payloads, Status.UNKNOWN_FATE)


def _failure(ended: AdmissionEnded, text: str, instance: str, attempt: int) -> Failure:
    stage = ended.header.target
    return Failure("WORKER_LOST", "WorkerLost", text, "", stage.server, stage.function, instance, attempt)
