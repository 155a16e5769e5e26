"""Tracks the message batches that user code is processing, and turns their outcomes into `Finished` events and
statistics.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, MutableSequence, Sequence
from typing import Any

from palm.core.effect import Invoke
from palm.core.event import Finished
from palm.core.message import Failure, JobId, Payload, Retry, Split, Status, select_items
from palm.ports.host import Host
from palm.runtime.user_code.declarations.functions import method_name_for
from palm.runtime.user_code.function_stats import FunctionStats
from palm.runtime.user_code.queues.invocation import Invocation, LabelledInvocation, OwnInvocation
from palm.runtime.user_code.results.outcomes import Lost

OverdueCallback = Callable[[Invoke, Sequence[int], bool], None]
"""Receives the indices of messages: with True before their timeout is reported while the function is still running, and
with False once it has returned.
"""

KEEP_REQUEST_NS = 2_000_000_000
"""How long a request to stop waits for its message to start. The client repeats it ten times as often."""

_ONLY_BYTES = {bytes}
_STATUS_OF = {bytes: Status.OK, Failure: Status.FAILED, Split: Status.MANY, Retry: Status.BUSY}


class Reporter:
    """Reports the outcome of every message that a function's queue has accepted, exactly once. `post` sends the
    resulting events to the server's state machine.
    """

    def __init__(
        self, host: Host, names: Iterable[str], post: Callable[..., None], on_overdue: OverdueCallback
    ) -> None:
        self.stats_of = {name: FunctionStats() for name in names}
        self.open: dict[JobId, dict[Invocation, None]] = {}
        """The batches that still have unfinished messages, by job."""
        self.on_overdue = on_overdue
        self._host = host
        self._post = post
        self._pending: dict[Invocation, list[tuple[Sequence[int], Sequence[Any]]]] = {}
        """For each batch, the outcomes that `finish_soon` has buffered for a later report, together with their message
        indices.
        """
        self._timed_until = 0
        self._requests: dict[tuple[JobId, int], int] = {}
        """The messages whose functions were recently asked to stop, each with the time of its last request."""

    def add(self, name: str, invocation: Invocation) -> None:
        self.stats_of[name].in_flight += invocation.unfinished
        self.open.setdefault(invocation.effect.batch.header.job, {})[invocation] = None
        if self._requests:
            self._apply_requests(invocation)

    def request_stop(self, job: JobId, sequences: Iterable[int]) -> list[Invocation]:
        """Ask the functions of these messages to stop, now or when they start. Return the batches that are affected."""
        if not self._requests:
            self._host.call_at(self._host.now() + KEEP_REQUEST_NS, self._forget_requests)
        self._requests.update(dict.fromkeys(((job, sequence) for sequence in sequences), self._host.now()))
        return list(filter(self._apply_requests, self.open.get(job, ())))

    def _apply_requests(self, invocation: Invocation) -> bool:
        batch = invocation.effect.batch
        asked = {index for index, item in enumerate(batch.sequences) if (batch.header.job, int(item)) in self._requests}
        if new := asked.difference(invocation.requested):
            invocation.mark_requested(new)
        return bool(new)

    def _forget_requests(self) -> None:
        now = self._host.now()
        self._requests = {message: at for message, at in self._requests.items() if at > now - KEEP_REQUEST_NS}
        if self._requests:
            self._host.call_at(now + KEEP_REQUEST_NS, self._forget_requests)

    def label_next(self, name: str, invocation: LabelledInvocation, label: str) -> FunctionStats:
        """Count the batch's next message under `label`, unless that is empty. Returns the message's statistics."""
        invocation.labels.append(label)
        stats = self.stats_of.setdefault(label or name, FunctionStats())
        self.stats_of[name].in_flight -= 1
        stats.in_flight += 1
        return stats

    def finish(self, invocation: Invocation, first: int, outcomes: list[Any]) -> None:
        """Report the outcomes of consecutive messages now, starting at index `first`."""
        sequences = invocation.effect.batch.sequences[first : first + len(outcomes)]
        if invocation.requested:
            outcomes = list(map(invocation.outcome_after_request, range(first, first + len(outcomes)), outcomes))
        self._post(self._record(invocation, finished(invocation.effect, sequences, outcomes)))

    def finish_soon(self, invocation: Invocation, indices: Sequence[int], outcomes: Sequence[Any]) -> None:
        """Buffer outcomes and report them shortly in one batch, because thousands of messages often finish at once."""
        if not self._pending:
            self._host.call_soon(self._flush)
        self._pending.setdefault(invocation, []).append((indices, outcomes))

    def finish_returned(self, invocation: Invocation, index: int, outcome: Any) -> None:
        """Report the outcome of a message whose function has just returned.

        The report waits for others to share its frame only if the instance has other messages.
        """
        if self._has_one_message(invocation):
            self.finish(invocation, index, [outcome])
        else:
            self.finish_soon(invocation, (index,), (outcome,))

    def _has_one_message(self, invocation: Invocation) -> bool:
        """Whether the instance has only one unreported message, which belongs to this batch."""
        batches_of_job = self.open[invocation.effect.batch.header.job]
        return invocation.unfinished == 1 and len(batches_of_job) == 1 and len(self.open) == 1

    def finish_fold(
        self,
        invocation: Invocation,
        sequences: list[int],
        payloads: list[Payload],
        statuses: MutableSequence[int],
        merge_failures: Iterable[Failure],
    ) -> None:
        """Report the outcomes of messages that a reduction has combined."""
        stats = self.stats_of[method_name_for(invocation.effect.batch.header)]
        stats.run_time_ns += (self._host.now() - invocation.started_at) * len(
            sequences
        )  # its messages are not timed separately
        for failure in merge_failures:
            stats.record_merge_failure(failure, self._host.now())
        event = Finished(invocation.effect.invoke_id, sequences, payloads, statuses)
        self._post(self._record(invocation, event))

    def record_serial_time(self, name: str, began: int) -> None:
        """Increase a function's total run time by the time that has passed since the executor last returned results.

        If the function started later than that, at the time `began`, the run time is counted from `began` instead. The
        executor runs only one message at a time, so the whole interval was spent in this function. The clock therefore
        does not have to be read for every message.
        """
        now = self._host.now()
        self.stats_of[name].run_time_ns += now - max(began, self._timed_until)
        self._timed_until = now

    def _flush(self) -> None:
        pending, self._pending = self._pending, {}
        events: list[Finished] = []
        for invocation, parts in pending.items():
            indices, outcomes = _concatenate(parts)
            if isinstance(invocation, OwnInvocation):
                invocation.ended(indices, outcomes)
                continue
            effect = invocation.effect
            if invocation.requested:
                outcomes = list(map(invocation.outcome_after_request, indices, outcomes))
            if isinstance(invocation, LabelledInvocation):
                for index, outcome in zip(indices, outcomes, strict=True):
                    event = finished(effect, [effect.batch.sequences[index]], [outcome])
                    events.append(self._record(invocation, event, invocation.labels[index]))
                continue
            event = finished(effect, select_items(effect.batch.sequences, indices), outcomes)
            events.append(self._record(invocation, event))
        if events:
            self._post(*events)

    def _record(self, invocation: Invocation, event: Finished, label: str = "") -> Finished:
        effect = invocation.effect
        header = effect.batch.header
        invocation.unfinished -= len(event.sequences)
        if invocation.unfinished == 0:
            invocations = self.open[header.job]
            del invocations[invocation]
            if not invocations:
                del self.open[header.job]
        now = self._host.now()
        latency_ns = now - invocation.started_at + effect.queued
        self.stats_of[label or method_name_for(header)].record_ends(event.payloads, event.statuses, latency_ns, now)
        if invocation.streams:
            for index, (item, failure) in enumerate(zip(event.sequences, event.payloads, strict=True)):
                if isinstance(failure, Failure) and (stream := invocation.streams.get(item)) is not None:
                    event.payloads[index] = failure._replace(yielded=invocation.router.split_of(stream.results[:]))
        return event


def finished(effect: Invoke, sequences: Sequence[int], outcomes: list[Any]) -> Finished:
    """Return the `Finished` event that reports these outcomes to the server's state machine."""
    if type(outcomes[0]) is bytes if len(outcomes) == 1 else set(map(type, outcomes)) == _ONLY_BYTES:
        return Finished(effect.invoke_id, sequences, outcomes, None)
    payloads: list[Payload] = []
    statuses: list[int] = []
    for outcome in outcomes:
        if type(outcome) is Lost:
            payloads.append(outcome.evidence)
            statuses.append(outcome.status)
        else:
            status = _STATUS_OF.get(type(outcome))
            payloads.append(b"" if status is None else outcome)
            statuses.append(outcome if status is None else status)
    return Finished(effect.invoke_id, sequences, payloads, statuses)


def _concatenate(parts: list[tuple[Sequence[int], Sequence[Any]]]) -> tuple[Sequence[int], list[Any]]:
    if len(parts) == 1:  # the usual case, in which a range of indices stays a range
        return parts[0][0], list(parts[0][1])
    return [index for chunk, _ in parts for index in chunk], [outcome for _, chunk in parts for outcome in chunk]
