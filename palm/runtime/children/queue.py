"""The queue of a function with `process=True`, which sends its messages to child processes.

Each transfer to a child process has a fixed overhead, regardless of how many messages it carries. The overhead is about
a hundred times the cost of adding one message to a transfer. Messages are therefore sent in batches that take about two
milliseconds to run. A batch is stored as one list per field instead of one object per message, which keeps the cost per
message low. If a child process dies, only the message that it was running is suspected of causing the crash.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import compress
from typing import Any, Protocol

from msgspec import Struct
from msgspec.structs import replace

from palm.core.delivery.quarantine import is_poison, needs_isolation, suspect_room
from palm.core.effect import Invoke
from palm.core.message import Retry, Status, metadata_for, select_messages
from palm.core.node import NEVER_NS
from palm.ports.child import ChildMessages, Notice
from palm.ports.host import Timer
from palm.runtime.user_code.declarations.options import Options
from palm.runtime.user_code.log_fields import task_id_of
from palm.runtime.user_code.queues.context import CallContext
from palm.runtime.user_code.queues.futile_reruns import RerunTally
from palm.runtime.user_code.queues.invocation import Invocation, LabelledInvocation, OwnInvocation
from palm.runtime.user_code.queues.reruns import Reruns
from palm.runtime.user_code.queues.retries import Retries
from palm.runtime.user_code.results.outcomes import Lost
from palm.runtime.user_code.runner import Raised, Rerun

TARGET_BATCH_NS = 2_000_000
"""How long one batch of calls should keep a child process busy."""
MAX_BATCH_CALLS = 2_048
"""The maximum number of calls that are sent to a child process in one batch."""
MAX_ISOLATED_CALLS = 4
"""The maximum number of messages that are retried in isolation at the same time. If a child process crashes while it
runs several calls concurrently, any of their messages may be the cause. Each of those messages is then retried in
isolation, in a child process of its own.
"""

READER_GRACE_NS = 10_000_000_000
"""How long a generator keeps its child for a reader that may only be frozen. A killed one looks the same."""

MAX_OVERHEAD_NS = 60_000_000_000
"""The time limit of each step around a named task with a shorter timeout, such as calling a signal's receivers."""

_NOT_FINAL = frozenset((Raised, Rerun))


class Children(Protocol):
    """The pool of child processes, as a queue sees it."""

    @property
    def is_unable(self) -> bool: ...

    def run(self, work: ChildBatch) -> None: ...


FindOptions = Callable[[Sequence[Any], Callable[[list[Options]], None]], None]
"""Takes the payloads of a function with `Options.name_of`, and a callback for the options of their tasks."""


class MessageGroup(Struct, eq=False):
    """A group of messages with the same history. The messages arrived in the same batch, have been run the same number
    of times (`tries`), and were involved in the same crashes of child processes.

    A group does not copy its messages. It refers to them by their indices in the incoming `Batch`, because outcomes and
    cancellations are recorded by those indices.
    """

    invocation: Invocation
    indices: Sequence[int]
    """The index that each message of this group had in the incoming batch."""
    options: Options
    tries: int = 0
    """How many times the function has already run for these messages."""
    deaths: tuple[str, ...] = ()
    """A description of each child process that died while running these messages."""
    is_rerun: bool = False
    """Whether the messages have already run in a batch that raised. See `RunningMessage.is_rerun`."""
    tally: RerunTally | None = None
    """Set if that batch's messages run again one by one."""

    def with_indices(self, indices: Sequence[int]) -> MessageGroup:
        return replace(self, indices=indices)

    def for_child(self, now: int) -> ChildMessages:
        """Copy these messages into a batch for a child process."""
        effect = self.invocation.effect
        batch = select_messages(effect.batch, self.indices)
        if self.is_rerun and batch.header.is_claimed_task:
            batch = replace(batch, header=dataclasses.replace(batch.header, start_by=NEVER_NS))
        remaining = None if effect.expires is None else effect.expires - now
        metadata = metadata_for(batch.metadata, batch.sequences)
        return ChildMessages(effect.invoke_id, replace(batch, remaining=remaining, tries=self.tries, metadata=metadata))


