"""Defines `Lane`, the queue of messages that wait for one group of threads, coroutines or child processes.

Messages cannot be reordered once they have been passed to user code, so a `Lane` passes on only about `QUANTUM_NS` of
work at a time. `QUANTUM_NS` of work can be one message of a slow function, or thousands of messages of a fast one.
`palm.runtime.scheduler` decides when each `Lane` starts more messages.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from math import ceil, inf
from statistics import median_low
from typing import Sequence

from palm.core.effect import Invoke
from palm.core.message import Header, TaskKind
from palm.core.scheduling.fair_queue import FairQueue
from palm.core.scheduling.send_window import TARGET_NS
from palm.runtime.user_code.capacity import Capacity

QUANTUM_NS = 10_000_000
"""The amount of work (ns) given to each thread, coroutine or child process at a time, unless one message takes
longer.
"""

MAX_PREFETCH_NS = 50_000_000
"""If a function runs on a single thread and its messages take less than this time, the thread is given its next message
in advance, so that it is not idle between messages.
"""

FOLLOW_UP_NS = 3_000_000
"""How long a thread stays reserved for a scatter-gather call after it has split the call's payload or processed one of
the parts. The reservation keeps lower-priority messages from delaying the rest of the call.
"""

MIN_SAMPLES = 3
MAX_MARGIN_NS = 50_000_000
"""The upper limit on the safety margin used to drop messages under load. A waiting message is dropped unless the time
left until its deadline covers its usual run time plus the margin. The margin is half the usual run time, up to this
limit.
"""

_UNLIMITED = 1 << 30


class Cost:
    """A moving estimate of how long one job's messages take to run in one function."""

    __slots__ = ("each", "_time", "_count", "_seen")

    def __init__(self) -> None:
        self.each = float(QUANTUM_NS)
        """The estimated run time of each further message (ns), capped at `QUANTUM_NS`."""
        self._time = 0.0
        self._count = 0.0
        self._seen = 0

    def record(self, count: int, took: int, slots: int, *, may_prefetch: bool) -> None:
        """Record that `count` messages took a total of `took` ns to run. If the messages were much slower than
        estimated, the earlier measurements are discarded so that the estimate adapts immediately.
        """
        is_slowdown = took > QUANTUM_NS and took > 4 * count * self.each and self.each < QUANTUM_NS / 2
        kept = 0.0 if is_slowdown else min(1.0, 4 * slots / (self._count or 1))
        self._time, self._count = self._time * kept + took, self._count * kept + count
        self._seen += count
        # An estimate from few samples is unreliable, so at most four times as many messages as have finished are passed
        # on at once.
        mean = self._time / self._count
        most = QUANTUM_NS / 2 if may_prefetch and mean < MAX_PREFETCH_NS else QUANTUM_NS
        self.each = min(most, max(mean, QUANTUM_NS * slots / (4 * self._seen), 100))


@dataclass(slots=True, eq=False)
class Admission:
    """The scheduler's record of the unfinished messages in one batch that the server has accepted."""

    invoke: Invoke
    function: str
    lane: Lane
    cost: Cost
    arrived_at: int
    left: int
    waiting: list[Slice] = field(default_factory=list)
    """The groups of this batch's messages that have been put in the queue. A group becomes empty once its messages have
    started or have been dropped.
    """
    started: int = 0
    """The number of this batch's messages that have been passed to user code and have not finished."""
    work: float = 0.0
    """The estimated run time (ns) of this batch's messages that have been passed to user code. This amount is included
    in the total in `Lane.work`.
    """
    started_at: int = 0
    """When messages were last passed to user code."""
    charged_until: int = 0
    is_preempted: bool = False
    """Whether the scheduler has asked to take back this batch's messages that were passed to user code but have not
    started.
    """
    is_withdrawn: bool = False
    """Whether messages that are taken back from user code before they start are returned to their sender instead of
    being queued again.
    """
    abandoned: set[int] = field(default_factory=set)
    """The messages that the server's state machine has told the scheduler not to run."""


@dataclass(slots=True, eq=False)
class Slice:
    """A subset of the messages in an accepted batch, stored as indices into the batch. `tries` is the number of times
    that the function has already failed for these messages.
    """

    admission: Admission
    indices: Sequence[int]
    tries: int


