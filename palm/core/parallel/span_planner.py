"""Decides how many consecutive messages a map-reduce's leader gives to a worker at once.

A worker sends one table for each span of consecutive messages, and the cost of a table depends on its keys rather than
on its messages. Spans should therefore be long. Messages wait at the leader until a worker is idle, and that worker
gets its share of all the work that remains.
"""

from __future__ import annotations

from collections.abc import Collection
from math import ceil

from palm.core.message import Peer
from palm.core.parallel.work_queue import WorkUnit
from palm.core.parallel.worker_state import AssignedSpan, Worker

SPAN_NS = 3_000_000_000
"""The longest time that a span should take. Other jobs wait for it, and a client asks for its messages after 5 s."""

MIN_OVERDUE_NS = 500_000_000
"""No span is recalled before it has run for this long, because a busy machine causes shorter delays."""


class SpanPlanner:
    """Measures how long messages take, and sizes the spans so that all workers finish at about the same time."""

    def __init__(self) -> None:
        self._message_ns: dict[tuple[int, int], float] = {}
        """The recent time for one message, by flow and payload form. Requests to merge tables have their own form."""

    def start_span(self, worker: Worker, workers: Collection[Worker], head: WorkUnit, queued: int, now: int) -> int:
        """Return how many of the `queued` messages of a job, starting with `head`, to give to an idle worker."""
        flow, form = head.flow, head.header.form
        running = sum(self._remaining(other, flow, now) for other in workers)
        count, message_ns = 1, self._message_ns.get((flow, form), SPAN_NS)
        span_ns = SPAN_NS if head.expires is None else min(SPAN_NS, (head.expires - now) // 4)
        if message_ns < span_ns:
            count = min(queued, ceil((queued + running) / len(workers)), int(span_ns / message_ns))
        window = worker.destination.windows[flow]
        overdue_at = now + max(MIN_OVERDUE_NS, int(2 * count * message_ns))
        worker.spans[flow] = AssignedSpan(form, now, window.finished_total, overdue_at if count > 1 else None)
        return count

    def _remaining(self, worker: Worker, flow: int, now: int) -> float:
        """Estimate how many messages a worker has yet to map, or measure its span if it has finished. A worker reports
        nothing before the end of its span.
        """
        span = worker.spans.get(flow)
        if span is None:
            return 0
        window = worker.destination.windows[flow]
        if window.in_flight:
            return max(0, window.in_flight - (now - span.started_at) / self._message_ns.get((flow, span.form), SPAN_NS))
        del worker.spans[flow]
        if finished := window.finished_total - span.finished_before:
            self._message_ns[flow, span.form] = max(1, window.progress_at - span.started_at) / finished
        return 0


def pop_overdue(workers: Collection[Worker], now: int) -> list[tuple[Peer, int]]:
    """Return the worker and flow of each span that has taken twice as long as planned. Each span is returned once."""
    overdue: list[tuple[Peer, int]] = []
    for worker in workers:
        for flow, span in worker.spans.items():
            if span.overdue_at is not None and span.overdue_at <= now and worker.destination.windows[flow].in_flight:
                span.overdue_at = None
                overdue.append((worker.destination.peer, flow))
    return overdue
