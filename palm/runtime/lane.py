"""A lane is the queue in front of one set of threads, coroutines or child processes of an instance.

A lane passes only `QUANTUM_NS` of work to user code at a time, because messages cannot be reordered after that. This
amounts to one message of a slow function, or thousands of a fast one. `palm.runtime.scheduler` drives the lanes.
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
"""A single thread is given its next message in advance if messages take less than this, so that it never waits."""

FOLLOW_UP_NS = 3_000_000
"""How long a single thread stays reserved for the next step of a scatter-gather call, after it has split the call or
run one of its parts.
"""

MIN_SAMPLES = 3
MAX_MARGIN_NS = 50_000_000
"""Under load, a message is dropped unless it would finish with a safety margin before its deadline. The margin is half
its usual run time, up to this limit.
"""

_UNLIMITED = 1 << 30


class Cost:
    """The recent time that one job's messages have taken at one stage."""

    __slots__ = ("each", "_time", "_count", "_seen")

    def __init__(self) -> None:
        self.each = float(QUANTUM_NS)
        """The estimate for the next messages (ns), at most `QUANTUM_NS`."""
        self._time = 0.0
        self._count = 0.0
        self._seen = 0

    def record(self, count: int, took: int, slots: int, *, may_prefetch: bool) -> None:
        """Record that `count` messages have used `took` ns of slot time. A slowdown takes effect at once."""
        is_slowdown = took > QUANTUM_NS and took > 4 * count * self.each and self.each < QUANTUM_NS / 2
        kept = 0.0 if is_slowdown else min(1.0, 4 * slots / (self._count or 1))
        self._time, self._count = self._time * kept + took, self._count * kept + count
        self._seen += count
        # Trust grows with the evidence: at most four times as many messages as have finished are passed on at once.
        mean = self._time / self._count
        most = QUANTUM_NS / 2 if may_prefetch and mean < MAX_PREFETCH_NS else QUANTUM_NS
        self.each = min(most, max(mean, QUANTUM_NS * slots / (4 * self._seen), 100))


@dataclass(slots=True, eq=False)
class Admission:
    """The unfinished messages of one batch (an `Invoke`) that the server has accepted."""

    invoke: Invoke
    function: str
    lane: Lane
    cost: Cost
    arrived_at: int
    left: int
    waiting: list[Slice] = field(default_factory=list)
    """The groups of these messages that are in the lane's queue. Some may be empty by now."""
    started: int = 0
    """The number of these messages that have been passed to user code."""
    work: float = 0.0
    """The amount that these messages contribute to `Lane.work`."""
    started_at: int = 0
    """When messages were last passed to user code."""
    charged_until: int = 0
    is_preempted: bool = False
    """Whether user code was asked to return the messages that it had not started."""
    is_withdrawn: bool = False
    """Whether messages that user code returns go back to the sender, rather than into the queue."""
    abandoned: set[int] = field(default_factory=set)
    """The messages that the server's state machine has told the scheduler not to run."""


@dataclass(slots=True, eq=False)
class Slice:
    """Some messages of an `Admission`, as indices into its batch. `tries` is how often the function has already failed
    for them.
    """

    admission: Admission
    indices: Sequence[int]
    tries: int


