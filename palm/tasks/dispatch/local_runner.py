"""Runs claimed stages on the dispatcher's own instance.

For each lane that has ready tasks, a request waits in the instance's scheduler, in line with calls and jobs. The slots
that the scheduler grants become offers, the dispatcher claims that many tasks, and they start at once. A claim that
does not start in time is undone. Except where noted, everything here runs on the instance's event loop.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from functools import partial
from itertools import count, groupby
from math import ceil
from typing import Callable, Collection, Iterable, Mapping, NamedTuple, Sequence

from palm.core import event
from palm.core.effect import Abandon, Invoke, Withdraw
from palm.core.message import Batch, Death, Header, JobId, Payload, Peer, Split, Status, effective_priority_of
from palm.core.scheduling.fair_queue import MAX_SKIPPED_TURNS
from palm.payloads.declared import StringForm, convert
from palm.runtime.run_queue import SlotRequest
from palm.runtime.server_instance import ServerInstance
from palm.runtime.user_code.declarations.options import options_of
from palm.tasks.async_limit import MAX_ASYNC_TASKS
from palm.tasks.dispatch.ended_keys import MIN_RUNNING_TASKS, EndedKeys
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
from palm.tasks.rate_use import RateUse
from palm.tasks.records import Lane
from palm.tasks.roster import Claimable

MAX_LANE_TASKS = 1_024
"""How many of a lane's tasks a function without `concurrency` has at once, with those that await another function's.
Otherwise a backlog of such tasks would all start, and poll the journal.
"""

RESERVATION_NS = 250_000_000
"""How long slots stay reserved for the dispatcher. After that, a stalled journal no longer delays calls."""

RESERVATION_ROUND_TRIPS = 20
MAX_RESERVATION_NS = 4_000_000_000
"""A distant journal gets longer: enough round trips for the dispatcher to finish its housekeeping and then claim."""

START_NS = 100_000_000
"""How long a claim may wait in this instance before it is undone. With `prefetch`, it may wait twice that time."""

MAX_WITHDRAW_REPEATS = 4

IN_ORDER_NS = 10_000_000_000
"""For how long after a task with a `limit` or `key_rate` its lane claims nothing ahead. A claim that waits could be
overtaken, or start too close to the next.
"""

FAILING_STREAK = 3
"""A function counts as failing here once it has raised for this many tasks in a row."""

FAILING_PAUSE_NS = 500_000_000
"""The interval between claims for a function that is failing here, but works elsewhere."""

_FIRST_INVOKE_ID = 1 << 62
"""The instance's state machine counts its own ids up from 0."""


class Offer(NamedTuple):
    """Room for `tasks` claims, for the first of which `slots` slots are reserved."""

    lane: Lane
    slots: int
    tasks: int
    prefetched: int
    """How many of the `tasks` have no slot, if the lane has `prefetch`."""


class _Parked(NamedTuple):
    """A claim that waits for room under `MAX_ASYNC_TASKS`. The scheduler would start it at once."""

    claim: Claim
    lease_until: int
    undo_at: int


