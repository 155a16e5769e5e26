"""The pool of child processes in which a server instance runs user functions.

Child processes start on demand, can run any of the server's functions, and keep running until the instance exits. Each
function has a queue (`ChildQueue`) that limits how much work the pool gets, and that decides what happens to a message
if its child process dies. A child process runs either one call at a time or, for Java and JavaScript functions that
allow it, many calls concurrently.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from palm.core.backoff import Backoff
from palm.core.message import Header, JobId
from palm.observe.log_ring import RING, LogRing
from palm.ports.child import Child, ChildConfig, StartChild
from palm.ports.host import Host
from palm.runtime.children.assignment import Assignment
from palm.runtime.children.concurrent_call import ConcurrentCall
from palm.runtime.user_code.results import ResultStream

RESTART_BACKOFF = Backoff(first_ns=500_000_000, max_ns=30_000_000_000)
"""The delay before replacing a process that keeps dying."""

START_TIMEOUT_NS = 30_000_000_000
START_TIMEOUT_FACTOR = 3
"""A child process that is still starting is killed after `START_TIMEOUT_NS`, or after this multiple of the slowest
start so far, whichever is longer.
"""

POLL_INTERVAL_NS = 5_000_000

RECLAIM_AFTER_NS = 100_000_000
"""When a call has run for this long, the calls queued behind it are taken back from its child process so that other
child processes can run them.
"""

LONG_CALL_NS = 1_000_000_000
"""Once a call has run for this long, the instance is reported as busy. The call's child process is then also killed if
the result is no longer needed.
"""

Marks = Callable[[str, Header | None, int], None]


class Children:
    """Starts, reuses and replaces the child processes of an instance, and assigns work to idle ones.

    User code in a child process can crash, hang or fail to start without taking the instance down. The pool restarts
    child processes with a backoff, reassigns calls that are stuck behind a slow call, and kills a child process whose
    result is no longer needed.
    """

    def __init__(
        self,
        host: Host,
        start: StartChild,
        duty: ChildConfig,
        ring: LogRing | None,
        warn: Callable[[str], None],
        begins: Callable[[Header, int, int], None] | None,
        preview: Callable[[Header, int], ResultStream],
    ) -> None:
        """Create an empty pool.

        Args:
            host: Provides the clock and timers.
            start: Starts one child process.
            duty: The configuration that every child process receives.
            ring: The buffer that stores the child processes' recent log records.
            warn: Logs a warning, for example when a child process dies.
            begins: Called for each message that a child process starts to handle.
            preview: Creates the object that receives the results that a function streams for one message.
        """
        self._host = host
        self._start = start
        self._duty = duty
        self._warn = warn
        self.ring = ring
        self.begins = begins
        self.preview = preview
        self.occupied: Callable[[str, int], None] = lambda function, since: None
        """Called periodically with the function whose call has exceeded `LONG_CALL_NS`, and the call's start time."""
        self.unable: Callable[[str], None] = lambda why: None
        """Called with the error text when no child process can be started, and with "" once one has started
        successfully.
        """
        self._is_occupied = self._is_watching = False
        self.marks: Marks = lambda name, header, sequence: None
        """Called when user code calls `self.mark(name)`, which labels a point for fault injection."""
        self._all: dict[_Place, None] = {}
        """The child processes that are running or starting."""
        self._idle: list[_Place] = []
        """The child processes that have finished starting and have no work."""
        self._waiting: deque[Assignment] = deque()
        """Batches of calls that are waiting for an idle child process."""
        self._shared: _Place | None = None
        """The child process that receives all calls that may run concurrently in one process, or None if no such call
        is running.
        """
        self._waiting_concurrent: deque[Assignment] = deque()
        """Calls that may share a process with other calls, and are waiting for a child process to become available."""
        self._failed_starts = 0
        """The number of consecutive child processes that died before they had finished starting."""
        self._paused = False
        """True during the backoff delay after a child process has failed to start."""
        self._slowest = 0
        """The longest time that a child process has taken to start (ns)."""
        self._start_timeout_ns = 0
        """The time that a child process may take to start (ns), or 0 until the first one has started. The start timeout
        doubles whenever a child process exceeds it.
        """
        self._closing = False
        """Whether the pool is closing, so that no more child processes are started."""
        self.why_not = ""
        """The error of the last child process that failed to start, or "" if a child process has started since then."""

    def now(self) -> int:
        return self._host.now()

    def run(self, work: Assignment) -> None:
        """Queue a batch of calls for the next idle child process. A call that may run concurrently with others goes to
        the child process that is already running such calls.
        """
        (self._waiting_concurrent if work.is_concurrent else self._waiting).append(work)
        self._dispatch()

    @property
    def is_unable(self) -> bool:
        """Whether the pool cannot run anything, because it has no working child process and the last one failed to
        start.
        """
        return self.why_not != "" and not any(place.was_ready for place in self._all)

    async def begin(self) -> str:
        """Start a child process and wait until it is ready. Returns "" on success, or the reason why the process failed
        to start.
        """
        if not self._all:
            self._make()
        while not self._idle and not self.why_not:
            await self._host.sleep(POLL_INTERVAL_NS)
        return self.why_not

    async def aclose(self, timeout: int) -> None:
        """Stop all child processes. Busy processes are killed immediately. Idle processes are asked to exit, and are
        killed if they have not done so after `timeout` ns.
        """
        self._closing = True
        for place in list(self._all):
            if place in self._idle:
                place.child.end()
            else:
                place.child.kill()
        until = self._host.now() + timeout
        while self._all and self._host.now() < until:
            await self._host.sleep(POLL_INTERVAL_NS)
        for place in list(self._all):
            place.child.kill()
        while self._all:
            await self._host.sleep(POLL_INTERVAL_NS)

    def _dispatch(self) -> None:
        if self._waiting_concurrent and self._shared is None and self._idle:
            self._shared = self._idle.pop(0)
        while self._waiting_concurrent and self._shared is not None:
            self._shared.start_call(self._waiting_concurrent.popleft())
        while self._waiting and self._idle:
            self._idle.pop().assign(self._waiting.popleft())
        starting = sum(not place.was_ready for place in self._all)
        if not self._paused and not self._closing:
            for _ in range(len(self._waiting) + bool(self._waiting_concurrent) - starting):
                self._make()

    def watch_long_calls(self) -> None:
        """Start a periodic check for long-running calls. The check stops when no child process is busy."""
        if not self._is_watching:
            self._is_watching = True
            self._host.call_at(self._host.now() + RECLAIM_AFTER_NS, self._check_long_calls)

    def _check_long_calls(self) -> None:
        now, long_ago = self._host.now(), self._host.now() - LONG_CALL_NS
        busy = [(place.since, place.work.function) for place in self._all if place.work is not None]
        since, function = min(busy, default=(now, ""))
        function = function if since <= long_ago else ""
        if function or self._is_occupied:
            self.occupied(function, since)
        self._is_occupied = bool(function)
        self._is_watching = bool(busy) or any(place.calls for place in self._all)
        for place in list(self._all):
            if place.calls:
                self._check_concurrent_calls(place, long_ago)
            if place.work is not None and place.since <= now - RECLAIM_AFTER_NS:
                place.withdraw_unstarted()
                if place.cancelled_at is None and place.work.is_cancelled():
                    place.cancelled_at = now
                    place.child.cancel()
                if place.since <= long_ago and not place.work.is_wanted(long_ago) and not place.may_stop(long_ago):
                    place.kill()
        if self._is_watching:
            self._host.call_at(now + RECLAIM_AFTER_NS, self._check_long_calls)

    def _check_concurrent_calls(self, place: _Place, long_ago: int) -> None:
        for call in place.calls:
            call.stop_if_unwanted(long_ago)
        if any(call.is_hung for call in place.calls):
            if self._shared is place:
                self._shared = None
            if all(call.interrupted_at is not None for call in place.calls):
                place.kill()

    def _make(self) -> None:
        place = _Place(self)
        self._all[place] = None
        place.child = self._start(self._duty, place)
        after = self._start_timeout_ns or START_TIMEOUT_NS
        self._host.call_at(self._host.now() + after, lambda: self._on_start_timeout(place, after))

    def _on_start_timeout(self, place: _Place, after: int) -> None:
        """Handle a child process that may still not be ready `after` ns after it was started."""
        if place not in self._all or place.was_ready:
            return
        if not self._start_timeout_ns:
            self._warn(f"{self._duty.server}: child {place.child.name} is still starting after {after / 1e9:g} s")
        else:
            self._start_timeout_ns = max(self._start_timeout_ns, 2 * after)  # it may have been slow rather than stuck
            place.why = f"took {after / 1e9:.3g} s and was ended"
            place.child.kill()

    def _resume(self) -> None:
        self._paused = False
        self._dispatch()
        if not self._all and not self._closing:
            self._make()  # no work is waiting, because it was handed to other instances

    def _give_away(self) -> None:
        if self.is_unable:
            waiting = [*self._waiting, *self._waiting_concurrent]
            self._waiting.clear()
            self._waiting_concurrent.clear()
            for work in waiting:
                work.untaken()
            self.unable(self.why_not)

    # -- called by children -------------------------------------------------------------------------------------------

    def on_ready(self, place: _Place) -> None:
        was_unable = self.why_not != ""
        self._failed_starts, self.why_not = 0, ""
        self._slowest = max(self._slowest, self._host.now() - place.since)
        self._start_timeout_ns = max(START_TIMEOUT_NS, START_TIMEOUT_FACTOR * self._slowest)
        self.on_idle(place)
        if was_unable:
            self.unable("")

    def on_idle(self, place: _Place) -> None:
        self._idle.append(place)
        self._dispatch()

    def on_last_call_ended(self, place: _Place) -> None:
        if self._shared is place:
            self._shared = None
        self._idle.insert(0, place)  # first in line for concurrent calls, and last for other work
        self._dispatch()

    def on_gone(self, place: _Place, how: str) -> None:
        del self._all[place]
        if self._shared is place:
            self._shared = None
        if place in self._idle:
            self._idle.remove(place)
        if self._closing:
            return
        works = [call.work for call in place.calls] if place.work is None else [place.work]
        name = f"{self._duty.server}: child {place.child.name}"
        if not place.was_ready:
            self.why_not = how
            self._failed_starts += 1
            delay_ns = RESTART_BACKOFF.delay_ns(self._failed_starts)
            self._warn(f"{name} was not ready: it {how}; the next one starts in {delay_ns / 1e9:g} s")
            self._paused = True
            self._host.call_at(self._host.now() + delay_ns, self._resume)
            self._give_away()
            return
        doing = f" while it ran {', '.join(sorted({work.function for work in works}))}" if works else ""
        self._warn(f"{name} {how}{doing}" + ", on purpose: its result is no longer needed" * place.is_doomed)
        if works and not self._all:
            self._make()  # for the remaining work
        place.withdraw_unstarted()
        for work in works:
            work.over(f"{place.child.name} {how}")
        self._give_away()


