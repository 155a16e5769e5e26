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
    is_steady: bool
    """Whether `SendWindow.is_steady` is true for every window in `windows`, meaning that all of the instances are
    healthy and responsive.
    """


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
        self._unrecorded_success: tuple[SendWindow, int] | None = None
        """A successful call that has not yet been added to the statistics of its flow-control window. The stored value
        holds the window and the call's completion time. The statistics are updated after the next call is sent or
        before the next event is handled, so that the update delays neither the finished call nor the next one.
        """
        self._jobs = jobs
        self._pool = pool
        self._links = pool.links
        self._balancer = balancer
        self._policy = balancer.policy
        self._tick_at = tick_at
        self._continue_job = continue_job

    def handle(self, event: Event, now: int) -> list[Effect] | None:
        if type(event) is Offered and not event.tries:
            return self._send(event, now) if len(event.payloads) == 1 and not event.withheld else None
        if type(event) is BatchReceived:
            return self._receive(event.peer, event.batch, now) if len(event.batch.sequences) == 1 else None
        return None

    def _plan(self, number: int, now: int) -> _Plan | None:
        job = self._jobs.get(number)
        if job is None or not job.ready or job.ended or job.phase is not None or job.parent is not None:
            return None
        if job.deaths or job.tries or job.maybe_started or job.parts.by_message or not job.queue.is_empty:
            return None
        links, flow = self._balancer.ready_destinations(job.header), job.header.flow
        windows = [link.destination.windows[flow] for link in links if flow in link.destination.windows]
        if not links or len(windows) < len(links) or not self._pool.is_in_use(job.route, now):
            return None
        subset = self._pool.subset_for(job.header.target)
        if subset is not None and not subset.is_steady():
            return None
        self._record_success()
        plan = self.plans[number] = _Plan(job, links, windows, subset, all(window.is_steady(now) for window in windows))
        return plan

    def start_call(self, number: int, payload: bytes, deadline: int | None, metadata: bytes, now: int) -> Send | None:
        """Start a single call directly, skipping the `Offered` event that normally submits it. Return the same `Send`
        effect that `handle` would have returned.

        Returns None if the fast path cannot start the call, in which case the caller must submit the call as an
        `Offered` event. Otherwise the caller must send the message and then call `finish_bookkeeping`.
        """
        plan = self.plans.get(number) or self._plan(number, now)
        if plan is None or plan.job.usage.held_bytes + len(payload) > IN_TRANSIT_BYTES or self._unrecorded is not None:
            return None
        return self._start(plan, payload, deadline, metadata or None, now)

    def _start(
        self, plan: _Plan, payload: bytes, deadline: int | None, metadata: bytes | None, now: int
    ) -> Send | None:
        job, links, windows, subset, is_steady = plan
        if job.ended or (subset is not None and not subset.keeps_members(now)):
            return None
        header, sequence = job.header, job.sent
        window = self._policy.choose_idle(header, windows, now) if is_steady else None
        if window is None:
            self._record_success()
            if (chosen := self._policy.choose(header, windows, now)) is None:
                return None
            window = chosen[0]
        if subset is not None:
            subset.sends += 1
        link = links[windows.index(window)]
        batch = Batch(header, job.watermark if job.open_messages.count else sequence, [sequence], [payload], deadline)
        if metadata is not None:
            batch.metadata = {sequence: metadata}
        self._unrecorded = job, link, window, batch, now
        return Send(link.instance.peer, batch)

    def _send(self, event: Offered, now: int) -> list[Effect] | None:
        plan = self.plans.get(event.number) or self._plan(event.number, now)
        if plan is None or plan.job.preferred_link is not None:
            return None
        job, payload, sequence = plan.job, event.payloads[0], plan.job.sent
        is_large = job.usage.held_bytes + len(payload) > IN_TRANSIT_BYTES
        if is_large and not all(link.has_room_in_transit(len(payload)) for link in plan.links):
            return None
        deadline = job.deadline if event.deadline is None else event.deadline
        send = self._start(plan, payload, deadline, None if event.metadata is None else event.metadata[0], now)
        if send is None or self._unrecorded is None:
            return None
        effects: list[Effect] = [send]
        if job.endless and not is_large:
            return effects
        link = self._unrecorded[1]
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

    def _record_success(self) -> None:
        if self._unrecorded_success is not None:
            (window, now), self._unrecorded_success = self._unrecorded_success, None
            window.record_finished(1, 0, now)

    def finish_bookkeeping(self) -> int:
        if self._unrecorded_success is not None:
            self._record_success()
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

    def end_call(self, peer: Peer, batch: Batch, now: int) -> int | None:
        """Record the result of a single call, as `handle` would. This method produces no effects, so the caller must
        deliver the result itself.

        Returns the time by which the state machine needs its next timer event, or None if the caller must pass the
        result to `handle` instead. The caller must call `finish_bookkeeping` before the state machine handles its next
        event.
        """
        header = batch.header
        plan = self.plans.get(header.job.number)
        if plan is None or not plan.is_steady or self._unrecorded_success is not None:
            return None
        job = plan.job
        if not job.consumes_immediately or job.source_ended or (link := self._end(job, peer, batch, now)) is None:
            return None
        job.counts.delivered += 1
        window = link.destination.windows.get(job.header.flow)
        if window is None or window.is_reported:
            pass
        elif window.in_flight or window not in plan.windows:
            window.record_finished(1, 0, now)
        else:
            self._unrecorded_success = window, now
        return self._policy.deadline or NEVER_NS

    def _end(self, job: JobState, peer: Peer, batch: Batch, now: int) -> Link | None:
        """End the message whose result is in `batch`, and return the connection on which the result arrived. Returns
        None, and changes nothing, if the fast path cannot handle the result. The client's main state machine must then
        handle the result.
        """
        header, link = batch.header, self._links.get(peer)
        if batch.statuses is not None or header.parts or not header.is_result or job.id != header.job:
            return None
        if link is None or link.suspected or not link.has_responded:
            return None
        freed_bytes = job.open_messages.end_one(batch.sequences[0])
        if freed_bytes is None:
            return None
        job.usage.held_bytes -= freed_bytes
        link.last_received_at = job.progress_at = now
        if job.metadata:
            job.metadata.pop(batch.sequences[0], None)
        if job.queue.refusals:
            job.queue.reset_backoff()
        self._policy.review_soon(now)
        return link

    def _receive(self, peer: Peer, batch: Batch, now: int) -> list[Effect] | None:
        number = batch.header.job.number
        plan = self.plans.get(number) or self._plan(number, now)
        if plan is None or (link := self._end(plan.job, peer, batch, now)) is None:
            return None
        job, size = plan.job, len(batch.payloads[0])
        window = link.destination.windows.get(job.header.flow)
        if window is not None and not window.is_reported:
            window.record_finished(1, 0, now)
        self._wake_at = self._policy.deadline or NEVER_NS
        deliver = Deliver(number, batch.sequences, batch.payloads, None)
        if job.consumes_immediately and not job.source_ended:
            job.counts.delivered += 1
            deliver.is_consumed = True
            return [deliver]
        job.usage.add_outcomes(1, 1, size)
        job.window.record_results(1, size)
        return [deliver, *self._continue(job, now)]

    def _continue(self, job: JobState, now: int) -> list[Effect]:
        effects = self._continue_job(job, now)
        if self._pool.effects:
            effects = self._pool.prepend_effects(effects)
        due = job.grows_at  # the job's other timers are already known to the state machine
        if due is not None:
            self._tick_at(due)
            self._wake_at = min(self._wake_at, due)
        return effects
