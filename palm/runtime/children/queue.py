"""The queue of a function with `process=True`, which sends its messages to child processes.

Each transfer to a child process has a fixed cost equal to that of about a hundred messages, so messages are sent in
batches that take about two milliseconds to run. A batch is stored as one list per field instead of one object per
message, which keeps the cost per message low. If a child process dies, only the message that it was running is
suspected of causing the crash.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from itertools import compress
from typing import Any

from palm.core.delivery.lost_messages import is_poison
from palm.core.delivery.quarantine import suspect_room
from palm.core.effect import Invoke
from palm.core.message import Retry, Status, metadata_for, select_items
from palm.ports.child import ChildMessages
from palm.ports.host import Timer
from palm.runtime.children.pool import Children
from palm.runtime.user_code.context import CallContext
from palm.runtime.user_code.invocation import Invocation, OwnInvocation
from palm.runtime.user_code.options import Options
from palm.runtime.user_code.outcomes import Lost
from palm.runtime.user_code.retries import Retries
from palm.runtime.user_code.runner import Raised

TARGET_BATCH_NS = 2_000_000
"""How long one batch of calls should keep a child process busy."""
MAX_BATCH_CALLS = 2_048
"""The maximum number of calls that are sent to a child process in one batch."""
MAX_ISOLATED_CALLS = 4
"""The maximum number of messages that are retried at the same time, each in a process of its own, because they may have
crashed a process that they shared with other calls.
"""


class MessageGroup:
    """Messages that arrived in the same batch, have been tried equally often, and were involved in the same child
    process crashes.
    """

    __slots__ = ("invocation", "places", "tries", "deaths")

    def __init__(
        self, invocation: Invocation, places: Sequence[int], tries: int = 0, deaths: tuple[str, ...] = ()
    ) -> None:
        self.invocation = invocation
        self.places = places
        """The indices of these messages in the batch that they arrived in."""
        self.tries = tries
        """How many times the function has already run for these messages."""
        self.deaths = deaths
        """A description of each child process that died while running these messages."""

    def part(self, places: Sequence[int]) -> MessageGroup:
        return MessageGroup(self.invocation, places, self.tries, self.deaths)

    @property
    def is_last_chance(self) -> bool:
        """Whether these messages would be given up as dead letters if their child process crashed once more."""
        return is_poison((*self.deaths, ""))

    def given(self, now: int) -> ChildMessages:
        effect, places = self.invocation.effect, self.places
        batch, expires = effect.batch, effect.expires
        attempts, sequences = batch.attempts, select_items(batch.sequences, places)
        return ChildMessages(
            effect.invoke_id,
            batch.header,
            sequences,
            select_items(batch.payloads, places),
            None if attempts is None else select_items(attempts, places),
            self.tries + 1,
            None if expires is None else expires - now,
            metadata_for(batch.metadata, sequences),
            batch.watermark,
        )


class ChildQueue:
    """Queues the messages of one function and passes them to child processes in batches.

    Implements `palm.runtime.user_code.context.CallQueue`.
    """

    def __init__(self, context: CallContext, children: Children, name: str, options: Options) -> None:
        host, reporter = self.host, self.reporter = context.host, context.reporter
        self.outcomes = context.outcomes
        self._in_order = context.in_order
        self.retries_timeouts = options.retries_timeouts
        self.name = name
        self.batch = options.batch
        """The maximum number of messages per call, or None if the function takes a single message."""
        self.shares_process = options.shares_process
        self.isolated = 0
        """The number of calls that are running in a process of their own because they may have crashed a shared
        process.
        """
        self.timeout_ns = options.timeout_ns
        self.retries = Retries(host, name, options, reporter.stats_of[name])
        self._children = children
        self._queue: deque[MessageGroup] = deque()
        """The waiting messages, in the order in which they will run."""
        self._free = options.concurrency or 1
        """How many more calls of this function may run at the same time. Never negative."""
        self._each = TARGET_BATCH_NS
        """How long a recent call took (ns)."""
        self._size = 1
        """The number of calls that take about `TARGET_BATCH_NS`, from 1 to `MAX_BATCH_CALLS`."""

    def submit(self, effect: Invoke) -> None:
        invocation = Invocation(effect, self.outcomes)
        self.reporter.add(self.name, invocation)
        self._enqueue(invocation)

    def submit_own(self, effect: Invoke, done: Callable[[list[Any]], None]) -> OwnInvocation:
        """Queue calls that PALM makes itself, such as the steps of a reduction. `done` gets their outcomes once all
        have finished.
        """
        invocation = OwnInvocation(effect, self.outcomes, done)
        self._enqueue(invocation)
        return invocation

    def _enqueue(self, invocation: Invocation) -> None:
        self._queue.append(MessageGroup(invocation, range(invocation.unfinished), invocation.effect.batch.tries))
        if self.batch is None:
            self.pump()
        else:  # a batch can be made of several invocations that arrive together
            self.host.call_soon(self.pump)

    def cancel_unstarted(self, invocation: Invocation) -> None:
        """Report the messages of `invocation` that are still queued as cancelled.

        A message that was running when a child process crashed stays in the queue, so that its crash count is not lost.
        A message involved in a crash is removed from the queue only if child processes can no longer be started.
        """
        waiting = [group for group in self._queue if group.invocation is invocation]
        for group in waiting if self._children.is_unable else [one for one in waiting if not one.deaths]:
            self._queue.remove(group)
            self.reporter.finish_soon(invocation, group.places, [Status.CANCELLED] * len(group.places))

    def withdraw(self, invocations: Sequence[Invocation]) -> None:
        """Remove cancelled and expired messages from the queue, and report their status."""
        self._queue = deque(group for group in map(self._wanted, self._queue) if group.places)

    def again(self, groups: Sequence[MessageGroup]) -> None:
        """Put unfinished messages back at the front of the queue."""
        self._queue.extendleft(reversed(groups))

    def pump(self) -> None:
        """Send waiting messages to the child processes, up to the function's concurrency limit."""
        if self._queue and self._children.is_unable:
            self._give_away()
            return
        while self._queue and self._free:
            if self.isolated >= MAX_ISOLATED_CALLS and self._queue[0].is_last_chance:
                break
            each = self.batch or 1
            waiting, most = 0, self._free * self._size * each
            for group in self._queue:
                waiting += len(group.places)
                if waiting >= most:
                    waiting = most
                    break
            calls = -(-waiting // each)
            if groups := self._next(-(-calls // self._free) * each):
                self._free -= 1
                self._children.run(ChildBatch(self, groups))

    def _give_away(self) -> None:
        """Reject the queued messages that another instance could run, because this instance cannot start any child
        process.
        """
        kept: deque[MessageGroup] = deque()
        for group in self._queue:
            if self._may_refuse(group.invocation):
                self.reporter.finish_soon(group.invocation, group.places, [Status.CANCELLED] * len(group.places))
            else:
                kept.append(group)
        self._queue = kept

    def _may_refuse(self, invocation: Invocation) -> bool:
        """Return whether these messages may be rejected, so that another instance runs them.

        A server that processes messages in order cannot reject any, because each message already has a fixed position
        in that order. Messages that the leader of a parallel server has assigned to this instance are not rejected
        either, because the leader reassigns them on its own.
        """
        effect = invocation.effect
        is_from_leader = effect.batch.header.direction and effect.invoke_id >= 0
        return not (self._in_order or is_from_leader or isinstance(invocation, OwnInvocation))

    def record(self, calls: int, took: int) -> None:
        """Update the batch size after a child process has made `calls` calls in `took` ns. `took` is 0 if the time is
        unknown.
        """
        if calls and took and self.timeout_ns is None and not self.shares_process:
            # Track the fastest recent call. Slow ones may only have been waiting for a CPU.
            self._each = min(took // calls, self._each + (self._each >> 3))
            self._size = max(1, min(MAX_BATCH_CALLS, TARGET_BATCH_NS // max(self._each, 1)))

    def over(self) -> None:
        """Record that a child process has finished its batch, and start more queued messages."""
        self._free += 1
        self.pump()

    def raised(self, group: MessageGroup, place: int, outcome: Raised) -> None:
        """Handle a retriable exception from one message."""
        invocation, tries = group.invocation, group.tries + 1
        end = self.retries.decide(tries, outcome.failure, invocation.effect.expires)
        if isinstance(end, Retry) and isinstance(invocation, OwnInvocation):  # the scheduler does not know these calls
            again = MessageGroup(invocation, [place], tries, group.deaths)
            self.host.call_at(self.host.now() + end.delay, lambda: self._requeue(again))
        else:
            self.reporter.finish_soon(invocation, [place], [end])

    def lost(self, group: MessageGroup, how: str) -> None:
        """Retry or fail the messages that a child process was running when it died."""
        invocation, deaths = group.invocation, (*group.deaths, how)
        if invocation.effect.batch.header.at_most_once:
            status = Status.UNKNOWN_FATE
            text = f"{how} while running this at-most-once message: it may or may not have run"
        elif is_poison(deaths):
            status = Status.DEAD_LETTERED
            text = f"{len(deaths)} child processes died while they had this message: {', '.join(deaths)}"
        else:
            self.again([MessageGroup(invocation, group.places, group.tries, deaths)])
            return
        lost = [
            Lost(status, self.outcomes.crash_failure(self.name, text, invocation.attempt(one))) for one in group.places
        ]
        self.reporter.finish_soon(invocation, group.places, lost)

    def _requeue(self, group: MessageGroup) -> None:
        self._queue.append(group)
        self.pump()

    def _next(self, count: int) -> list[MessageGroup]:
        """Take up to `count` messages from the queue. Messages that no longer need to run are reported and skipped."""
        groups: list[MessageGroup] = []
        while count and self._queue:
            # A message that may have crashed a process is not batched with other messages, and a message from a failed
            # batch is retried alone.
            first = self._queue[0]
            is_from_failed_batch = self.batch and first.tries
            if first.deaths or is_from_failed_batch:
                if groups:
                    break
                count = min(
                    count, len(first.places), 1 if is_from_failed_batch else suspect_room(len(first.deaths), ())
                )
            group = self._queue.popleft()
            if len(group.places) > count:
                self._queue.appendleft(group.part(group.places[count:]))
                group = group.part(group.places[:count])
            count -= len(group.places)
            group = self._wanted(group)
            if group.places:
                groups.append(group)
        return groups

    def _wanted(self, group: MessageGroup) -> MessageGroup:
        invocation, places = group.invocation, group.places
        if invocation.abandoned:
            gone = [place for place in places if place in invocation.abandoned]
            self.reporter.finish_soon(invocation, gone, [Status.CANCELLED] * len(gone))
            places = [place for place in places if place not in invocation.abandoned]
        if self.outcomes.has_passed(invocation.effect.expires):
            self.reporter.finish_soon(invocation, places, [Status.EXPIRED] * len(places))
            places = ()
        return group.part(places)


class ChildBatch:
    """One batch of messages that is sent to a child process. Implements
    `palm.runtime.children.assignment.Assignment`.
    """

    def __init__(self, queue: ChildQueue, groups: list[MessageGroup]) -> None:
        self.function = queue.name
        self.sizes = None if queue.batch is None else _sizes(sum(len(one.places) for one in groups), queue.batch)
        # A crash ends all calls of a shared process, so a message runs alone before it can become a dead letter.
        self._is_isolated = queue.shares_process and groups[0].is_last_chance
        self.is_concurrent = queue.shares_process and not self._is_isolated
        queue.isolated += self._is_isolated
        self._queue = queue
        self._left = deque(groups)
        """The unfinished messages, in the order in which they run."""
        self._sizes_left = deque(self.sizes or ())
        self._timer: Timer | None = None
        """The timer that fires when the function has exceeded its timeout."""
        self._timed_out: list[tuple[MessageGroup, list[Raised]]] = []
        """Messages that have timed out, and will be retried once their killed child process has exited."""

    @property
    def messages(self) -> list[ChildMessages]:
        now = self._queue.host.now()  # a child may take long to start
        return [group.given(now) for group in self._left]

    def begins(self, kill: Callable[[], None]) -> None:
        timeout_ns = self._queue.timeout_ns
        if timeout_ns is not None:
            self._timer = self._queue.host.call_at(
                self._queue.host.now() + timeout_ns, lambda: self._overdue(timeout_ns, kill)
            )

    def _overdue(self, timeout_ns: int, kill: Callable[[], None]) -> None:
        queue, name = self._queue, self._queue.name
        for group in self._left:
            invocation = group.invocation
            ends = [
                queue.outcomes.timeout_failure(name, timeout_ns, invocation.attempt(place)) for place in group.places
            ]
            queue.reporter.stats_of[name].run_time_ns += timeout_ns * len(ends)
            if queue.retries_timeouts:
                self._timed_out.append((group, [Raised(failure) for failure in ends]))
            else:
                queue.reporter.finish_soon(invocation, group.places, ends)
        self._left.clear()
        kill()

    def ended(self, outcomes: Sequence[Any], took: int) -> None:
        calls = len(outcomes)
        if self._sizes_left:
            messages = calls = 0
            while messages < len(outcomes):
                messages += self._sizes_left.popleft()
                calls += 1
        queue, first = self._queue, 0
        queue.record(calls, took)
        if calls:
            queue.reporter.stats_of[queue.name].run_time_ns += took * len(outcomes) // calls
        for group in self._taken(len(outcomes)):
            end = first + len(group.places)
            self._report(group, outcomes[first:end])
            first = end

    def _report(self, group: MessageGroup, outcomes: Sequence[Any]) -> None:
        places = group.places
        if Raised in set(map(type, outcomes)):
            for place, one in zip(places, outcomes, strict=True):
                if type(one) is Raised:
                    self._queue.raised(group, place, one)
            good = [type(one) is not Raised for one in outcomes]
            places, outcomes = list(compress(places, good)), list(compress(outcomes, good))
        self._queue.reporter.finish_soon(group.invocation, places, outcomes)

    def _taken(self, count: int) -> list[MessageGroup]:
        """Remove and return the first `count` unfinished messages."""
        taken: list[MessageGroup] = []
        while count:
            group = self._left.popleft()
            if len(group.places) > count:
                self._left.appendleft(group.part(group.places[count:]))
                group = group.part(group.places[:count])
            count -= len(group.places)
            taken.append(group)
        return taken

    def returned(self, count: int) -> None:
        if self._sizes_left:
            count = sum(self._sizes_left.pop() for _ in range(count))
        kept = self._taken(sum(len(group.places) for group in self._left) - count)
        self._queue.again(self._left)
        self._left = deque(kept)
        self._queue.pump()

    def untaken(self) -> None:
        self._queue.again(self._left)
        self._release()

    def over(self, how: str) -> None:
        if self._timer is not None:
            self._timer.cancel()
        assert how or not self._left, "a live child has reported all its outcomes"
        for group, outcomes in self._timed_out:
            self._report(group, outcomes)
        for group in reversed(self._left):  # the messages of the call that was running
            self._queue.lost(group, how)
        self._release()

    def _release(self) -> None:
        self._queue.isolated -= self._is_isolated
        self._queue.over()

    def is_cancelled(self) -> bool:
        return all(group.invocation.is_cancelled(place) for group in self._left for place in group.places)

    def is_wanted(self, before: int) -> bool:
        for group in self._left:
            expires, abandoned = group.invocation.effect.expires, group.invocation.abandoned
            if (expires is None or expires > before) and any(place not in abandoned for place in group.places):
                return True
        return False


def _sizes(count: int, most: int) -> list[int]:
    """Divide `count` messages among calls of at most `most` messages."""
    return [min(most, count - first) for first in range(0, count, most)]