class _Place:
    """The pool's record of one child process and its current work. Implements `palm.ports.child.Parent`."""

    child: Child

    def __init__(self, children: Children) -> None:
        self._children = children
        self.work: Assignment | None = None
        """The batch of calls that the child process is running, or None while the process is idle or is running
        concurrent calls.
        """
        self.calls: dict[ConcurrentCall, None] = {}
        self.since = children.now()
        """The time at which the child process was last started, was given work or reported results."""
        self.why = ""
        """The reason why the pool killed the child process, which is reported instead of the exit status."""
        self.was_ready = False
        """Whether the child process has finished starting."""
        self.is_doomed = False
        """Whether the child process was killed on purpose, in which case any further results from it are ignored."""
        self.cancelled_at: int | None = None
        """The time at which the child process was notified that its current call is cancelled."""
        self._previews: dict[JobId, ResultStream] = {}
        """The object that receives each job's streamed results from this child process. The job id is enough as a key,
        because a job that streams its results has only one message.
        """

    def assign(self, work: Assignment) -> None:
        self.work, self.since, self.cancelled_at = work, self._children.now(), None
        self._children.watch_long_calls()
        self.child.submit(work.function, work.messages, work.sizes)
        work.begins(self.kill)

    def start_call(self, work: Assignment) -> None:
        self._children.watch_long_calls()
        self.calls[ConcurrentCall(self.child, work, self._children.now, self._on_call_end)] = None

    def _on_call_end(self, call: ConcurrentCall) -> None:
        del self.calls[call]
        self._end_previews(call.jobs)
        if not self.calls and not self.is_doomed:
            self._children.on_last_call_ended(self)

    def may_stop(self, cancelled_after: int) -> bool:
        """Return whether the child process is running a generator function that was cancelled after the time
        `cancelled_after`.

        A process with a recently cancelled generator is not killed immediately. The generator should stop at its next
        `yield`, whereas killing the process would make the next caller wait for a new one to start.
        """
        return bool(self._previews) and self.cancelled_at is not None and self.cancelled_at > cancelled_after

    def withdraw_unstarted(self) -> None:
        """Take back the calls that this child process has not started, so that another child process can run them."""
        if self.work is not None and (count := self.child.withdraw_unstarted()):
            self.work.returned(count)

    def kill(self) -> None:
        """Kill the child process because its work has timed out or is no longer needed."""
        self.is_doomed = True
        self.child.kill()

    def on_ready(self) -> None:
        self.was_ready = True
        self._children.on_ready(self)

    def on_ended(self, outcomes: Sequence[Any], took: int, *, over: bool) -> None:
        self._end_previews(list(self._previews))
        work = self.work
        if self.is_doomed:
            return  # it finished just as it was killed
        assert work is not None, "only a child with work reports outcomes"
        self.since = self._children.now()
        if over:
            self.work = None
            self._children.on_idle(self)
        work.ended(outcomes, took)
        if over:
            work.over("")

    def on_logged(self, record: logging.LogRecord) -> None:
        before = RING.set(self._children.ring)
        try:
            logger = logging.getLogger(record.name)
            if logger.isEnabledFor(record.levelno):
                logger.handle(record)
        finally:
            RING.reset(before)

    def on_started(self, header: Header, sequence: int, attempt: int) -> None:
        if self._children.begins is not None:
            self._children.begins(header, sequence, attempt)

    def on_yielded(self, header: Header, sequence: int, place: int, result: bytes) -> None:
        if place == 0:
            self._end_previews([header.job] if self.calls else list(self._previews))
            self._previews[header.job] = self._children.preview(header, sequence)
        if header.job in self._previews:
            self._previews[header.job].add(result)

    def _end_previews(self, jobs: Sequence[JobId]) -> None:
        for job in jobs:
            if job in self._previews:
                self._previews.pop(job).end()

    def on_marked(self, name: str, header: Header | None, sequence: int) -> None:
        self._children.marks(name, header, sequence)

    def on_died(self, how: str) -> None:
        self._end_previews(list(self._previews))
        self._children.on_gone(self, self.why or how)
