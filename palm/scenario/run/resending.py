"""Sends a message again if a search's fault has failed it, as a real caller would.

The failure never reaches the load or the program. Its client gets a rejection in its place, and the instances forget
it, so the message keeps its id and its place in the results, and its function runs again.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple, cast

from palm.core.client.node import ClientNode
from palm.core.delivery.dedup import Answer
from palm.core.effect import Effect
from palm.core.event import BatchReceived, Event
from palm.core.message import Batch, Failure, JobId, Status
from palm.named_jobs.blocks.messages import BlockAnswer
from palm.named_jobs.blocks.sender import BlockSender
from palm.search.judge import Judge
from palm.sim.cluster import Cluster
from palm.sim.kernel import NANOSECONDS
from palm.sim.recorder import describe_failure
from palm.sim.timeline.model import Execution
from palm.sim.user_code.patching.patches import patched
from palm.wire.failure import decode_failure

RESEND_AFTER_NS = 6 * NANOSECONDS
"""As long as a redelivery after a kill takes. A lock that the failure has left behind gets the same time to expire."""


class MessageKey(NamedTuple):
    """A message of the load or of a program. It has the same key in every run with the same seed."""

    caller: str
    """The name of the load's job, or the program's id."""
    job_number: int
    sequence: int


class CallKey(NamedTuple):
    """A call that no caller sends, such as a stream's event. It has the same key in every run until a fault."""

    function: str
    job_number: int
    sequence: int
    payload: str

    @property
    def caller(self) -> str:
        """Its name in reports."""
        return self.function

    @classmethod
    def of(cls, call: Execution) -> CallKey:
        return cls(call.function, cast(JobId, call.job).number, call.sequence, call.payload)


class Resending:
    """Judges the failures that reach the load and the programs after a fault.

    Attributes:
        is_on: Whether to send messages again.
        calls: The calls of each message. A function may take a batch.
        unrepeatable: The calls for a direct job, a reduction or a stream. PALM itself records a failure of theirs.
        resent: The messages that were sent again, with the errors that they had got.
        explained: The other messages with a failure that the fault explains, and their errors.
    """

    def __init__(self, cluster: Cluster, judge: Judge, programs: Collection[str]) -> None:
        self.is_on = False
        self.calls = defaultdict[MessageKey, list[Execution]](list)
        self.unrepeatable: set[Execution] = set()
        self.resent: dict[MessageKey | CallKey, str] = {}
        self.explained: dict[MessageKey, str] = {}
        self._cluster, self._judge, self._programs = cluster, judge, programs
        self._resent_ns: dict[MessageKey, int] = {}

    @contextmanager
    def installed(self) -> Iterator[None]:
        real_handle, real_on_answer = ClientNode.handle, BlockSender._on_answer

        def handle(node: ClientNode, event: Event, now: int) -> list[Effect]:
            if type(event) is BatchReceived and event.batch.statuses and self._judge.faults:
                self._judge_failures(node, event.batch)
            return real_handle(node, event, now)

        def on_answer(sender: BlockSender, block: Any, answer: BlockAnswer) -> None:
            if answer.failed and self._judge.faults and self.is_on:
                self._return_failed_rows(answer, sender._context.prefix)
            real_on_answer(sender, block, answer)

        with patched(ClientNode, "handle", handle), patched(BlockSender, "_on_answer", on_answer):
            yield

    def key_of(self, job: JobId, sequence: int) -> MessageKey | None:
        """Return None for the message of a server or a task."""
        engines = self._cluster.engines
        programs = (name for name in self._programs if name in engines and engines[name].node.peer == job.client)
        caller = self._cluster.recorder.name_of(job) or next(programs, "")
        return MessageKey(caller, job.number, int(sequence)) if caller else None

    def _judge_failures(self, node: ClientNode, batch: Batch) -> None:
        job, now_ns = node.jobs.get(batch.header.job.number), self._cluster.world.kernel.now
        batch.statuses, batch.payloads = list(batch.statuses or ()), list(batch.payloads)
        for index, (sequence, payload) in enumerate(zip(batch.sequences, batch.payloads, strict=True)):
            key = self.key_of(batch.header.job, sequence)
            if job is None or key is None or batch.statuses[index] != Status.FAILED:
                continue
            if now_ns >= self._resent_ns.get(key, now_ns + 1):  # a caller does not try forever
                continue
            assert isinstance(payload, Failure | bytes), "this is how a failure travels"
            failure = payload if isinstance(payload, Failure) else decode_failure(payload)
            if any(call in self.unrepeatable and call.has_own_error for call in self.calls[key]):
                continue
            if self._judge.cause_of_failure(failure.kind, self.calls[key]) is None:
                continue
            is_final = job.at_most_once or failure.ran_at_most_once or failure.status or failure.retry
            if is_final or not self.is_on:
                self.explained[key] = describe_failure(failure)
                continue
            self.resent[key] = describe_failure(failure)
            self._resent_ns.setdefault(key, now_ns + RESEND_AFTER_NS)
            self._forget_failure(job.id, key.sequence)
            batch.statuses[index], batch.payloads[index], batch.delay = Status.BUSY, b"", RESEND_AFTER_NS

    def _return_failed_rows(self, answer: BlockAnswer, id_prefix: str) -> None:
        """Report the rows of a block that the fault has failed as not run, so that their job sends them singly."""
        by_id = defaultdict[object, list[Execution]](list)
        for call in sorted(self.unrepeatable, key=lambda call: call.began_ns):
            by_id[call.message[0]].append(call)
        returned = []
        for sequence, (status, encoded) in list(answer.failed.items()):
            if status != Status.FAILED or not (calls := by_id[f"{id_prefix}{sequence}"]):
                continue
            failure = decode_failure(encoded)
            if not (failure.status or failure.retry) and self._judge.cause_of_failure(failure.kind, calls):
                self.resent[CallKey.of(calls[0])] = describe_failure(failure)
                self.unrepeatable.difference_update(calls)
                returned.append(sequence)
                del answer.failed[sequence]
        if returned:
            answer.returned = [*answer.returned, *returned]
            time.sleep(RESEND_AFTER_NS / NANOSECONDS)  # on the sender's simulated thread

    def _forget_failure(self, job: JobId, sequence: int) -> None:
        for serving in filter(None, (instance.serving for instance in self._cluster.all_instances)):
            tables = [table for key, table in serving._server_node._tables.by_key.items() if key[0] == job]
            for table in tables:
                answers = (item for item, outcome in table._outcomes.items() if isinstance(outcome, Answer))
                table.forget([item for item in answers if int(item) == sequence])