class Lane:
    """The queue of waiting messages for one function, or for all the functions that share the main thread.

    If `in_order` is true, messages that have been passed to user code are never taken back, because that could reorder
    them.
    """

    def __init__(self, capacity: Capacity, *, in_order: bool) -> None:
        self._in_order = in_order
        self.capacity = capacity
        self.queue: FairQueue[Slice] = FairQueue()
        self.waiting = 0
        """Messages in `queue`."""
        self.running: dict[Admission, None] = {}
        """The accepted batches with messages that have been passed to user code and have not finished."""
        self.work = 0.0
        """The estimated run time (ns) of the unfinished messages that have been passed to user code, counting at most
        `QUANTUM_NS` for each call.
        """
        self.progress_at = 0
        """The time at which a message last finished, or at which a message was started while none was running."""
        self.interval = 1e9 / capacity.rate if capacity.rate else 0.0
        """The minimum time between calls (ns) that keeps this instance within its share of the function's rate
        limit.
        """
        self.next_call_at = -inf
        self._reserved_for = 0
        """The priority of the scatter-gather call for which the thread is currently reserved."""
        self._reserved_until = -inf
        self._durations: dict[tuple[str, int], deque[int]] = {}
        """How long recent messages took to finish after they were passed to user code, by function name and
        priority.
        """

    @property
    def is_full(self) -> bool:
        return bool(self.capacity.calls) and self.work + 1 >= QUANTUM_NS * self.capacity.calls

    def room(self, admission: Admission, now: int) -> int:
        """Return how many messages of `admission` may be passed to user code now."""
        if now < self.reserved_until(admission):
            return 0
        calls, batch = self.capacity.calls, self.capacity.batch
        free = QUANTUM_NS * calls - self.work
        if batch:
            room = int(free + 1 >= QUANTUM_NS)
        else:
            room = ceil((free - 1) / admission.cost.each) if calls else _UNLIMITED
        if self.interval:
            # Delayed calls may catch up on at most `QUANTUM_NS`, so that a pause is not followed by a burst.
            self.next_call_at = max(self.next_call_at, now - QUANTUM_NS)
            room = min(room, int((now - self.next_call_at) // self.interval) + 1)
        if self.capacity.folds and room > 0 and not self.interval:
            return _UNLIMITED  # splitting would only make more partial results
        return max(0, room) * (batch or 1)

    def reserved_until(self, admission: Admission) -> float:
        """Return the time until which these messages must wait because the thread is reserved for a higher-priority
        call.
        """
        if self._reserved_until < 0 or admission.invoke.batch.header.effective_priority >= self._reserved_for:
            return -inf
        return self._reserved_until

    def start(self, admission: Admission, count: int, calls: float, now: int) -> float:
        """Record that `count` messages have been passed to user code, which will handle them in `calls` function calls.
        Returns the estimated run time of the messages (ns).
        """
        if not self.running:
            self.progress_at = now
        if not admission.started:
            admission.charged_until = now
        work = calls * (QUANTUM_NS if self.capacity.batch else admission.cost.each)
        if self.capacity.is_plain and _has_next_task(admission.invoke.batch.header):
            self._reserved_for, self._reserved_until = admission.invoke.batch.header.effective_priority, inf
        self.running[admission] = None
        self.work += work
        self.next_call_at += calls * self.interval
        admission.work += work
        admission.started += count
        admission.started_at = now
        return work

    def finish(self, admission: Admission, count: int, ran: int, now: int, *, is_only_job: bool) -> bool:
        """Record that user code is done with `count` messages, of which `ran` were run and the rest were skipped.

        Returns True if the messages were much slower than expected. The caller should then take back the messages that
        user code has not started yet, and queue them again.
        """
        calls, started = self.capacity.calls, admission.started
        work = admission.work * count / started
        admission.work -= work
        admission.started -= count
        if not admission.started:
            del self.running[admission]
        self.work = self.work - work if self.running else 0.0
        if self._reserved_until == inf and not any(_has_next_task(one.invoke.batch.header) for one in self.running):
            self._reserved_until = now + FOLLOW_UP_NS
        if not ran:
            return False
        since = max(admission.charged_until, self.progress_at) if calls == 1 else admission.charged_until
        took = (now - since) * min(calls or 1, started)
        admission.charged_until = self.progress_at = now
        # A job whose messages have all left the queue would lose its place among other jobs.
        admission.cost.record(ran, took, calls or 1, may_prefetch=calls == 1 and is_only_job and not self._in_order)
        header = admission.invoke.batch.header
        if self.waiting:
            self.queue.charge(header, max(0.0, took - work))
            if admission.invoke.expires is not None:
                durations = self._durations.setdefault((admission.function, header.effective_priority), deque(maxlen=5))
                durations.append(now - admission.started_at)
        if not calls or self.capacity.batch or self._in_order or took < ran * QUANTUM_NS // 10:
            return False
        surplus = sum(one.started for one in self.running) - calls
        return surplus > 0 and surplus * took > 4 * QUANTUM_NS * calls * ran

    def ran_alone(self, cost: Cost, took: int, now: int) -> None:
        """Record the run time of one message that ran on the main thread while the instance was otherwise idle. A
        message that arrives at an idle instance bypasses the queue, so `start` and `finish` are not called for it.
        """
        self.progress_at = now
        cost.record(1, took, 1, may_prefetch=not self._in_order)

    def overtaken_by(self, effective_priority: int) -> list[Admission]:
        """Return the batches to preempt so that a new message with priority `effective_priority` can run next.

        A single thread is given its next message in advance, and that next message is preempted only if the running
        message also has a lower priority than the new one. Without that condition, a stream of high-priority messages
        could starve the preempted message.
        """
        if self.capacity.calls != 1 or self.capacity.batch or self.interval or self._in_order or len(self.running) > 2:
            return []
        running = list(self.running)
        if sum(one.started for one in running) != 2:
            return []
        return (
            running if all(one.invoke.batch.header.effective_priority < effective_priority for one in running) else []
        )

    def is_blocked(self, now: int) -> bool:
        """Return whether the queue is blocked by long-running messages, meaning that no running message has finished
        recently.
        """
        return bool(self.running) and now - self.progress_at >= TARGET_NS

    def time_needed(self, admission: Admission) -> int:
        """Return how much time (ns) a message needs before its deadline to be worth starting under load. Returns 0 if
        too few messages have been timed to tell.
        """
        durations = self._durations.get((admission.function, admission.invoke.batch.header.effective_priority), ())
        if len(durations) < MIN_SAMPLES:
            return 0
        usual = median_low(durations)
        return usual + min(usual // 2, MAX_MARGIN_NS)


def _has_next_task(header: Header) -> bool:
    return header.task in (TaskKind.SCATTER, TaskKind.PART) and header.is_call
