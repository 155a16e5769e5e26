"""The client's fast path, which sends a single message or receives a single result with little overhead, as long as the
job has had no failures.

The fast path updates the same state and returns the same I/O actions as the general code in `ClientNode`, but skips its
queues and batch processing. Unusual cases, such as a full flow-control window, a failure or a late duplicate, are left
to the client's main state machine. See docs/internals/fast-calls.md.
"""

from __future__ import annotations

from typing import Callable, NamedTuple

from palm.core.client.flights import Flight
from palm.core.client.jobs import JobState
from palm.core.client.load_balancer import LoadBalancer
from palm.core.effect import Deliver, Effect, Send
from palm.core.event import BatchReceived, Event, Offered
from palm.core.message import Batch, Peer
from palm.core.node import NEVER_NS
from palm.core.peers.link import IN_TRANSIT_BYTES, Link
from palm.core.peers.pool import CLOSE_IDLE_AFTER_NS, LinkPool
from palm.core.peers.subset import Subset
from palm.core.scheduling.send_window import SendWindow


class _Plan(NamedTuple):
    """The cached list of instances that may receive a job's next message. `links` and `windows` are parallel lists with
    each instance's connection and flow-control window.
    """

    job: JobState
    links: list[Link]
    windows: list[SendWindow]
    subset: Subset | None