class _LaneState:
    def __init__(self, lane: Lane, job: JobId, instance: ServerInstance) -> None:
        queue, function = lane.queue, lane.target.function
        options = options_of(instance.functions[function])
        self.lane = lane
        self.capacity = instance.capacities[function]
        self.declared = instance.signatures[function].declared
        self.is_once = options.at_most_once
        self.needs_loop = function in instance.invoker.loop_functions
        self.options = options
        # With `at_most_once`, the instance never runs a message again by itself. Only the journal does.
        priority = effective_priority_of(queue.priority, is_call=False)
        self.header = partial(
            Header, job, queue.route, lane.stage, True, effective_priority=priority, caller=queue.server
        )
        self.job = job
        self.request: SlotRequest | None = None
        self.reserved = self.offered = self.paused_until = 0
        """The slots and tasks of the offers that the dispatcher has not answered."""
        self.in_order_until = 0
        self.pace = Pace()
        self.has_prefetched = False
        self.ahead: list[int] = []
        """The ids of the recent `Invoke` requests that had more claims than slots."""
        self.parked: list[_Parked] = []
        self.awaiting = Counter[int]()
        """For how many other tasks each running one is waiting, by the sequence number of its message."""
        self.awaiting_own = Counter[int]()
        """The same for the waits for tasks that need this function too."""
        self.skipped_turns = 0
        """How often other lanes have got a part of the function's `MAX_ASYNC_TASKS` since this one has."""

    @property
    def turn(self) -> tuple[bool, int, int]:
        """The order in which lanes get slots. Higher priorities come first, but starve no other."""
        return self.skipped_turns < MAX_SKIPPED_TURNS, -self.lane.queue.priority, -self.skipped_turns

    @property
    def may_claim_ahead(self) -> bool:
        if self.is_once or self.options.task_limit or (self.capacity.rate and not self.capacity.calls):
            return False
        return self.pace.prefetch_ns > 0 or not self.options.shares_process

    @property
    def may_hand_over(self) -> bool:
        """Whether a `Handover` can claim the lane's next task."""
        is_plain = not (self.is_once or self.capacity.rate or self.options.name_of or self.options.task_limit)
        return is_plain and len(self.lane.queue.route) == 1

    def messages(self, slots: int) -> int:
        return slots * (self.capacity.batch or 1)


