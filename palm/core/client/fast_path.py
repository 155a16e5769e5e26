"""The client's fast path, which sends a single message or receives a single result with little overhead, as long as the
job has had no failures.

`ClientNode` is built for batches, and a single call would pay for all of its queues. This module repeats what the node
does for one ordinary message, without them. It either *declines*, by returning None, so that the node handles the
event, or makes the same changes and returns the same effects as the node. A change to `JobState.add_payloads`,
`mark_sent` or `end_messages` must therefore be made here too. `tests/server/test_fast_path.py` compares the two paths.
See also docs/internals/fast-calls.md.

There are two ways in:

    caller                          sending        receiving
    the driver, with an event       `_send`        `_receive`
    `CallFastPath`, without one     `start_call`   `end_call`

*Plans.* Most conditions for the fast path change only through events that the node handles. They are checked once, in
`_plan`, and the node clears `plans` on such events. A condition that can change in any other way must be checked for
every message.

*Deferred bookkeeping.* Two updates wait until the frame or result has been passed on, so that they do not delay it:

1. `_start` chooses an instance, and leaves the message in `_unrecorded`. The job does not know about it yet, and its
   sequence number is not used up, so there can be only one such message.
2. `end_call` may leave the update of a send window's statistics in `_unrecorded_success`.

`finish_bookkeeping` makes both updates, and must be called before the node handles another event.

Every function call here adds to the latency of a call, so conditions are written out instead of moved to helpers.
"""

from __future__ import annotations

from typing import Callable, NamedTuple