class Lane:
    """The queue for one function, or for all functions that share the main thread. With `in_order`, messages are never
    taken back from user code.
    """

    def __init__(self, capacity: Capacity, *, in_order: bool) -> None:
        self._in_order = in_order
        self.capacity = capacity
        self.queue: FairQueue[Slice] = FairQueue()
        self.waiting = 0
        """Messages in `queue`."""
        self.running: dict[Admission, None] = {}
        """The `Admission` objects that have messages in user code."""
        self.work = 0.0
        """The estimated run time of the messages in user code (ns), counting at most `QUANTUM_NS` for each call."""
        self.progress_at = 0
        """When a message last finished, or the lane last stopped being idle."""
        self.interval = 1e9 / capacity.rate if capacity.rate else 0.0
        """The time between calls that this instance's share of the rate limit allows (ns)."""
        self.next_call_at = -inf
        self._reserved_for = 0
        """The priority (`urgency`) of the scatter-gather call for whose next step the thread is reserved."""
        self._reserved_until = -inf
        self._durations: dict[tuple[str, int], deque[int]] = {}
        """How long recent messages took after they were passed to user code, by function and priority (`urgency`)."""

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
            # Calls that are late make up for at most one quantum, so that a pause is not followed by a burst.
            self.next_call_at = max(self.next_call_at, now - QUANTUM_NS)
            room = min(room, int((now - self.next_call_at) // self.interval) + 1)
        if self.capacity.folds and room > 0 and not self.interval:
            return _UNLIMITED  # splitting would only make more partial results
        return max(0, room) * (batch or 1)

    def reserved_until(self, admission: Admission) -> float:
        """Return the time until which these messages must wait because the thread is reserved for a higher-priority
        call.
        """
        if self._reserved_until < 0 or admission.invoke.batch.header.urgency >= self._reserved_for:
            return -inf
        return self._reserved_until

    def start(self, admission: Admission, count: int, calls: float, now: int) -> float:
        """Record that user code is given `count` messages, which make up `calls` calls. Returns their estimated
        time."""
        if not self.running:
            self.progress_at = now
        if not admission.started:
            admission.charged_until = now
        work = calls * (QUANTUM_NS if self.capacity.batch else admission.cost.each)
        if self.capacity.is_plain and _has_next_task(admission.invoke.batch.header):
            self._reserved_for, self._reserved_until = admission.invoke.batch.header.urgency, inf
        self.running[admission] = None
        self.work += work
        self.next_call_at += calls * self.interval
        admission.work += work
        admission.started += count
        admission.started_at = now
        return work

    def finish(self, admission: Admission, count: int, ran: int, now: int, *, is_only_job: bool) -> bool:
        """Record that user code has reported `count` messages, and has run the function for `ran` of them.

        Returns True if the messages were so much slower than expected that user code should return its unstarted ones
        to the queue.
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
                durations = self._durations.setdefault((admission.function, header.urgency), deque(maxlen=5))
                durations.append(now - admission.started_at)
        if not calls or self.capacity.batch or self._in_order or took < ran * QUANTUM_NS // 10:
            return False
        surplus = sum(one.started for one in self.running) - calls
        return surplus > 0 and surplus * took > 4 * QUANTUM_NS * calls * ran

    def ran_alone(self, cost: Cost, took: int, now: int) -> None:
        """Like `start` and `finish`, for one message that has run on the plain thread while nothing else was here."""
        self.progress_at = now
        cost.record(1, took, 1, may_prefetch=not self._in_order)

    def overtaken_by(self, urgency: int) -> list[Admission]:
        """Return the work in user code that a new message with priority `urgency` may overtake.

        A prefetched message is overtaken only if the running message has a lower priority too. Otherwise the prefetched
        one could starve.
        """
        if self.capacity.calls != 1 or self.capacity.batch or self.interval or self._in_order or len(self.running) > 2:
            return []
        running = list(self.running)
        if sum(one.started for one in running) != 2:
            return []
        return running if all(one.invoke.batch.header.urgency < urgency for one in running) else []

    def is_blocked(self, now: int) -> bool:
        """Whether the queued messages have been waiting behind long-running ones."""
        return bool(self.running) and now - self.progress_at >= TARGET_NS

    def time_needed(self, admission: Admission) -> int:
        """Return the minimum time to its deadline that a message needs to be worth starting under load, or 0 if
        unknown.
        """
        durations = self._durations.get((admission.function, admission.invoke.batch.header.urgency), ())
        if len(durations) < MIN_SAMPLES:
            return 0
        usual = median_low(durations)
        return usual + min(usual // 2, MAX_MARGIN_NS)


def _has_next_task(header: Header) -> bool:
    return header.task in (TaskKind.SCATTER, TaskKind.PART) and header.is_call