class LocalRunner:
    """The dispatcher's thread takes `offers` and `outcomes`, and `wake` is called when there are new ones."""

    def __init__(self, instance: ServerInstance, wake: Callable[[], None]) -> None:
        self.offers: deque[Offer] = deque()
        self.outcomes: deque[Outcome] = deque()
        self.failing: frozenset[str] = frozenset()
        self.at_limit: frozenset[str] = frozenset()
        """The functions whose ready tasks wait because of `MAX_ASYNC_TASKS`."""
        self._reservation_ns = RESERVATION_NS
        self._instance = instance
        self._host = instance.host
        self._scheduler = instance.scheduler
        self._loop_watch = instance.invoker.executor.loop_watch
        self._is_awaiting_loop = False
        self._wake = wake
        self._lanes: dict[Lane, _LaneState] = {}
        self._lanes_of = defaultdict[str, list[_LaneState]](list)
        self._wanted: Mapping[Lane, bool] = {}
        self._claims: dict[int, Claim] = {}
        """The claims that have no outcome yet, by the sequence number of their message."""
        self._overdue: dict[int, Claim | None] = {}
        """The messages whose functions have timed out and not returned, with the claim once that was reported."""
        self._streaks: dict[str, int] = {}
        self._rate_use = RateUse()
        self._ended_keys = EndedKeys(self._host, self._end_with_keys)
        self._next_sequence = 0
        self._invoke_ids = count(_FIRST_INVOKE_ID)
        self._reserved_since: int | None = None
        self._is_watching = self._is_draining = self._is_stopped = False
        self._scheduler.tasks = self
        instance.health.listeners.append(self._update_requests)
        instance.invoker.outcomes.on_task_wait = lambda *wait: self._host.submit(partial(self._on_task_wait, *wait))

    @property
    def overdue_count(self) -> int:
        """The number of claims whose functions have timed out and not returned. Thread-safe."""
        return len(self._overdue)

    def hung_claims(self) -> list[Claim]:
        """Return the overdue claims, if the instance is hung and no supervisor will replace it. Thread-safe."""
        health = self._instance.health
        if not health.hang or health.is_replaced_if_hung:
            return []
        return [claim for claim in self._overdue.copy().values() if claim is not None]

    def held_by_rate(self) -> list[str]:
        """List the functions whose tasks wait for their `rate`, and not for a slot."""
        wanted = {lane.target.function for lane in self._wanted}
        exhausted = self._rate_use.exhausted(self._host.now() / 1e9)
        return [f"{self._instance.name}.{function}" for function in exhausted if function in wanted]

    def set_round_trip(self, round_trip_ns: int) -> None:
        """Adapt the reservations to the journal's usual round-trip time. Thread-safe."""
        self._reservation_ns = max(RESERVATION_NS, min(RESERVATION_ROUND_TRIPS * round_trip_ns, MAX_RESERVATION_NS))

    def claimable(self) -> Claimable:
        """Return the functions whose tasks need nothing but a call on this instance. Thread-safe."""
        instance = self._instance
        traits, restricted = instance.settings.traits, instance.restricted_functions
        if traits.kind.hooks or traits.join != "arrival" or instance.role == "leader":
            return {}
        return {name: restricted.get(name) for name in instance.functions}

    def update(
        self, answered: Sequence[Offer], claims: Sequence[Claim], wanted: Mapping[Lane, bool], lease_until: int
    ) -> None:
        """Start the claims that the dispatcher has made for the offers `answered`, and free the slots that are left.

        `wanted` has the lanes that may have more ready tasks, and whether the function of each works elsewhere. No
        function starts after the time `lease_until`.
        """
        if self._is_stopped:
            return
        if answered:
            self._instance.leave_fast_path()
        self._want({lane: wanted[lane] for lane in self._wanted if lane in wanted})
        by_lane = {lane: list(group) for lane, group in groupby(claims, lambda claim: claim.lane)}
        for lane in dict.fromkeys(offer.lane for offer in answered):
            state, offers = self._lanes[lane], [offer for offer in answered if offer.lane == lane]
            # The slots of a later offer go to these claims if necessary, so that its own cannot overtake them.
            needed = ceil(len(by_lane.get(lane, ())) / state.messages(1))
            slots = min(state.reserved, max(needed, sum(offer.slots for offer in offers)))
            state.reserved -= slots
            state.offered = max(0, state.offered - sum(offer.tasks for offer in offers))
            self._start(state, by_lane.get(lane, []), slots, lease_until)
        self._want(wanted)
        self._update_at_limit()
        if answered:
            self._reserved_since = self._host.now() if any(state.reserved for state in self._lanes.values()) else None
            self._report_activity(0, 0)

    def revoke(self, claims: Collection[ClaimId]) -> None:
        """Skip these claims, or tell their functions that they are cancelled."""
        by_lane: dict[Lane, set[int]] = {}
        for sequence, claim in self._claims.items():
            if claim.claim_id in claims:
                by_lane.setdefault(claim.lane, set()).add(sequence)
        for lane, sequences in by_lane.items():
            self._scheduler.abandon(Abandon(self._lanes[lane].job, frozenset(sequences)))
        for state in self._lanes.values():
            if any(parked.claim.claim_id in claims for parked in state.parked):
                self._undo_parked(state)

    def drain(self) -> None:
        """Undo the prefetched claims that have not started, so that other workers can run them at once."""
        self._is_draining = True
        for state in self._lanes.values():
            self._undo_parked(state)
            if state.has_prefetched:
                self._instance.leave_fast_path()
                for invoke_id in state.ahead[::-1]:
                    self._withdraw(state, invoke_id, 0)

    def stop(self) -> None:
        """Start nothing more, and ignore further outcomes."""
        self._is_stopped = True
        self._ended_keys.flush()
        self._want({})
        for state in self._lanes.values():
            self._undo_parked(state)

    def unfinished(self) -> list[tuple[Claim, bool]]:
        """Return the claims that had no outcome at `stop`, and whether each function is at-most-once. Thread-safe."""
        return [(claim, self._lanes[claim.lane].is_once) for claim in self._claims.values()]

    # -- slots --------------------------------------------------------------------------------------------------------

    def _want(self, lanes: Mapping[Lane, bool]) -> None:
        self._wanted = lanes
        for lane in lanes:
            if lane not in self._lanes:
                job = JobId(self._host.transport.peer, 0, len(self._lanes) + 1)
                self._lanes[lane] = _LaneState(lane, job, self._instance)
                self._lanes_of[lane.target.function].append(self._lanes[lane])
        self._update_requests()

    def _update_requests(self) -> None:
        if self._wanted:
            self._instance.leave_fast_path()
        self._update_in_turn(self._lanes.values())

    def _update_in_turn(self, states: Iterable[_LaneState]) -> None:
        for state in sorted(states, key=lambda state: state.turn):  # the first to ask get the slots that are free now
            self._update_request(state)

    def _update_affected(self, state: _LaneState) -> None:
        """Update the requests after a change in the number of the lane's tasks."""
        if state.capacity.calls:
            self._update_request(state)
            return
        states = self._lanes_of[state.lane.target.function]
        for other in states:
            if other.parked and (room := self._room(other.lane.target.function)):
                self._start_parked(other, room, 0)
        self._update_in_turn(states)

    def _update_request(self, state: _LaneState) -> None:
        slots = self._slots_wanted(state)
        if state.request is not None and state.request.slots:
            self._scheduler.resize_request(state.request, slots)
        elif slots:
            state.request = SlotRequest(slots, partial(self._on_granted, state))
            self._scheduler.request_slots(state.header(), state.request)

    def _slots_wanted(self, state: _LaneState) -> int:
        function = state.lane.target.function
        if state.lane not in self._wanted or not self._instance.can_run(function):
            return 0
        if self._waits_for_loop(state):
            return 0
        if state.capacity.calls:
            slots = 2 * state.capacity.calls  # more than can be granted, so that the request keeps its place
        else:
            slots = self._unreserved_room(state)
        if self._is_held_back(state):
            return int(slots > 0 and not state.offered and self._host.now() >= state.paused_until)
        return slots

    def _room(self, function: str) -> int:
        """Return how many more tasks a function without `concurrency` may start. The scheduler cannot count them,
        because it must not limit the function's calls.
        """
        running = sum(state.pace.unfinished - len(state.awaiting) for state in self._lanes_of[function])
        overdue = sum(claim is not None and claim.lane.target.function == function for claim in self._overdue.values())
        return max(0, MAX_ASYNC_TASKS - running - overdue)

    def _unreserved_room(self, state: _LaneState) -> int:
        function = state.lane.target.function
        of_function = self._room(function) - sum(other.reserved for other in self._lanes_of[function])
        of_lane = MAX_LANE_TASKS - state.pace.unfinished + len(state.awaiting_own) - state.reserved
        return max(0, min(of_function, of_lane))

    def _update_at_limit(self) -> None:
        """A function needs more than a lack of room to count, because a lane with a single task reserves all of it."""
        states = (self._lanes[lane] for lane in self._wanted)
        full = (
            state.lane.target.function for state in states if not (state.capacity.calls or self._unreserved_room(state))
        )
        at_limit = {function for function in full if self._room(function) < MAX_ASYNC_TASKS / 2}
        if at_limit != self.at_limit:
            self.at_limit = frozenset(at_limit)
            self._wake()

    def _on_task_wait(self, sequence: int, route: str, change: int) -> None:
        if (claim := self._claims.get(sequence)) is None:  # an asyncio task has outlived the function
            return
        state = self._lanes[claim.lane]
        for waits in (state.awaiting, state.awaiting_own) if str(claim.lane.target) in route else (state.awaiting,):
            waits[sequence] += change
            if not waits[sequence]:
                del waits[sequence]
        self._update_affected(state)

    def _is_held_back(self, state: _LaneState) -> bool:
        return state.lane.target.function in self.failing and self._wanted.get(state.lane, False)

    def _waits_for_loop(self, state: _LaneState) -> bool:
        """Whether the lane's tasks could not start, because their event loop is blocked. If so, slots are requested
        again once it has turned.

        Claims that are already under way are kept. If they were undone, a loop that is blocked most of the time
        might never get a task from a slow journal.
        """
        if not (state.needs_loop and self._loop_watch.blocked_ns()):
            return False
        if not self._is_awaiting_loop:
            self._is_awaiting_loop = True
            self._loop_watch.call_after_turn(self._on_loop_turned)
        return True

    def _on_loop_turned(self) -> None:
        self._is_awaiting_loop = False
        self._update_requests()

    def _on_granted(self, state: _LaneState, slots: int) -> None:
        if self._waits_for_loop(state):  # the request is older than the blockage, and has waited for its `rate`
            if state.request is not None:
                self._scheduler.resize_request(state.request, 0)
            self._scheduler.use_slots(state.lane.target.function, slots)
            return
        state.reserved += slots
        if self._reserved_since is None:
            self._reserved_since = self._host.now()
        if not self._is_watching:
            self._is_watching = True
            self._host.call_at(self._reserved_since + self._reservation_ns, self._check_reservations)
        self._offer(state, slots)
        if not state.capacity.calls:
            self._end_turn(state)

    def _end_turn(self, state: _LaneState) -> None:
        """Take the room that a lane has been granted from the function's other lanes."""
        for other in self._lanes_of[state.lane.target.function]:
            other.skipped_turns = other.skipped_turns + 1 if other is not state and other.lane in self._wanted else 0
            if other.request is not None and other.request.slots:
                self._scheduler.resize_request(other.request, min(other.request.slots, self._unreserved_room(other)))

    def _offer(self, state: _LaneState, slots: int) -> None:
        tasks = state.messages(slots)
        may_claim_ahead = state.may_claim_ahead and self._host.now() >= state.in_order_until
        if may_claim_ahead and state.lane in self._wanted and not self._is_held_back(state):
            most = self._most_claims(state, has_turn=slots > 0)
            tasks = max(tasks, most - state.pace.unfinished - len(state.parked) - state.offered)
        if tasks > 0:
            state.offered += tasks
            prefetched = tasks - state.messages(slots) if state.pace.prefetch_ns else 0
            state.has_prefetched |= prefetched > 0
            self.offers.append(Offer(state.lane, slots, tasks, prefetched))
            self._wake()

    def _most_claims(self, state: _LaneState, *, has_turn: bool) -> int:
        """Return how many claims the lane may have with those that it claims ahead, or 0 if it may claim none ahead."""
        at_once = state.messages(state.capacity.calls or MAX_ASYNC_TASKS)
        if not (ahead := state.pace.ahead(at_once, self._host.now())):
            return 0
        if state.capacity.calls:
            return at_once + ahead
        others = self._lanes_of[state.lane.target.function]
        if not has_turn and any(other is not state and other.lane in self._wanted for other in others):
            return 0  # parked claims take all the room that becomes free, so the others would never get a turn
        return min(at_once + ahead + len(state.awaiting), MAX_LANE_TASKS + len(state.awaiting_own))

    def _check_reservations(self) -> None:
        """Free the reserved slots if the dispatcher has not used them in time, and ask for none until it is back."""
        since = self._reserved_since
        if since is not None and self._host.now() < since + self._reservation_ns:
            self._host.call_at(since + self._reservation_ns + 1_000_000, self._check_reservations)
            return
        self._is_watching, self._reserved_since = False, None
        if since is not None:
            self._want({})
            self.offers.clear()
            for state in self._lanes.values():
                slots, state.reserved, state.offered = state.reserved, 0, 0
                self._scheduler.use_slots(state.lane.target.function, slots)
            self._wake()

    # -- claims -------------------------------------------------------------------------------------------------------

    def _start(self, state: _LaneState, claims: Sequence[Claim], slots: int, lease_until: int) -> None:
        function, now = state.lane.target.function, self._host.now()
        if self._is_draining or not self._instance.can_run(function):
            self._end(list(map(Unstarted, claims)))
            claims = []
        if self._is_held_back(state):
            state.paused_until = now + FAILING_PAUSE_NS
            self._host.call_at(state.paused_until + 1_000_000, self._update_requests)
        if any(claim.limit or claim.key_rate for claim in claims):
            state.in_order_until = now + IN_ORDER_NS
        if claims:
            state.pace.prefetch_ns = self._prefetch_ns(state, claims)
        withdraw_at = now + max(START_NS, 2 * state.pace.prefetch_ns)
        if state.capacity.calls:
            self._invoke(state, claims, slots, lease_until, withdraw_at)
            return
        state.parked += [_Parked(claim, lease_until, withdraw_at) for claim in claims]
        self._start_parked(state, self._room(function), slots)
        if not state.may_claim_ahead or now < state.in_order_until:
            # Since the grant, the reservation may have ended, or tasks may have stopped awaiting others.
            self._undo_parked(state)
        elif claims and state.parked:
            self._host.call_at(withdraw_at + 1_000_000, partial(self._undo_parked_if_late, state))

    def _start_parked(self, state: _LaneState, count: int, slots: int) -> None:
        if not self._instance.can_run(state.lane.target.function):
            self._undo_parked(state)
        starting, state.parked = state.parked[:count], state.parked[count:]
        if not starting:
            self._scheduler.use_slots(state.lane.target.function, slots)
            return
        claims = [parked.claim for parked in starting]
        self._invoke(state, claims, slots, starting[0].lease_until, self._host.now() + START_NS)

    def _undo_parked_if_late(self, state: _LaneState) -> None:
        if state.parked and state.parked[0].undo_at <= self._host.now():
            self._undo_parked(state)

    def _undo_parked(self, state: _LaneState) -> None:
        """Undo all of the lane's parked claims, so that none overtakes another."""
        if state.parked:
            self._end([Unstarted(parked.claim) for parked in state.parked])
            state.parked = []

    def _invoke(
        self, state: _LaneState, claims: Sequence[Claim], slots: int, lease_until: int, withdraw_at: int
    ) -> None:
        function, now, invokes = state.lane.target.function, self._host.now(), []
        state.pace.add(len(claims), now)
        for (tries, _), group in groupby(claims, lambda claim: (claim.failed_tries, claim.crashes)):
            invokes.append(self._invoke_for(state, list(group), tries, lease_until))
            self._host.call_at(withdraw_at, partial(self._withdraw, state, invokes[-1].invoke_id, 0))
        if len(claims) > state.messages(slots):
            state.ahead += [invoke.invoke_id for invoke in invokes]
        self._scheduler.use_slots(function, slots, invokes)
        if state.capacity.rate and claims:
            calls = ceil(len(claims) / state.messages(1))
            self._rate_use.add(function, calls * self._scheduler.rate_limited[function].interval_ns / 1e9, now / 1e9)

    def _prefetch_ns(self, state: _LaneState, claims: Sequence[Claim]) -> int:
        """Return the smallest `prefetch` of these tasks. Each of a Django worker's tasks has its own options."""
        if self._host.now() < state.in_order_until:
            return 0
        name_of, children = state.options.name_of, self._instance.invoker.named
        if name_of is None or children is None:
            return state.options.prefetch_ns
        if not children.has_prefetch:  # saves decoding the payloads
            return 0
        return min(children.prefetch_ns(name_of(claim.payload)) for claim in claims)

    def _invoke_for(self, state: _LaneState, claims: Sequence[Claim], tries: int, start_by: int) -> Invoke:
        sequences = range(self._next_sequence, self._next_sequence + len(claims))
        self._next_sequence = sequences.stop
        self._claims.update(zip(sequences, claims, strict=True))
        form = StringForm.OTHER if state.lane.stage else state.declared.argument
        payloads: list[Payload] = [convert(claim.payload, StringForm(claim.form), form) for claim in claims]
        metadata = dict(zip(sequences, [claim.message_metadata(is_local=True) for claim in claims], strict=True))
        if expiries := [claim.start_by for claim in claims if claim.start_by is not None]:
            start_by = min(start_by, self._host.now() + int(min(expiries) * 1e9) - self._host.wall())
        batch = Batch(state.header(start_by=start_by), 0, sequences, payloads, tries=tries, metadata=metadata)
        batch.deaths = (Death(self._instance.name, Peer("")),) * claims[0].crashes  # for a shared child process
        return Invoke(next(self._invoke_ids), batch, None)

    def _withdraw(self, state: _LaneState, invoke_id: int, repeats: int) -> None:
        """Undo the unstarted claims of an `Invoke`, and those that were queued behind them."""
        unfinished = self._scheduler.count_unfinished(invoke_id)
        state.ahead = list(filter(self._scheduler.count_unfinished, state.ahead))
        behind = [later for later in state.ahead if later > invoke_id]
        for withdrawn in (*behind[::-1], invoke_id) if unfinished else ():
            self._scheduler.withdraw(Withdraw(withdrawn))
        # A child process gives up its unstarted calls a little later, so ask again.
        if unfinished > state.messages(1) and state.may_claim_ahead and repeats < MAX_WITHDRAW_REPEATS:
            again = partial(self._withdraw, state, invoke_id, repeats + 1)
            self._host.call_at(self._host.now() + START_NS, again)

    def on_finished(self, finished: event.Finished) -> None:
        if self._is_stopped:
            return
        claims = list(map(self._claims.pop, finished.sequences))
        state = self._lanes[claims[0].lane]
        success = state.declared.result.value, state.lane.stage + 1, state.is_once
        outcomes: list[Outcome] = []
        statuses = finished.statuses or [Status.OK] * len(claims)
        for sequence, claim, payload, status in zip(
            finished.sequences, claims, finished.payloads, statuses, strict=True
        ):
            if status == Status.OK and isinstance(payload, bytes):
                outcomes.append(Finished(claim, (payload,), *success))
            elif status in (Status.MANY, Status.EMPTY):
                outcomes.append(Finished(claim, payload.results if isinstance(payload, Split) else (), *success))
            elif status in (Status.CANCELLED, Status.BUSY):
                outcomes.append(Unstarted(claim))
            else:
                outcome = outcome_of_failure(claim, status, payload, claim.lane.queue.route, is_once=state.is_once)
                if sequence in self._overdue and isinstance(outcome, Failed):
                    self._overdue[sequence], outcome = claim, outcome._replace(is_running=True)
                outcomes.append(outcome)
        ran = len(claims) - statuses.count(Status.CANCELLED) - statuses.count(Status.BUSY)
        state.pace.remove(len(claims), ran, self._host.now())
        for sequence in finished.sequences if state.awaiting else ():
            del state.awaiting[sequence], state.awaiting_own[sequence]
        failures = []
        if finished.statuses:  # otherwise all have succeeded
            failures = [outcome for outcome in outcomes if type(outcome) is Failed and outcome.is_fault]
        self._count_failures(state.lane.target.function, failures, ran)
        self._report_activity(ran, sum(failure.retry is None for failure in failures))
        if all(type(outcome) is Finished and outcome.claim.key is not None for outcome in outcomes):
            # If the lane has ready tasks, the free slot leads to a transaction anyway.
            is_urgent = state.is_once or state.options.limit > 0 or state.lane in self._wanted
            self._ended_keys.add(outcomes, may_wait=not is_urgent and len(self._claims) >= MIN_RUNNING_TASKS)
        else:
            self._end(outcomes)
        self._update_affected(state)
        if ran and not self._waits_for_loop(state):
            self._offer(state, 0)

    def _end_with_keys(self, outcomes: Sequence[Outcome]) -> None:
        """Pass on the outcomes, together with the slots that are free now for the next tasks of their keys."""
        self.outcomes.extend(outcomes)
        # A lane whose tasks have a `limit` takes turns, for which a `Handover` has too few round trips.
        lanes = (outcome.claim.lane for outcome in outcomes if not outcome.claim.limit)
        wanted = self._wanted
        more = {lane: False for lane in lanes if lane not in wanted and self._lanes[lane].may_hand_over}
        if more and not self._is_draining and not self._is_stopped:
            self._want({**wanted, **more})
            self._want(wanted)
        self._wake()

    def on_overdue(self, sequences: Sequence[int], *, is_running: bool) -> None:
        if is_running:
            self._overdue.update(dict.fromkeys(sequences))
        else:
            self._end([Released(claim) for sequence in sequences if (claim := self._overdue.pop(sequence))])
            self._host.call_soon(self._update_requests)

    def _end(self, outcomes: Sequence[Outcome]) -> None:
        self.outcomes.extend(outcomes)
        self._wake()

    def _count_failures(self, function: str, failures: Sequence[Failed], ran: int) -> None:
        if ran > len(failures):
            self._streaks.pop(function, None)
        elif first_tries := sum(not failure.claim.failed_tries for failure in failures):
            self._streaks[function] = self._streaks.get(function, 0) + first_tries
        if self._streaks or self.failing:
            self.failing = frozenset(name for name, streak in self._streaks.items() if streak >= FAILING_STREAK)

    def _report_activity(self, handled: int, failed: int) -> None:
        function = next((claim.lane.target.function for claim in self._claims.values()), "")
        self._instance.record_tasks(len(self._claims), function, handled, failed)
