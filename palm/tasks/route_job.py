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
from palm.tasks.outcomes import Claim, ClaimId, Failed, Finished, Outcome, Released, Unstarted, outcome_of_failure
from palm.tasks.pace import Pace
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
        # Only a whole message can be resumed at a stage, and only the first stage of a route with branches.
        stored_stages = 0 if lane.is_split else 1 if isinstance(route, Branching) else len(route)
        spec = JobSpec(
            route=route,
            window=1 << 24,
            window_bytes=1 << 62,
            at_most_once=True,
            is_hidden=True,
            priority=lane.queue.priority,
            metadata=encode_task_metadata(stored_stages=stored_stages),
        )
        engine.open(self._number, self, spec)

    @property
    def claims(self) -> list[Claim]:
        return [sent.claim for sent in dict.fromkeys(self._sent.values())]

    @property
    def lacks_function(self) -> bool:
        """Whether a server on the route is running, but none of its instances has the function."""
        found = ([link.instance.has_function(stage.function) for link in self.links(stage)] for stage in self.route)
        return any(answers and not any(answers) for answers in found)

    def links(self, stage: Stage) -> list[Link]:
        return [link for link in self._engine.node.instances() if link.instance.server == stage.server]

    def has_once(self, stages: Collection[Stage]) -> bool:
        """Whether one of these stages is at-most-once."""
        return any(stage.function in link.instance.once for stage in stages for link in self.links(stage))

    def count_sent_to(self, peer: Peer) -> int:
        return sum(sent.peer == peer for sent in self._sent.values())

    def send(self, claims: Sequence[Claim], link: Link | None) -> None:
        """Send claims, over `link` if it is given."""
        engine, lane, first = self._engine, self._lane, self._next_sequence
        form = StringForm.OTHER if lane.stage else engine.directory.declared(self.route[0]).argument
        # The store tells the increments of two stages apart by the rest of their route, which a section lacks.
        section = "" if lane.stage + len(self.route) == len(lane.queue.route) else f" {lane.stage}"
        self.pace.add(len(claims), engine.host.now())
        engine.node.jobs[self._number].preferred_link = link
        for claim in claims:
            payloads = [convert(claim.payload, StringForm(claim.form), form)]
            parts: Sequence[int | None] = [None]
            if lane.is_split:
                payloads = msgspec.msgpack.decode(claim.payload)
                parts = range(len(payloads))
            sequences = range(self._next_sequence, self._next_sequence + len(payloads))
            self._next_sequence = sequences.stop
            self._sent.update(dict.fromkeys(sequences, _Sent(claim, sequences, link.instance.peer if link else None)))
            metadata = [
                claim.message_metadata()
                + encode_task_metadata(
                    id=claim.id if part is None else f"{claim.id}#{part}",
                    origin=claim.origin + section,
                    start_by=claim.start_by,
                    first_stage=lane.stage,
                    part=part,
                )
                for part in parts
            ]
            engine.offer(self._number, payloads, metadata=metadata, tries=claim.failed_tries)
        sequences = range(first, self._next_sequence)
        engine.host.call_at(engine.host.now() + SEND_NS, lambda: self.undo_unsent(sequences))

    def undo_unsent(self, sequences: Collection[int] | None = None) -> None:
        """Undo the claims, among those with these messages, that no instance has accepted."""
        if (job := self._engine.node.jobs.get(self._number)) is None:
            return
        unsent = [
            sent
            for sent in dict.fromkeys(map(self._sent.get, self._sent if sequences is None else sequences))
            if sent is not None and not sent.ended
            if all(job.open_messages[one].link is None and one not in job.maybe_started for one in sent.sequences)
        ]
        self._cancel(unsent, Unstarted)

    def revoke(self, claims: Collection[ClaimId]) -> None:
        """Cancel these claims. A cancelled message has no reply, and only a reply shows that a key is free. A task with
        a key and one stage to go is therefore left to finish.
        """
        self.undo_unsent([sequence for sequence, sent in self._sent.items() if sent.claim.claim_id in claims])
        revoked = [sent for sent in dict.fromkeys(self._sent.values()) if sent.claim.claim_id in claims]
        self._cancel([sent for sent in revoked if sent.claim.key is None or len(self.route) > 1], Released)

    def _cancel(self, claims: Sequence[_Sent], outcome: Callable[[Claim], Outcome]) -> None:
        if claims:
            sequences = [sequence for sent in claims for sequence in sent.sequences if self._sent.pop(sequence, None)]
            self.pace.remove(len(claims), 0, self._engine.host.now())
            self._engine.cancel(self._number, tuple(sequences))
            self._on_ended([outcome(sent.claim) for sent in claims])

    def end(self) -> None:
        self._engine.cancel(self._number)

    def _outcome_of(self, sent: _Sent) -> Outcome:
        claim, route, is_once = sent.claim, self.route, self.has_once(self.route)
        results: list[bytes] = []
        for _, (status, payload) in sorted(sent.ended.items()):
            if status == Status.OK and isinstance(payload, bytes):
                results.append(payload)
            elif status == Status.MANY and isinstance(payload, tuple):
                results += payload  # type: ignore[arg-type]  # a client has `Results`
            else:
                outcome = outcome_of_failure(claim, status, payload, route, is_once=is_once)
                return self._with_stage(outcome, sent) if isinstance(outcome, Failed) else outcome
        form = form_of_results(self._engine.directory, route).value
        return Finished(claim, results, form, self._lane.stage + len(route), is_once)

    def _with_stage(self, failed: Failed, sent: _Sent) -> Failed:
        """Add what follows from the stage that raised: where to retry, and whether an at-most-once stage is over."""
        error, retry, finished = failed.error, failed.retry, self.route[:0]
        if any(status in (Status.OK, Status.MANY) for status, _ in sent.ended.values()):
            finished = self.route
        elif isinstance(error, HandlerFailed) and (stage := Stage(error.server, error.function)) in self.route:
            finished = self.route[: self.route.index(stage)]
        retry = retry and retry._replace(stage=retry.stage + self._lane.stage)
        return failed._replace(retry=retry, is_past_once=self.has_once(finished))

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
            if (sent := self._sent.pop(sequence, None)) is not None:
                sent.ended[sequence] = status, payload
                if len(sent.ended) == len(sent.sequences):
                    ended.append(self._outcome_of(sent))
        size = sum(map(results_bytes, outcomes.payloads, statuses))
        self._engine.taken(self._number, len(statuses), statuses.count(Status.OK) + statuses.count(Status.MANY), size)
        self.pace.remove(len(ended), len(ended), self._engine.host.now())
        self._on_ended(ended)

    def ended(self, error: PalmError | None) -> None:
        self.error = error or JobCancelled("the job that carried the task was cancelled")
        for stage in self.route if isinstance(error, BadRequest) else ():
            if any(kind_named(link.instance.kind).reduces for link in self.links(stage)):
                self.error = BadRequest(f"a task cannot use a reduction, which needs a whole job: {stage}")
        self._engine.close(self._number)
        self._on_ended([])