from palm.core.client.affinity import Preference, ranked
from palm.core.client.flights import Flight
from palm.core.client.jobs import JobState
from palm.core.client.load_balancer import LoadBalancer
from palm.core.effect import Deliver, Effect, Send
from palm.core.event import BatchReceived, Event, Offered
from palm.core.kinds import SELF_ROUTING_KINDS
from palm.core.message import Batch, Peer
from palm.core.node import NEVER_NS
from palm.core.peers.link import IN_TRANSIT_BYTES, Link, with_room_in_transit
from palm.core.peers.pool import CLOSE_IDLE_AFTER_NS, LinkPool
from palm.core.peers.subset import Subset
from palm.core.scheduling.balancer import is_crowded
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
    """Whether `SendWindow.is_steady` is known to be true for every window in `windows`, meaning that all of the
    instances are healthy and responsive.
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
        """The earliest timer that the latest event may have set."""
        self.plans: dict[int, _Plan] = {}
        """The jobs that may use the fast path, by job number."""
        self._unrecorded: tuple[JobState, Link, SendWindow, Batch, int] | None = None
        """The message that is being sent and is not yet recorded in its job's state, and the time of sending."""
        self._unrecorded_success: tuple[SendWindow, int] | None = None
        """The window and completion time of a successful call that is not yet in that window's statistics."""
        self._jobs = jobs
        self._pool = pool
        self._links = pool.links
        self._balancer = balancer
        self._policy = balancer.policy
        self._tick_at = tick_at
        self._continue_job = continue_job

    def handle(self, event: Event, now: int) -> list[Effect] | None:
        if type(event) is Offered:
            if len(event.payloads) == 1 and not event.tries and not event.withheld:
                return self._send(event, now)
        elif type(event) is BatchReceived and len(event.batch.sequences) == 1:
            return self._receive(event.peer, event.batch, now)
        return None

    def _plan(self, number: int, now: int) -> _Plan | None:
        """Check whether a job may use the fast path, and if so, cache the instances that it may send to."""
        job = self._jobs.get(number)
        if job is None or not job.ready or job.ended:
            return None
        if job.phase is not None or job.parent is not None:  # part of a reduction
            return None
        if job.deaths or job.tries or job.maybe_started or job.parts.by_message:  # `_end` does not clean these up
            return None
        if job.header.live:  # `_end` does not check which instance has replied
            return None
        if not job.queue.is_empty:  # a new message must not overtake the queued ones
            return None
        links, flow = self._balancer.ready_destinations(job.header), job.header.flow
        windows = [link.destination.windows[flow] for link in links if flow in link.destination.windows]
        if not links or len(windows) < len(links):  # only the node creates windows
            return None
        if not self._pool.is_in_use(job.route, now):  # a call leaves it to the next heartbeat to keep connections open
            return None
        subset = self._pool.subset_for(job.header.target)
        if subset is not None and not subset.is_steady():
            return None
        self._record_success()  # first, because a success can make a window steady
        is_worth_checking = job.endless or subset is None  # a job may use hundreds of instances
        is_steady = is_worth_checking and all(window.is_steady(now) for window in windows)
        plan = self.plans[number] = _Plan(job, links, windows, subset, is_steady)
        return plan

    def start_call(
        self, number: int, payload: bytes, deadline: int | None, metadata: bytes, now: int, key: bytes = b""
    ) -> Send | None:
        """Start a single call directly, skipping the `Offered` event that normally submits it. Return the same `Send`
        effect that `handle` would have returned.

        Returns None if the fast path cannot start the call, in which case the caller must submit the call as an
        `Offered` event. Otherwise the caller must send the message and then call `finish_bookkeeping`.
        """
        plan = self.plans.get(number) or self._plan(number, now)
        if plan is None or self._unrecorded is not None:
            return None
        if plan.job.usage.held_bytes + len(payload) > IN_TRANSIT_BYTES:  # may need a ping, which `_send` can return
            return None
        if key:
            return self._start_keyed(plan, payload, deadline, metadata or None, now, key)
        return self._start(plan, payload, deadline, metadata or None, now)

    def _start_keyed(
        self, plan: _Plan, payload: bytes, deadline: int | None, metadata: bytes | None, now: int, key: bytes
    ) -> Send | None:
        """Like `_start`, for a call with an affinity key. Declines unless the key's first choice is idle."""
        job = plan.job
        if job.header.target not in self._balancer.keyed_stages:  # the node must see the first call
            return None
        if key in self._policy.hot_keys.recent:
            return None
        link = ranked(key, plan.links if plan.subset is None else self._links.available_for(job.header.target))[0]
        window = link.destination.windows.get(job.header.flow)
        if window is None or not link.has_responded or link.instance.kind in SELF_ROUTING_KINDS:
            return None
        if link.destination.in_flight or is_crowded(window) or not window.is_steady(now):
            return None
        if window.cold is not None:  # `choose_ranked` must count every call
            return None
        send = self._start(_Plan(job, [link], [window], plan.subset, True), payload, deadline, metadata, now)
        if send is not None:
            job.preferences[job.sent] = Preference(key, link)
            self._policy.record_key(window, key, now)
        return send

    def _start(
        self, plan: _Plan, payload: bytes, deadline: int | None, metadata: bytes | None, now: int
    ) -> Send | None:
        """Choose an instance and build the message, or return None if the node must. See `finish_bookkeeping`."""
        job, links, windows, subset, is_steady = plan
        if job.ended:
            return None
        if subset is not None and not subset.keeps_members(now):  # only the node rotates or resizes a subset
            return None
        header, sequence = job.header, job.sent
        window = self._policy.choose_idle(header, windows, now) if is_steady else None
        if window is None:
            self._record_success()  # unlike `choose_idle`, `choose` reads the statistics
            chosen = self._policy.choose(header, windows, now)
            if chosen is None:  # all windows are full, so the message must be queued
                return None
            window, _ = chosen
        if subset is not None:
            subset.sends += 1
        link = links[windows.index(window)]
        watermark = job.watermark if job.open_messages.count else sequence  # saves the search for an open message
        batch = Batch(header, watermark, [sequence], [payload], deadline)
        if metadata is not None:
            batch.metadata = {sequence: metadata}
        self._unrecorded = job, link, window, batch, now
        return Send(link.instance.peer, batch)

    def _send(self, event: Offered, now: int) -> list[Effect] | None:
        plan = self.plans.get(event.number) or self._plan(event.number, now)
        if plan is None or plan.job.preferred_link is not None or plan.job.spec.pinned:
            return None
        job, payload, sequence = plan.job, event.payloads[0], plan.job.sent
        is_large = job.usage.held_bytes + len(payload) > IN_TRANSIT_BYTES
        # Check all links, because `_start` may choose any of them.
        if is_large and with_room_in_transit(len(payload), plan.links) != plan.links:
            return None
        deadline = job.deadline if event.deadline is None else event.deadline
        metadata = None if event.metadata is None else event.metadata[0]
        if not (key := event.affinities[0] if event.affinities else job.spec.affinity):
            send = self._start(plan, payload, deadline, metadata, now)
        elif is_large:
            return None
        else:
            send = self._start_keyed(plan, payload, deadline, metadata, now, key)
        if send is None or self._unrecorded is None:
            return None
        effects: list[Effect] = [send]
        if job.endless and not is_large:  # a call has no input to read, so the driver can finish the bookkeeping
            return effects

        # The rest of `JobState.add_payloads`. `_continue` needs the job's state, so nothing can be deferred.
        _, link, _, _, _ = self._unrecorded
        consumed = sequence - job.open_messages.count - job.usage.unconsumed
        job.window.resize(consumed, now)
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
        """Make the deferred updates, and return the earliest timer that the latest event may have set."""
        if self._unrecorded_success is not None:  # first, because that call ended before this one was sent
            self._record_success()
        if self._unrecorded is None:
            return self._wake_at
        (job, link, window, batch, now), self._unrecorded = self._unrecorded, None
        sequence, payload = job.sent, batch.payloads[0]
        assert type(payload) is bytes, "a client sends only bytes"
        if not job.open_messages.count:
            job.progress_at = now  # the time spent idle is not a stall
            job.timeouts.clear()  # they all belong to messages that have ended
        job.sent = sequence + 1
        job.floor = batch.watermark
        job.accepted_at = now
        job.usage.held_bytes += len(payload)
        if batch.metadata is not None:
            job.metadata[sequence] = batch.metadata[sequence]
        window.record_sent(1, now)
        link.used_at = now
        link.keep_until = max(link.keep_until, now + CLOSE_IDLE_AFTER_NS)
        expires = None if batch.remaining is None else now + batch.remaining
        # On a route with several stages, a `Done` report frees the window, and the result does not.
        freed_by_result = None if window.is_reported else window
        flight = Flight(link, (sequence,), 1, now, 0, expires, freed_by_result)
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
        if not job.consumes_immediately or job.source_ended:  # these need `_continue`, which has effects
            return None
        link = self._end(job, peer, batch, now)
        if link is None:
            return None
        job.counts.delivered += 1
        window = link.destination.windows.get(job.header.flow)
        if window is not None and not window.is_reported:
            if window.in_flight or window not in plan.windows:
                window.record_finished(1, 0, now)
            else:  # an empty, steady window has room whatever its statistics say, so they can wait
                self._unrecorded_success = window, now
        return self._policy.deadline or NEVER_NS

    def _end(self, job: JobState, peer: Peer, batch: Batch, now: int) -> Link | None:
        """End the message whose result is in `batch`, and return the connection on which the result arrived. Returns
        None, and changes nothing, if the fast path cannot handle the result. The client's main state machine must then
        handle the result.
        """
        header, link = batch.header, self._links.get(peer)
        if batch.statuses is not None or header.parts or not header.is_result:  # not one whole, successful result
            return None
        if job.id != header.job:  # the same job number, but of another client or incarnation
            return None
        if link is None or link.suspected or not link.has_responded:  # the node must see that it is responsive
            return None
        if job.preferences and batch.sequences[0] in job.preferences:
            holder = job.open_messages[batch.sequences[0]].link
            if (freed_bytes := job.open_messages.end_one(batch.sequences[0])) is not None:
                job.end_preference(batch.sequences[0], holder)
        else:
            freed_bytes = job.open_messages.end_one(batch.sequences[0])
        if freed_bytes is None:
            return None
        # The message has ended, so nothing below may decline.
        job.usage.held_bytes -= freed_bytes
        link.last_received_at = job.progress_at = now
        if job.metadata:
            job.metadata.pop(batch.sequences[0], None)
        if job.former_holders:
            job.former_holders.pop(batch.sequences[0], None)
        if job.moves:
            job.moves.pop(batch.sequences[0], None)
        if job.queue.refusals:
            job.queue.reset_backoff()
        self._policy.review_soon(now)
        return link

    def _receive(self, peer: Peer, batch: Batch, now: int) -> list[Effect] | None:
        number = batch.header.job.number
        plan = self.plans.get(number) or self._plan(number, now)
        if plan is None:
            return None
        link = self._end(plan.job, peer, batch, now)
        if link is None:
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
        # The result counts against the job's window until the caller has read it.
        job.usage.add_outcomes(1, 1, size)
        job.window.record_results(1, size)
        return [deliver, *self._continue(job, now)]

    def _continue(self, job: JobState, now: int) -> list[Effect]:
        """Read more of the job's input, or end the job, as the node does after a batch."""
        effects = self._continue_job(job, now)
        if self._pool.effects:
            effects = self._pool.prepend_effects(effects)
        due = job.grows_at  # the job's other timers are already known to the state machine
        if due is not None:
            self._tick_at(due)
            self._wake_at = min(self._wake_at, due)
        return effects
