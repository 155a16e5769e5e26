"""Decides how many consecutive messages a map-reduce's leader gives to a worker at once.

A worker sends one table for each span of consecutive messages, and the cost of a table depends on its keys rather than
on its messages. Spans should therefore be long. Messages wait at the leader until a worker is idle and the client has
paused. That worker then gets its share of all the work that remains.

A worker reports nothing and does nothing else during a span. If that holds up another job or leaves another worker
idle, the leader recalls the messages that have not started, which ends the span.
"""

from __future__ import annotations

from collections.abc import Collection
from math import ceil

from palm.core.message import Header, JobId, PayloadForm, Peer
from palm.core.parallel.work_queue import Backlog, WorkUnit
from palm.core.parallel.worker_state import AssignedSpan, Worker

LONG_SPAN_NS = 15_000_000_000
"""The longest time that a span should take. A crash wastes up to this much work."""

SHORT_SPAN_NS = 3_000_000_000
"""The limit instead of `LONG_SPAN_NS` if something waits for the span: another job, or the caller for a group."""

MIN_RECALL_NS = 500_000_000
"""No span is recalled before it has run for this long, because a busy machine causes shorter delays."""

IDLE_SHARE = 0.2
"""A span is recalled once a worker has been idle for this share of it. The recall costs at least one more table."""

PAUSE_NS = 5_000_000
"""A client that has sent nothing for this long has probably filled its window, or has no more input."""

ARRIVAL_SHARE = 0.05
"""The longest wait for a client to pause, as a share of the limit on a span."""

GAP_DIVISOR = 8
"""A long transfer has longer gaps, so a pause must also last for an eighth of the time that the transfer has taken."""

DEADLINE_DIVISOR = 4
"""A span is planned to take at most a quarter of the time until its messages expire, in case they are slower."""


class SpanPlanner:
    """Measures how long messages take, and sizes the spans so that all workers finish at about the same time.

    `queue` and `workers` are the leader's. Spans are planned to take at most `max_span_ns`.
    """

    def __init__(self, queue: Backlog, workers: Collection[Worker], max_span_ns: int) -> None:
        self._queue = queue
        self._workers = workers
        self._max_span_ns = max_span_ns
        self._message_ns: dict[tuple[int, int], float] = {}
        """The recent time for one message, by flow and payload form. Requests to merge tables have their own form."""

    def ready_at(self, head: WorkUnit) -> int:
        """Return when the job of `head` should get its next span. Until then, more of its messages may be arriving."""
        if head.header.form == PayloadForm.TABLES:  # merges gain nothing from running together
            return 0
        last_at = self._queue.units_of(head.header)[-1].queued_at
        transfer_ns = last_at - head.queued_at
        paused_at = last_at + max(PAUSE_NS, transfer_ns // GAP_DIVISOR)
        # A client that never pauses must not hold its job up.
        span_ns = _within_deadline(self._max_span_ns, head, head.queued_at)
        latest_at = head.queued_at + int(ARRIVAL_SHARE * span_ns)
        return min(paused_at, latest_at)

    def start_span(self, worker: Worker, head: WorkUnit, now: int) -> int:
        """Return how many of a job's queued messages, starting with `head`, to give to an idle worker."""
        count = self._span_length(head, now)
        finished_before = worker.destination.windows[head.flow].finished_total
        worker.spans[head.flow] = AssignedSpan(head.header, now, finished_before, can_recall=count > 1)
        return count

    def _span_length(self, head: WorkUnit, now: int) -> int:
        active = [worker for worker in self._workers if worker.is_active]
        # This comes first, because it also measures the spans that have finished.
        running = sum(self._remaining(worker, head.flow, now) for worker in active)
        message_ns = self._message_ns.get((head.flow, head.header.form))
        if not message_ns:  # the new span will measure it
            return 1

        queued = sum(unit.unfinished for unit in self._queue.units_of(head.header))
        fair_share = ceil((queued + running) / len(active))
        span_ns = SHORT_SPAN_NS if self._is_other_job_waiting(head.header) else self._max_span_ns
        count_in_time = int(_within_deadline(span_ns, head, now) / message_ns)
        return max(1, min(queued, fair_share, count_in_time))

    def _is_other_job_waiting(self, header: Header) -> bool:
        """Whether the queue has messages of another job. Merges of the same client are probably part of this one."""
        for other in (unit.header for unit in self._queue):
            is_own_merge = other.form == PayloadForm.TABLES and other.job.client == header.job.client
            if other.job != header.job and not is_own_merge:
                return True
        return False

    def _remaining(self, worker: Worker, flow: int, now: int) -> float:
        """Estimate how many messages a worker has yet to map, or measure its span if it has finished."""
        span = worker.spans.get(flow)
        if span is None:
            return 0
        in_flight = worker.destination.windows[flow].in_flight
        if not in_flight:
            self._end_span(worker, flow)
            return 0
        # The worker reports nothing during a span, so its progress is estimated from the time.
        message_ns = self._message_ns.get((flow, span.header.form), SHORT_SPAN_NS)
        mapped = (now - span.started_at) / message_ns
        return max(0, in_flight - mapped)

    def _end_span(self, worker: Worker, flow: int) -> None:
        """Forget a worker's span, and measure it if all of its messages have finished."""
        span, window = worker.spans.pop(flow), worker.destination.windows[flow]
        finished = window.finished_total - span.finished_before
        if finished and not window.in_flight:
            took_ns = max(1, window.progress_at - span.started_at)
            self._message_ns[flow, span.header.form] = took_ns / finished

    def drop_job(self, job: JobId) -> None:
        """Forget the spans of a job that has ended. Only their measurements are kept, for later jobs."""
        for worker in self._workers:
            for flow, span in list(worker.spans.items()):
                if span.header.job == job:
                    self._end_span(worker, flow)

    def pop_recalls(self, now: int) -> list[tuple[Peer, int]]:
        """Return the worker and flow of each span that should end early. Each span is returned once."""
        recalls: list[tuple[Peer, int]] = []
        for worker in self._workers:
            for flow, span in worker.spans.items():
                if not span.can_recall or not worker.destination.windows[flow].in_flight:
                    continue
                if self._should_end(span, now):
                    span.can_recall = False
                    recalls.append((worker.destination.peer, flow))
        return recalls

    def _should_end(self, span: AssignedSpan, now: int) -> bool:
        running_ns = now - span.started_at
        if running_ns < MIN_RECALL_NS:
            return False
        if running_ns >= 2 * self._max_span_ns:  # the messages are much slower than those that were measured
            return True
        if running_ns >= SHORT_SPAN_NS and self._is_other_job_waiting(span.header):
            return True
        idle = [worker for worker in self._workers if worker.is_active and not worker.unfinished]
        return any(now - worker.progress_at >= IDLE_SHARE * running_ns for worker in idle)


def _within_deadline(span_ns: int, head: WorkUnit, now: int) -> int:
    """Shorten a span, so that its messages would not expire even if they were much slower than planned."""
    if head.expires is None:
        return span_ns
    return min(span_ns, (head.expires - now) // DEADLINE_DIVISOR)