class ClientFastPath:
    """Handles single messages and results for a client's state machine (`ClientNode`). This class implements the
    `palm.core.node.FastPath` protocol.

    The `tick_at` callback asks the state machine for a timer event at a given time. The `continue_job` callback makes
    the state machine read more of a job's input, or end the job if it is complete.
    """

    def __init__(
        self,
        jobs: dict[int, JobState],
        pool: LinkPool,
        balancer: LoadBalancer,
        tick_at: Callable[[int], None],
        continue_job: Callable[[JobState, int], list[Effect]],
    ) -> None:
        self._wake_at = NEVER_NS
        self.plans: dict[int, _Plan] = {}
        """The jobs that may use the fast path, by job number. The client's state machine clears this cache whenever it
        handles an event without the fast path.
        """
        self._unrecorded: tuple[JobState, Link, SendWindow, Batch, int] | None = None
        """The details and send time of a message that has been sent but not yet recorded in its job's state. The send
        is recorded later by the `finish_bookkeeping` method, so that the bookkeeping does not delay the message.
        """
        self._jobs = jobs
        self._pool = pool
        self._links = pool.links
        self._balancer = balancer
        self._policy = balancer.policy
        self._tick_at = tick_at
        self._continue_job = continue_job

    def handle(self, event: Event, now: int) -> list[Effect] | None:
        if type(event) is Offered:
            return self._send(event, now) if len(event.payloads) == 1 and not event.withheld else None
        if type(event) is BatchReceived:
            return self._receive(event.peer, event.batch, now) if len(event.batch.sequences) == 1 else None
        return None

    def _plan(self, number: int, now: int) -> _Plan | None:
        job = self._jobs.get(number)
        if job is None or not job.ready or job.ended or job.phase is not None or job.parent is not None:
            return None
        if job.deaths or job.tries or job.parts.by_message or not job.queue.is_empty:
            return None
        links, flow = self._balancer.ready_destinations(job.header), job.header.flow
        windows = [link.destination.windows[flow] for link in links if flow in link.destination.windows]
        if not links or len(windows) < len(links) or not self._pool.is_in_use(job.route, now):
            return None
        subset = self._pool.subset_for(job.header.target)
        if subset is not None and not subset.is_steady():
            return None
        plan = self.plans[number] = _Plan(job, links, windows, subset)
        return plan

    def _send(self, event: Offered, now: int) -> list[Effect] | None:
        plan = self.plans.get(event.number) or self._plan(event.number, now)
        if plan is None:
            return None
        job, links, windows, subset = plan
        payload, header = event.payloads[0], job.header
        is_large = job.usage.held_bytes + len(payload) > IN_TRANSIT_BYTES
        if job.ended or (is_large and not all(link.has_room_in_transit(len(payload)) for link in links)):
            return None
        if subset is not None and not subset.keeps_members(now):
            return None
        chosen = self._policy.choose(header, windows, now)
        if chosen is None:
            return None
        if subset is not None:
            subset.sends += 1
        link, sequence = links[windows.index(chosen[0])], job.sent
        remaining = job.deadline if event.deadline is None else event.deadline
        batch = Batch(header, job.watermark if job.open_messages.count else sequence, [sequence], [payload], remaining)
        if event.metadata is not None:
            batch.metadata = {sequence: event.metadata[0]}
        self._unrecorded = job, link, chosen[0], batch, now
        effects: list[Effect] = [Send(link.instance.peer, batch)]
        if job.endless and not is_large:
            return effects
        job.window.resize(sequence - job.open_messages.count - job.usage.unconsumed, now)
        job.window.record_payloads(1, len(payload), now)
        job.usage.demanded -= 1
        job.usage.source_bytes += len(payload)
        for stage in job.route:  # the next heartbeat would do this too, but the job may have ended by then
            self._pool.keep_open(stage.server, now)
        self.finish_bookkeeping()
        if is_large:
            link.record_large_send(len(payload), now)
            if link.needs_ping:
                effects.append(self._links.ping(link, now))
        return effects + self._continue(job, now)

    def finish_bookkeeping(self) -> int:
        if self._unrecorded is None:
            return self._wake_at
        (job, link, window, batch, now), self._unrecorded = self._unrecorded, None
        sequence, payload = job.sent, batch.payloads[0]
        assert type(payload) is bytes, "a client sends only bytes"
        if not job.open_messages.count:
            job.progress_at = now
            job.timeouts.clear()
        job.sent, job.floor, job.accepted_at = sequence + 1, batch.watermark, now
        job.usage.held_bytes += len(payload)
        if batch.metadata is not None:
            job.metadata[sequence] = batch.metadata[sequence]
        window.record_sent(1, now)
        link.used_at, link.keep_until = now, max(link.keep_until, now + CLOSE_IDLE_AFTER_NS)
        expires = None if batch.remaining is None else now + batch.remaining
        flight = Flight(link, (sequence,), 1, now, 0, expires, None if window.is_reported else window)
        job.open_messages.add_one(sequence, payload, flight)
        due = job.timeouts.start_one(flight, will_query=not job.at_most_once)
        self._tick_at(due)
        self._wake_at = min(due, self._policy.deadline or NEVER_NS)
        return self._wake_at

    def _receive(self, peer: Peer, batch: Batch, now: int) -> list[Effect] | None:
        header, link = batch.header, self._links.get(peer)
        if batch.statuses is not None or header.parts or not header.is_result:
            return None
        plan = self.plans.get(header.job.number) or self._plan(header.job.number, now)
        if plan is None or plan.job.id != header.job or link is None or link.suspected or not link.has_responded:
            return None
        job, sequence, size = plan.job, batch.sequences[0], len(batch.payloads[0])
        freed = job.open_messages.end_one(sequence)
        if freed is None:
            return None
        link.last_received_at = job.progress_at = now
        job.metadata.pop(sequence, None)
        if job.queue.refusals:
            job.queue.reset_backoff()
        self._policy.review_soon(now)
        window = link.destination.windows.get(job.header.flow)
        if window is not None and not window.is_reported:
            window.record_finished(1, 0, now)
        self._wake_at = self._policy.deadline or NEVER_NS
        deliver = Deliver(header.job.number, batch.sequences, batch.payloads, None)
        if job.consumes_immediately and not job.source_ended:
            job.usage.held_bytes -= freed
            job.counts.delivered += 1
            deliver.is_consumed = True
            return [deliver]
        job.usage.add_outcomes(1, 1, size - freed)
        job.window.record_results(1, size)
        return [deliver, *self._continue(job, now)]

    def _continue(self, job: JobState, now: int) -> list[Effect]:
        effects = self._pool.prepend_effects(self._continue_job(job, now))
        due = job.next_timer_at()
        if due is not None:
            self._tick_at(due)
            self._wake_at = min(self._wake_at, due)
        return effects
