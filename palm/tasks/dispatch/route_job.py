"""`RouteJob`, which checks a route and sends claims along it through a client. It runs on the client's thread."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Callable, Collection, Sequence

import msgspec

from palm.core.effect import Deliver
from palm.core.event import JobSpec
from palm.core.kinds import kind_named
from palm.core.message import Payload, Peer, Status, results_bytes
from palm.core.peers.link import Link
from palm.core.route import Branching, Route, Stage
from palm.errors import BadRequest, HandlerFailed, JobCancelled, PalmError
from palm.messaging.payloads import form_of_results
from palm.payloads.declared import StringForm, convert
from palm.runtime.client.engine import ClientEngine
from palm.tasks.checks import dead_end_error
from palm.tasks.dispatch.outcomes import (
    Claim,
    ClaimId,
    Failed,
    Finished,
    Outcome,
    Released,
    Unstarted,
    outcome_of_failure,
)
from palm.tasks.dispatch.pace import Pace
from palm.tasks.records import Lane
from palm.wire.metadata import encode_task_metadata

SEND_NS = 1_000_000_000
"""How long a claim may wait for an instance to accept it, before it is undone."""


@dataclass(eq=False)
class _Sent:
    """A claim, with the outcomes of its messages. It has several if its task was split."""

    claim: Claim
    sequences: range
    peer: Peer | None
    ended: dict[int, tuple[int, Payload]] = field(default_factory=dict)


class RouteJob:
    """A job for the stages `route`, the first of which is that of `lane`. The client never sends a message twice.

    `on_ended` receives the outcomes of claims. It gets an empty list when the job becomes ready or fails.
    """

    def __init__(
        self, engine: ClientEngine, lane: Lane, route: Route, on_ended: Callable[[list[Outcome]], None]
    ) -> None:
        self.route = route
        self.is_ready = False
        self.error: PalmError | None = None
        """The reason why the route cannot run, if any."""
        self.pace = Pace()
        self.opened_at = engine.host.now()
        self._engine = engine
        self._lane = lane
        self._on_ended = on_ended
        self._sent: dict[int, _Sent] = {}
        """The unfinished claims, by the sequence numbers of their unfinished messages."""
        self._next_sequence = 0
        self._number = engine.new_number()
        spec = JobSpec(
            route=route,
            # The dispatcher limits what it claims, so the job's window must never hold a message back.
            window=1 << 24,
            window_bytes=1 << 62,
            at_most_once=True,
            is_hidden=True,
            priority=lane.queue.priority,
            metadata=encode_task_metadata(stored_stages=_resumable_stages(lane, route)),
        )
        engine.open(self._number, self, spec)

    @property
    def claims(self) -> list[Claim]:
        return [sent.claim for sent in self._unfinished()]

    @property
    def lacks_function(self) -> bool:
        """Whether a server on the route is running, but none of its instances has the function."""
        for stage in self.route:
            links = self.links(stage)
            if links and not any(link.instance.has_function(stage.function) for link in links):
                return True
        return False

    def links(self, stage: Stage) -> list[Link]:
        return [link for link in self._engine.node.instances() if link.instance.server == stage.server]

    def has_once(self, stages: Collection[Stage]) -> bool:
        """Whether one of these stages is at-most-once."""
        for stage in stages:
            for link in self.links(stage):
                if stage.function in link.instance.once:
                    return True
        return False

    def limited_stage(self, stages: Collection[Stage]) -> Stage | None:
        """Return the first of these stages that has a `limit`."""
        return next(
            (one for one in stages if any(one.function in link.instance.limited for link in self.links(one))), None
        )

    def paced_stage(self, stages: Collection[Stage]) -> Stage | None:
        """Return the first of these stages that has a `key_rate`."""
        return next(
            (one for one in stages if any(one.function in link.instance.paced for link in self.links(one))), None
        )

    def count_sent_to(self, peer: Peer) -> int:
        return sum(sent.peer == peer for sent in self._sent.values())

    def send(self, claims: Sequence[Claim], link: Link | None) -> None:
        """Send claims, over `link` if it is given."""
        engine = self._engine
        first = self._next_sequence
        # The input of a later stage is an earlier one's result, which needs no conversion.
        form = StringForm.OTHER
        if not self._lane.stage:
            form = engine.directory.declared(self.route[0]).argument
        self.pace.add(len(claims), engine.host.now())
        engine.node.jobs[self._number].preferred_link = link
        peer = link.instance.peer if link else None
        for claim in claims:
            self._send_claim(claim, form, peer)
        sequences = range(first, self._next_sequence)
        engine.host.call_at(engine.host.now() + SEND_NS, lambda: self.undo_unsent(sequences))

    def _send_claim(self, claim: Claim, form: StringForm, peer: Peer | None) -> None:
        """Send one message for the claim, or one for each part if its task was split."""
        if self._lane.is_split:
            payloads = msgspec.msgpack.decode(claim.payload)
            metadata = [self._metadata_for(claim, part) for part in range(len(payloads))]
        else:
            payloads = [convert(claim.payload, StringForm(claim.form), form)]
            metadata = [self._metadata_for(claim, None)]
        sequences = range(self._next_sequence, self._next_sequence + len(payloads))
        self._next_sequence = sequences.stop
        sent = _Sent(claim, sequences, peer)
        for sequence in sequences:
            self._sent[sequence] = sent
        self._engine.offer(self._number, payloads, metadata=metadata, tries=claim.failed_tries)

    def _metadata_for(self, claim: Claim, part: int | None) -> bytes:
        lane = self._lane
        origin = claim.origin
        if lane.stage + len(self.route) != len(lane.queue.route):
            # The store tells the increments of two stages apart by the rest of their route, which a section lacks.
            origin += f" {lane.stage}"
        id = claim.id if part is None else f"{claim.id}#{part}"
        # Concatenating encoded protobuf messages merges their fields, and the later value wins.
        return claim.message_metadata() + encode_task_metadata(
            id=id, origin=origin, start_by=claim.start_by, first_stage=lane.stage, part=part
        )

    def undo_unsent(self, sequences: Collection[int] | None = None) -> None:
        """Undo the claims, among those with these messages, that no instance has accepted."""
        job = self._engine.node.jobs.get(self._number)
        if job is None:
            return

        def is_unsent(sequence: int) -> bool:
            return job.open_messages[sequence].link is None and sequence not in job.maybe_started

        unsent = []
        for sent in self._unfinished(sequences):
            # A claim can be undone only as a whole, so one part that may have run rules it out.
            if not sent.ended and all(map(is_unsent, sent.sequences)):
                unsent.append(sent)
        self._cancel(unsent, Unstarted)

    def revoke(self, claims: Collection[ClaimId]) -> None:
        """Cancel these claims. A cancelled message has no reply, and only a reply shows that a key is free. A task with
        a key and one stage to go is therefore left to finish.
        """
        self.undo_unsent([sequence for sequence, sent in self._sent.items() if sent.claim.claim_id in claims])
        to_cancel = []
        for sent in self._unfinished():
            must_finish = sent.claim.key is not None and len(self.route) == 1
            if sent.claim.claim_id in claims and not must_finish:
                to_cancel.append(sent)
        self._cancel(to_cancel, Released)

    def _unfinished(self, sequences: Collection[int] | None = None) -> list[_Sent]:
        """List each unfinished claim once, or only those with one of these messages."""
        if sequences is None:
            sequences = self._sent
        found = [self._sent[sequence] for sequence in sequences if sequence in self._sent]
        return list(dict.fromkeys(found))

    def _cancel(self, claims: Sequence[_Sent], outcome: Callable[[Claim], Outcome]) -> None:
        if not claims:
            return
        open_sequences = []
        for sent in claims:
            for sequence in sent.sequences:
                if sequence in self._sent:  # other parts may have ended already
                    del self._sent[sequence]
                    open_sequences.append(sequence)
        self.pace.remove(len(claims), 0, self._engine.host.now())
        self._engine.cancel(self._number, tuple(open_sequences))
        self._on_ended([outcome(sent.claim) for sent in claims])

    def end(self) -> None:
        self._engine.cancel(self._number)

    def _outcome_of(self, sent: _Sent) -> Outcome:
        """Join the results of a claim's messages in order. The first that has failed decides for all."""
        is_once = self.has_once(self.route)
        results: list[bytes] = []
        for _, (status, payload) in sorted(sent.ended.items()):
            if status == Status.OK and isinstance(payload, bytes):
                results.append(payload)
            elif status == Status.MANY and isinstance(payload, tuple):
                results += payload  # type: ignore[arg-type]  # a client has `Results`
            else:
                outcome = outcome_of_failure(sent.claim, status, payload, self.route, is_once=is_once)
                if isinstance(outcome, Failed):
                    return self._with_stage(outcome, sent)
                return outcome
        form = form_of_results(self._engine.directory, self.route).value
        next_stage = self._lane.stage + len(self.route)
        return Finished(sent.claim, results, form, next_stage, is_once)

    def _with_stage(self, failed: Failed, sent: _Sent) -> Failed:
        """Add what follows from the stage that raised: where to retry, and whether an at-most-once stage is over."""
        retry = failed.retry
        if retry is not None:
            # The server has counted from the start of this job's route, and the journal counts from the task's.
            retry = retry._replace(stage=retry.stage + self._lane.stage)
        finished = self._finished_stages(failed.error, sent)
        return failed._replace(retry=retry, is_past_once=self.has_once(finished))

    def _finished_stages(self, error: PalmError, sent: _Sent) -> Route:
        """Return the stages that are known to have finished for at least one of the claim's messages."""
        if any(status in (Status.OK, Status.MANY) for status, _ in sent.ended.values()):
            return self.route
        if isinstance(error, HandlerFailed):
            failed_stage = Stage(error.server, error.function)
            if failed_stage in self.route:
                return self.route[: self.route.index(failed_stage)]
        return self.route[:0]

    # -- JobSink ------------------------------------------------------------------------------------------------------

    def ready(self) -> None:
        self.is_ready = True
        self.error = self.error or dead_end_error(self.route, self._engine.directory.declared)
        self._on_ended([])

    def demand(self, count: int, until_bytes: int) -> None:
        """Ignore the engine's request for more messages, because the dispatcher decides how many tasks to claim."""

    def deliver(self, outcomes: Deliver) -> None:
        statuses = outcomes.statuses or [Status.OK] * len(outcomes.sequences)
        ended = []
        for sequence, payload, status in zip(outcomes.sequences, outcomes.payloads, statuses, strict=True):
            sent = self._sent.pop(sequence, None)
            if sent is None:  # its claim was undone or revoked
                continue
            sent.ended[sequence] = status, payload
            if len(sent.ended) == len(sent.sequences):
                ended.append(self._outcome_of(sent))
        size = sum(map(results_bytes, outcomes.payloads, statuses))
        succeeded = statuses.count(Status.OK) + statuses.count(Status.MANY)
        self._engine.taken(self._number, len(statuses), succeeded, size)
        self.pace.remove(len(ended), len(ended), self._engine.host.now())
        self._on_ended(ended)

    def ended(self, error: PalmError | None) -> None:
        self.error = error or JobCancelled("the job that carried the task was cancelled")
        if isinstance(error, BadRequest):
            # The client's own error would speak of a job, which the user has never started.
            for stage in self.route:
                if any(kind_named(link.instance.kind).reduces for link in self.links(stage)):
                    self.error = BadRequest(f"a task cannot use a reduction, which needs a whole job: {stage}")
        self._engine.close(self._number)
        self._on_ended([])


def _resumable_stages(lane: Lane, route: Route) -> int:
    """Return how many of the route's first stages can have their retries stored in the journal."""
    if lane.is_split:  # only a whole message can be resumed at a stage
        return 0
    if isinstance(route, Branching):
        return 1
    return len(route)