class ChildQueue:
    """Queues the messages of one function and passes them to child processes in batches.

    Implements `palm.runtime.user_code.queues.context.CallQueue`.
    """

    def __init__(
        self, context: CallContext, children: Children, name: str, options: Options, find: FindOptions | None = None
    ) -> None:
        host, reporter = self.host, self.reporter = context.host, context.reporter
        self.outcomes = context.outcomes
        self._in_order = context.in_order
        self._find_options = find
        self._options = options
        self.name = name
        self.batch = options.batch
        """The maximum number of messages per call, or None if the function takes a single message."""
        self.isolated = 0
        """The number of calls that are running in a process of their own because they may have crashed a shared
        process.
        """
        self._retries = {options: Retries(host, name, options, reporter.stats_of[name])}
        self._children = children
        self._queue: deque[MessageGroup] = deque()
        """The waiting messages, in the order in which they will run."""
        self.reruns: Reruns[MessageGroup] = Reruns(context, name, options, self._report_if_unwanted, self.pump)
        """The parts of failed batches, with one group for each message."""
        self._free_slots = options.concurrency or 1
        """The number of additional calls of this function that may start before its concurrency limit is reached. Never
        negative.
        """
        self._call_ns = TARGET_BATCH_NS
        """How long a recent call took (ns)."""
        self._calls_per_batch = 1
        """The number of calls per batch, chosen so that a batch runs for about `TARGET_BATCH_NS`. The value is between
        1 and `MAX_BATCH_CALLS`.
        """

    def submit(self, effect: Invoke) -> None:
        if self._find_options is None:
            self.reporter.add(self.name, invocation := Invocation(effect, self.outcomes))
            self._enqueue(invocation)
        else:
            self.reporter.add(self.name, labelled := LabelledInvocation(effect, self.outcomes))
            self._find_options(effect.batch.payloads, partial(self._enqueue_each, labelled))

    def _enqueue_each(self, invocation: LabelledInvocation, found: list[Options]) -> None:
        """Queue the batch's next messages, each with its own options."""
        for index, options in enumerate(found, len(invocation.labels)):
            stats = self.reporter.label_next(self.name, invocation, options.label)
            if options not in self._retries:
                self._retries[options] = Retries(self.host, self.name, options, stats)
            self._queue.append(MessageGroup(invocation, [index], options, invocation.effect.batch.tries))
        self.pump()

    def submit_own(self, effect: Invoke, done: Callable[[list[Any]], None]) -> OwnInvocation:
        """Queue calls that PALM makes itself, such as the steps of a reduction. The `done` callback receives the
        outcomes of the calls once all of the calls have finished.
        """
        invocation = OwnInvocation(effect, self.outcomes, done)
        self._enqueue(invocation)
        return invocation

    def _enqueue(self, invocation: Invocation) -> None:
        tries = invocation.effect.batch.tries
        self._queue.append(MessageGroup(invocation, range(invocation.unfinished), self._options, tries))
        if self.batch is None:
            self.pump()
        else:  # a batch can be made of several invocations that arrive together
            self.host.call_soon(self.pump)

    def cancel_unstarted(self, invocation: Invocation) -> None:
        """Cancel the messages of `invocation` that are still in the queue, and report their cancellation.

        A message that was requeued after a child process crashed is normally not cancelled, because the record of that
        message's crashes would be lost. If child processes can no longer be started, such a message is cancelled too.
        """
        waiting = [group for group in self._queue if group.invocation is invocation]
        for group in waiting if self._children.is_unable else [group for group in waiting if not group.deaths]:
            self._queue.remove(group)
            self.reporter.finish_soon(invocation, group.indices, [Status.CANCELLED] * len(group.indices))

    def withdraw(self, invocations: Sequence[Invocation]) -> None:
        """Remove cancelled and expired messages from the queue, and report their status."""
        self._queue = deque(group for group in map(self._without_unwanted, self._queue) if group.indices)
        self.reruns.drop_unwanted()

    def requeue_first(self, groups: Sequence[MessageGroup]) -> None:
        """Put unfinished messages back at the front of the queue."""
        self._queue.extendleft(reversed(groups))

    def pump(self) -> None:
        """Send waiting messages to the child processes, up to the function's concurrency limit."""
        if self._queue and self._children.is_unable:
            self._reject_queued()
        else:
            self._start_queued()
        # The queued messages go first, because the rate limit has already counted their call.
        while self._free_slots and not self._queue and (groups := self.reruns.pop()):
            self._free_slots -= 1
            self._children.run(ChildBatch(self, groups))

    def _start_queued(self) -> None:
        while self._queue and self._free_slots:
            if self.isolated >= MAX_ISOLATED_CALLS and needs_isolation(self._queue[0].deaths):
                break
            per_call = self.batch or 1
            waiting, max_count = 0, self._free_slots * self._calls_per_batch * per_call
            for group in self._queue:
                waiting += len(group.indices)
                if waiting >= max_count:
                    waiting = max_count
                    break
            calls = -(-waiting // per_call)
            if groups := self._pop_messages(-(-calls // self._free_slots) * per_call):
                self._free_slots -= 1
                self._children.run(ChildBatch(self, groups))

    def _reject_queued(self) -> None:
        """Reject the queued messages that another instance could run, because this instance cannot start any child
        process.
        """
        remaining: deque[MessageGroup] = deque()
        for group in self._queue:
            if self._can_reject(group.invocation):
                self.reporter.finish_soon(group.invocation, group.indices, [Status.CANCELLED] * len(group.indices))
            else:
                remaining.append(group)
        self._queue = remaining

    def _can_reject(self, invocation: Invocation) -> bool:
        """Return whether these messages may be rejected, so that another instance runs them.

        A server that processes messages in order cannot reject any, because each message already has a fixed position
        in that order. In a parallel server, one instance (the leader) assigns messages to the others. Messages that the
        leader has assigned to this instance are not rejected either, because the leader itself reassigns them.
        """
        effect = invocation.effect
        is_from_leader = effect.batch.header.direction and effect.invoke_id >= 0
        return not (self._in_order or is_from_leader or isinstance(invocation, OwnInvocation))

    def adjust_batch_size(self, calls: int, took_ns: int) -> None:
        """Update the batch size after a child process has made `calls` calls in `took_ns` ns. `took_ns` is 0 if the
        time is unknown.
        """
        options = self._options
        if calls and took_ns and options.timeout_ns is None and not options.shares_process:
            # Track the fastest recent call. Slow ones may only have been waiting for a CPU.
            self._call_ns = min(took_ns // calls, self._call_ns + (self._call_ns >> 3))
            self._calls_per_batch = max(1, min(MAX_BATCH_CALLS, TARGET_BATCH_NS // max(self._call_ns, 1)))

    def on_batch_done(self, was_isolated: bool) -> None:
        """Record that a child process has finished its batch, and start more queued messages."""
        self.isolated -= was_isolated
        self._free_slots += 1
        self.pump()

    def on_raised(self, group: MessageGroup, index: int, outcome: Raised) -> None:
        """Handle a retriable exception that the function raised while processing one message."""
        invocation, tries = group.invocation, group.tries + 1
        end = self._retries[group.options].decide(tries, outcome, invocation.effect, index)
        if isinstance(end, Retry) and isinstance(invocation, OwnInvocation):  # the scheduler does not know these calls
            retry = replace(group, indices=[index], tries=tries)
            self.host.call_at(self.host.now() + end.delay, lambda: self._requeue(retry))
        else:
            self.reporter.finish_soon(invocation, [index], [end])

    def on_child_died(self, group: MessageGroup, cause: str) -> None:
        """Retry or fail the messages that a child process was running when it died."""
        invocation, deaths = group.invocation, (*group.deaths, cause)
        if invocation.effect.batch.header.at_most_once or group.options.at_most_once:
            status = Status.UNKNOWN_FATE
            text = f"{cause} while running this at-most-once message: it may or may not have run"
        elif is_poison(deaths):
            status = Status.DEAD_LETTERED
            text = f"{len(deaths)} child processes died while they had this message: {', '.join(deaths)}"
        else:
            self.requeue_first([replace(group, deaths=deaths)])
            return
        lost = [
            Lost(status, self.outcomes.crash_failure(self.name, text, invocation.attempt(index)))
            for index in group.indices
        ]
        self.reporter.finish_soon(invocation, group.indices, lost)

    def _requeue(self, group: MessageGroup) -> None:
        self._queue.append(group)
        self.pump()

    def _pop_messages(self, count: int) -> list[MessageGroup]:
        """Take up to `count` messages from the queue. If a message no longer needs to run, its status is reported and
        the message is left out of the result.
        """
        groups: list[MessageGroup] = []
        while count and self._queue:
            # A message that may have crashed a process is not batched with other messages, and a message from a failed
            # batch is retried alone.
            first = self._queue[0]
            is_from_failed_batch = self.batch and first.tries
            if first.invocation.effect.batch.header.early and not self.batch:
                if groups:
                    break
                count = 1  # otherwise its outcome could be read with an earlier one, before the results that it yields
            if first.deaths or is_from_failed_batch:
                if groups:
                    break
                count = min(
                    count, len(first.indices), 1 if is_from_failed_batch else suspect_room(len(first.deaths), ())
                )
            group = _pop_group(self._queue, count)
            count -= len(group.indices)
            group = self._without_unwanted(group)
            if group.indices:
                groups.append(group)
        return groups

    def _without_unwanted(self, group: MessageGroup) -> MessageGroup:
        invocation, indices = group.invocation, group.indices
        if self.outcomes.has_passed(invocation.effect.batch.header.start_by) and not group.is_rerun:
            self.reporter.finish_soon(invocation, indices, [Status.CANCELLED] * len(indices))
            return group.with_indices(())
        if invocation.abandoned:
            cancelled = [index for index in indices if index in invocation.abandoned]
            self.reporter.finish_soon(invocation, cancelled, [Status.CANCELLED] * len(cancelled))
            indices = [index for index in indices if index not in invocation.abandoned]
        if self.outcomes.has_passed(invocation.effect.expires):
            self.reporter.finish_soon(invocation, indices, [Status.EXPIRED] * len(indices))
            indices = ()
        return group.with_indices(indices)

    def _report_if_unwanted(self, message: MessageGroup) -> bool:
        return not self._without_unwanted(message).indices


class ChildBatch:
    """One batch of calls to one function, which is assigned to one child process."""

    def __init__(self, queue: ChildQueue, groups: list[MessageGroup]) -> None:
        self.function = queue.name
        options = self.options = groups[0].options
        self.sizes = (
            None if queue.batch is None else _call_sizes(sum(len(group.indices) for group in groups), queue.batch)
        )
        batch = groups[0].invocation.effect.batch
        self.first_payload: Any = batch.payloads[groups[0].indices[0]]
        self.is_claim = batch.header.is_claimed_task
        self.crashes = len(batch.deaths if self.is_claim else groups[0].deaths)
        """How many processes have died while running the first message."""
        # A crash ends all calls of a shared process, so a message runs alone before it can become a dead letter.
        self._is_isolated = options.shares_process and needs_isolation(range(self.crashes))
        self.is_concurrent = options.shares_process and not self._is_isolated
        """Whether this is a single call that may run concurrently with other calls in the same child process."""
        queue.isolated += self._is_isolated
        self._queue = queue
        self._unfinished = deque(groups)
        """The unfinished messages, in the order in which they run."""
        self._unfinished_sizes = deque(self.sizes or ())
        self._timer: Timer | None = None
        """The timer that fires when the function has exceeded its timeout."""
        self._timed_out: list[tuple[MessageGroup, list[Raised]]] = []
        """The timed-out messages that are waiting to be retried. The retry starts once the child process that ran them
        has been killed and has exited.
        """
        self._overdue: list[MessageGroup] = []
        """The messages whose timeout has been reported."""

    @property
    def messages(self) -> list[ChildMessages]:
        now = self._queue.host.now()  # a child may take long to start
        return [group.for_child(now) for group in self._unfinished]

    def on_assigned(self, kill: Callable[[], None]) -> None:
        """Called when a child process receives this batch of calls. The `kill` callback stops the work: it kills the
        child process or, if other calls share that process, interrupts only this call.
        """
        self._kill = kill
        self.restart_timer(is_function=not self.options.label)  # a named task says when its function begins

    def restart_timer(self, *, is_function: bool) -> None:
        """Start the time limit of the function itself, or of a step before or after it."""
        host, timeout_ns = self._queue.host, self.options.timeout_ns
        if timeout_ns is None or not self._unfinished:
            return
        if self._timer is not None:
            self._timer.cancel()
        limit_ns = timeout_ns if is_function else max(timeout_ns, MAX_OVERHEAD_NS)
        self._timer = host.call_at(host.now() + limit_ns, partial(self._on_timeout, timeout_ns, self._kill))

    def end_unstarted(self, dead_letter: str = "") -> None:
        """Return the messages to their sender, or with a reason in `dead_letter`, fail them."""
        queue = self._queue
        outcome: Any = Status.CANCELLED
        if dead_letter:
            outcome = Lost(Status.DEAD_LETTERED, queue.outcomes.crash_failure(queue.name, dead_letter, 1))
        for group in self._unfinished:
            queue.reporter.finish_soon(group.invocation, group.indices, [outcome] * len(group.indices))
        queue.on_batch_done(self._is_isolated)

    def _on_timeout(self, timeout_ns: int, kill: Callable[[], None]) -> None:
        queue, name = self._queue, self._queue.name
        for group in self._unfinished:
            invocation = group.invocation
            failures = [
                queue.outcomes.timeout_failure(
                    name,
                    timeout_ns,
                    invocation.attempt(index),
                    self.options.label,
                    task_id_of(invocation.effect.batch, index),
                )
                for index in group.indices
            ]
            queue.reporter.stats_of[self.options.label or name].run_time_ns += timeout_ns * len(failures)
            if self.options.retries_timeouts:
                self._timed_out.append((group, [Raised(failure) for failure in failures]))
            else:
                self._overdue.append(group)
                queue.reporter.on_overdue(invocation.effect, group.indices, True)
                queue.reporter.finish_soon(invocation, group.indices, failures)
        self._unfinished.clear()
        kill()

    def on_outcomes(self, outcomes: Sequence[Any], took_ns: int) -> None:
        """Called when some of the calls have finished. `outcomes` has one item per message, and `took_ns` is the total
        duration of those calls (ns).
        """
        calls = len(outcomes)
        if self._unfinished_sizes:
            messages = calls = 0
            while messages < len(outcomes):
                messages += self._unfinished_sizes.popleft()
                calls += 1
        queue, first = self._queue, 0
        queue.adjust_batch_size(calls, took_ns)
        if calls:
            queue.reporter.stats_of[self.options.label or queue.name].run_time_ns += took_ns * len(outcomes) // calls
        reruns: list[MessageGroup] = []
        for group in self._pop_unfinished(len(outcomes)):
            end = first + len(group.indices)
            reruns += self._report(group, outcomes[first:end])
            first = end
        if reruns:
            queue.reruns.add(reruns)

    def _report(self, group: MessageGroup, outcomes: Sequence[Any]) -> list[MessageGroup]:
        """Report the outcomes of a group, and return the messages that need a rerun instead."""
        indices = group.indices
        reruns = []
        if group.tally is not None:
            self._queue.reruns.advice.on_outcome(group.tally, outcomes[0])
        if not _NOT_FINAL.isdisjoint(map(type, outcomes)):
            for index, outcome in zip(indices, outcomes, strict=True):
                if type(outcome) is Raised:
                    self._queue.on_raised(group, index, outcome)
                elif type(outcome) is Rerun:
                    reruns.append(replace(group, indices=[index], is_rerun=True))
            is_final = [type(outcome) not in _NOT_FINAL for outcome in outcomes]
            indices, outcomes = list(compress(indices, is_final)), list(compress(outcomes, is_final))
        if indices:
            self._queue.reporter.finish_soon(group.invocation, indices, outcomes)
        return reruns

    def _pop_unfinished(self, count: int) -> list[MessageGroup]:
        """Remove and return the first `count` unfinished messages."""
        taken: list[MessageGroup] = []
        while count:
            group = _pop_group(self._unfinished, count)
            count -= len(group.indices)
            taken.append(group)
        return taken

    def on_withdrawn(self, count: int) -> None:
        """Called when the last `count` calls of the batch have been taken back from the child process before they
        started.
        """
        if self._unfinished_sizes:
            count = sum(self._unfinished_sizes.pop() for _ in range(count))
        remaining = self._pop_unfinished(sum(len(group.indices) for group in self._unfinished) - count)
        self._queue.requeue_first(self._unfinished)
        self._unfinished = deque(remaining)
        self._queue.pump()

    def on_no_child(self) -> None:
        """Called if no child process can be started to run the calls."""
        self._queue.requeue_first(self._unfinished)
        self._queue.on_batch_done(self._is_isolated)

    def on_done(self, cause: str) -> None:
        """Called when the child process has finished the batch or has died. The `cause` argument describes how the
        process died, and is "" if it is still alive.
        """
        if self._timer is not None:
            self._timer.cancel()
        assert cause or not self._unfinished, "a live child has reported all its outcomes"
        for group in self._overdue:
            self._queue.reporter.on_overdue(group.invocation.effect, group.indices, False)
        for group, outcomes in self._timed_out:
            self._report(group, outcomes)
        for group in reversed(self._unfinished):  # the messages of the call that was running
            self._queue.on_child_died(group, cause)
        self._queue.on_batch_done(self._is_isolated)

    def notice(self) -> Notice:
        """Return the notice that holds for every message of this batch that is not yet finished."""
        notice = Notice.CANCEL
        for group in self._unfinished:
            for index in group.indices:
                if not group.invocation.is_cancelled(index):
                    if not group.invocation.is_requested(index):
                        return Notice.NONE
                    notice = Notice.REQUEST
        return notice

    def is_wanted(self, cutoff: int) -> bool:
        """Return whether the result of at least one unfinished message is still needed. A result is needed unless the
        message was cancelled or its deadline is at or before the timestamp `cutoff`.

        The call of a disconnected client is not needed either, because it runs again if the client returns. A stream
        is needed for a while, because the client has its first results, and a second run may yield different ones.
        """
        if self.options.runs_to_completion:
            return True
        for group in self._unfinished:
            invocation = group.invocation
            expires, lost_at = invocation.effect.expires, invocation.disconnected_at
            may_have_reader = invocation.effect.batch.header.early and (
                lost_at is None or lost_at + READER_GRACE_NS > cutoff
            )
            dropped = invocation.unwanted if may_have_reader else invocation.abandoned
            if (expires is None or expires > cutoff) and any(index not in dropped for index in group.indices):
                return True
        return False


def _pop_group(groups: deque[MessageGroup], max_count: int) -> MessageGroup:
    """Remove and return the first group, or only its first `max_count` messages if it has more."""
    group = groups.popleft()
    if len(group.indices) <= max_count:
        return group
    groups.appendleft(group.with_indices(group.indices[max_count:]))
    return group.with_indices(group.indices[:max_count])


def _call_sizes(count: int, max_count: int) -> list[int]:
    """Split `count` messages into function calls, with at most `max_count` messages in each call."""
    return [min(max_count, count - first) for first in range(0, count, max_count)]
