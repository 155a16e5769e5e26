"""The pool of child processes in which a server instance runs user functions.

Child processes start on demand, can run any of the server's functions, and keep running until the instance exits. Each
function has a queue (`ChildQueue`), which limits how many of the function's messages are passed to the pool. The queue
also decides what happens to a message if the child process that runs the message dies. A child process runs either one
call at a time or, for functions with `shares_process`, many calls concurrently.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from palm.core.backoff import Backoff
from palm.core.message import Header, JobId
from palm.ports.child import Child, ChildConfig, MarkCallback, Notice, ProgressCallback, StartChild
from palm.ports.host import Host
from palm.runtime.children.concurrent_call import ConcurrentCall
from palm.runtime.children.grace import Grace
from palm.runtime.children.queue import ChildBatch
from palm.runtime.children.server import FUNCTION_MARK, OVERHEAD_MARK
from palm.runtime.logs.ring import RING, LogRing, store_record
from palm.runtime.polling import wait_until
from palm.runtime.user_code.results.routing import ResultStream
from palm.wire.monitoring import LostTypes

RESTART_BACKOFF = Backoff(first_ns=500_000_000, max_ns=30_000_000_000)
"""The backoff delay before starting another child process when child processes keep dying."""

START_TIMEOUT_NS = 30_000_000_000
START_TIMEOUT_FACTOR = 3
"""A multiplier for the start timeout of child processes. The timeout is this factor times the longest time that a child
process has taken to start so far. A child process is killed if it has not started within that timeout or
`START_TIMEOUT_NS`, whichever is longer.
"""

STARTS_BEFORE_FALLBACK = 2
"""How many first children must fail before the fallback is used. One may have been unlucky."""

POLL_INTERVAL_NS = 5_000_000

RECLAIM_AFTER_NS = 100_000_000
"""The run time after which a call counts as slow. Calls that are queued behind a slow call in one child process are
taken back, so that other child processes can run them.
"""

LONG_CALL_NS = 1_000_000_000
"""Once a call has run for this long, the instance is reported as busy. If the result of such a long call is no longer
needed, the child process that runs the call is killed.
"""


class ChildPool:
    """Starts, reuses and replaces the child processes of an instance, and assigns work to idle ones.

    User code in a child process can crash, hang or fail to start without taking the instance down. The pool restarts
    child processes with a backoff, and reassigns calls that are stuck behind a slow call. The pool also kills a child
    process if the result of its running call is no longer needed.
    """

    def __init__(
        self,
        host: Host,
        start: StartChild,
        config: ChildConfig,
        log_buffer: LogRing | None,
        warn: Callable[[str], None],
        on_begin: Callable[[Header, int, int], None] | None,
        create_stream: Callable[[Header, int], ResultStream],
        on_start_result: Callable[[str], None],
        occupied: Callable[[str, int], None],
        marks: MarkCallback | None,
        on_progress: ProgressCallback,
        on_lost_types: Callable[[LostTypes], None],
    ) -> None:
        """Create an empty pool.

        Args:
            host: Provides the clock and timers.
            start: Starts one child process.
            config: The configuration that every child process receives.
            log_buffer: The buffer that stores the child processes' recent log records.
            warn: Logs a warning, for example when a child process dies.
            on_begin: Called for each message that a child process starts to handle.
            create_stream: Creates the object that receives the results that a function streams for one message.
            on_start_result: Receives the error if no child process can be started, and "" once one has started.
        """
        self._host = host
        self.now = host.now
        self._start = start
        self._config = config
        self._warn = warn
        self.log_buffer = log_buffer
        self.on_begin: Callable[[Header, int, int], None] = on_begin or (lambda header, sequence, attempt: None)
        self.create_stream = create_stream
        self.occupied = occupied
        """Called periodically while a call has been running for longer than `LONG_CALL_NS`. The arguments are the user
        function and the start time of its call.
        """
        self._on_start_result = on_start_result
        self._has_long_call = self._is_watching = False
        self.marks: MarkCallback = marks or (lambda name, header, sequence: None)
        """Called when user code calls `self.mark(name)`, which labels a point for fault injection."""
        self.on_progress = on_progress
        self.on_lost_types = on_lost_types
        self._members: dict[PooledChild, None] = {}
        """The child processes that are running or starting."""
        self.idle: list[PooledChild] = []
        """The child processes that have finished starting and have no work."""
        self._waiting: deque[ChildBatch] = deque()
        """Batches of calls that are waiting for an idle child process."""
        self._shared: PooledChild | None = None
        """The shared child process, which runs all calls that are allowed to run concurrently in one process. None if
        no such call is running.
        """
        self._waiting_concurrent: deque[ChildBatch] = deque()
        """Calls that may share a process with other calls, and are waiting for a child process to become available."""
        self._failed_starts = 0
        """The number of consecutive child processes that died before they had finished starting."""
        self._is_backing_off = False
        """True during the backoff delay after a child process has failed to start."""
        self._slowest_start_ns = 0
        """The longest time that a child process has taken to start (ns)."""
        self._start_timeout_ns = 0
        """The timeout for starting a child process (ns). The value is 0 until the pool's first child process has
        started. The start timeout doubles whenever a child process exceeds it.
        """
        self.is_closing = False
        """Whether the pool is closing, so that no more child processes are started."""
        self.start_error = ""
        """The error from the most recent failure to start a child process. It is reset to "" when a child process
        starts successfully.
        """
        self.on_room: Callable[[], None] = lambda: None
        """Called when a child process has become idle."""
        self.on_exit: Callable[[PooledChild], None] = lambda member: None
        self.fallback: StartChild | None = None
        """Starts a stand-in that runs in this process, if the first child processes fail to start."""
        self.own_start_ns = 0
        """How long this process took to load the program."""
        self.is_in_process = False
        self.loaded: PooledChild | None = None
        """The latest child that has got through the part of the start-up that this process has run too."""

    @property
    def members(self) -> list[PooledChild]:
        return list(self._members)

    def take(self, member: PooledChild) -> None:
        """Keep a child process for the caller, who gives it work or returns it with `on_idle`."""
        if member in self.idle:
            self.idle.remove(member)

    def start_spares(self, count: int) -> None:
        """Start child processes until `count` are starting."""
        starting = sum(not member.was_ready for member in self._members)
        if not (self._is_backing_off or self.is_closing or self.is_in_process):
            for _ in range(count - starting):
                self._start_child()

    def run(self, work: ChildBatch) -> None:
        """Queue a batch of calls for the next idle child process. Calls that are allowed to run concurrently all go to
        one shared child process instead.
        """
        (self._waiting_concurrent if work.is_concurrent else self._waiting).append(work)
        self._dispatch()

    @property
    def is_unable(self) -> bool:
        """Whether the pool cannot run anything, because it has no working child process and the last one failed to
        start.
        """
        return self.start_error != "" and not any(member.was_ready for member in self._members)

    async def begin(self) -> str:
        """Start a child process and wait until it is ready. Returns "" on success, or the reason why the process failed
        to start.
        """
        if not self._members:
            self._start_child()
        if self.fallback is not None:
            await self._fall_back_unless_started(self.fallback)
        await wait_until(self._host, lambda: self.idle or self.start_error, POLL_INTERVAL_NS)
        return self.start_error

    async def _fall_back_unless_started(self, fallback: StartChild) -> None:
        """A start-up that cannot run twice either fails, or waits forever for a lock that this process holds. Once a
        child is past that, a failure or a delay has another cause, such as a system check or a slow import.
        """
        timeout_ns = START_TIMEOUT_NS + START_TIMEOUT_FACTOR * self.own_start_ns
        await wait_until(
            self._host,
            lambda: self.idle or self.loaded or self._failed_starts >= STARTS_BEFORE_FALLBACK,
            POLL_INTERVAL_NS,
            timeout_ns,
        )
        if self.idle or self.loaded:
            await wait_until(self._host, lambda: self.idle or self.loaded not in self._members, POLL_INTERVAL_NS)
            return
        self._start, self.is_in_process = fallback, True
        for member in (stuck := self.members):
            member.kill_reason = f"took {timeout_ns / 1e9:.0f} s and was killed"
            member.child.kill()
        await wait_until(self._host, lambda: not self._members.keys() & stuck, POLL_INTERVAL_NS)
        cause, failed_starts = self.start_error, self._failed_starts
        await wait_until(self._host, lambda: self.idle or self._failed_starts > failed_starts, POLL_INTERVAL_NS)
        if self.idle:
            self._warn(
                f"{self._config.server} runs its tasks in its own process, because a child process {cause}. Timeouts "
                "have no effect, and a task that crashes or holds the GIL stops the others. To get child processes, "
                "make the project's start-up safe to run twice"
            )

    async def aclose(self, timeout: int) -> None:
        """Stop all child processes. Busy processes are killed immediately. Idle processes are asked to exit, and are
        killed if they have not done so after `timeout` ns.
        """
        self.is_closing = True
        for member in list(self._members):
            if member in self.idle or (member.is_reserved and not member.calls):
                member.child.end()
            else:
                member.child.kill()
        await wait_until(self._host, lambda: not self._members, POLL_INTERVAL_NS, timeout)
        for member in list(self._members):
            member.child.kill()
        await wait_until(self._host, lambda: not self._members, POLL_INTERVAL_NS)

    def _dispatch(self) -> None:
        if self._waiting_concurrent and self._shared is None and self.idle:
            self._shared = self.idle.pop(0)
        while self._waiting_concurrent and self._shared is not None:
            self._shared.start_call(self._waiting_concurrent.popleft())
        while self._waiting and self.idle:
            self.idle.pop().assign(self._waiting.popleft())
        self.start_spares(len(self._waiting) + bool(self._waiting_concurrent))

    def watch_long_calls(self) -> None:
        """Start a periodic check for long-running calls. The check stops when no child process is busy."""
        if not self._is_watching:
            self._is_watching = True
            self._host.call_at(self._host.now() + RECLAIM_AFTER_NS, self._check_long_calls)

    def _check_long_calls(self) -> None:
        now, long_call_cutoff = self._host.now(), self._host.now() - LONG_CALL_NS
        busy = [(member.active_at, member.work.function) for member in self._members if member.work is not None]
        since, function = min(busy, default=(now, ""))
        function = function if since <= long_call_cutoff else ""
        if function or self._has_long_call:
            self.occupied(function, since)
        self._has_long_call = bool(function)
        self._is_watching = bool(busy) or any(member.calls for member in self._members)
        for member in list(self._members):
            if member.calls:
                self._check_concurrent_calls(member, long_call_cutoff)
            if member.work is not None and member.active_at <= now - RECLAIM_AFTER_NS:
                member.withdraw_unstarted()
                if member.grace.cancelled_at is None and (notice := member.work.notice()):
                    member.child.cancel(notice)
                    if notice == Notice.CANCEL:
                        member.grace.cancelled_at = now
                if (
                    member.active_at <= long_call_cutoff
                    and not member.work.is_wanted(long_call_cutoff)
                    and not member.is_stopping_by_itself(now)
                ):
                    member.kill()
        if self._is_watching:
            self._host.call_at(now + RECLAIM_AFTER_NS, self._check_long_calls)

    def _check_concurrent_calls(self, member: PooledChild, long_call_cutoff: int) -> None:
        for call in member.calls:
            call.stop_if_unwanted(long_call_cutoff)
        if any(call.is_hung for call in member.calls):
            if self._shared is member:
                self._shared = None
            if all(call.interrupted_at is not None for call in member.calls):
                member.kill()

    def _start_child(self) -> None:
        member = PooledChild(self)
        self._members[member] = None
        member.child = self._start(self._config, member)
        timeout_ns = self._start_timeout_ns or START_TIMEOUT_NS
        self._host.call_at(self._host.now() + timeout_ns, lambda: self._on_start_timeout(member, timeout_ns))

    def _on_start_timeout(self, member: PooledChild, timeout_ns: int) -> None:
        """Handle a child process that is still not ready `timeout_ns` nanoseconds after it was started."""
        if member not in self._members or member.was_ready:
            return
        if not self._start_timeout_ns:
            self._warn(
                f"{self._config.server}: child {member.child.name} is still starting after {timeout_ns / 1e9:g} s"
            )
        else:
            # The child may have been slow rather than stuck, so the next child gets more time.
            self._start_timeout_ns = max(self._start_timeout_ns, 2 * timeout_ns)
            member.kill_reason = f"took {timeout_ns / 1e9:.3g} s and was killed"
            member.child.kill()

    def _end_backoff(self) -> None:
        self._is_backing_off = False
        self._dispatch()
        if not self._members and not self.is_closing:
            self._start_child()  # no work is waiting, because it was handed to other instances

    def _return_waiting_work(self) -> None:
        if self.is_unable:
            waiting = [*self._waiting, *self._waiting_concurrent]
            self._waiting.clear()
            self._waiting_concurrent.clear()
            for work in waiting:
                work.on_no_child()
            self._on_start_result(self.start_error)

    # -- called by children -------------------------------------------------------------------------------------------

    def on_ready(self, member: PooledChild) -> None:
        was_unable = self.start_error != ""
        self._failed_starts, self.start_error = 0, ""
        self._slowest_start_ns = max(self._slowest_start_ns, self._host.now() - member.active_at)
        self._start_timeout_ns = max(START_TIMEOUT_NS, START_TIMEOUT_FACTOR * self._slowest_start_ns)
        self.on_idle(member)
        if was_unable:
            self._on_start_result("")

    def on_idle(self, member: PooledChild) -> None:
        self.idle.append(member)
        self._dispatch()
        self.on_room()

    def on_last_call_ended(self, member: PooledChild) -> None:
        if member.is_reserved:
            self._host.call_soon(self.on_room)
            return
        if self._shared is member:
            self._shared = None
        self.idle.insert(0, member)  # first in line for concurrent calls, and last for other work
        self._dispatch()

    def on_child_exited(self, member: PooledChild, cause: str) -> None:
        del self._members[member]
        member.exit_cause = cause
        if self._shared is member:
            self._shared = None
        if member in self.idle:
            self.idle.remove(member)
        if self.is_closing:
            return
        assignments = [call.work for call in member.calls] if member.work is None else [member.work]
        name = f"{self._config.server}: child {member.child.name}"
        if not member.was_ready:
            self.start_error = cause
            self._failed_starts += 1
            delay_ns = RESTART_BACKOFF.delay_ns(self._failed_starts)
            self._warn(f"{name} was not ready: it {cause}; the next one starts in {delay_ns / 1e9:g} s")
            self._is_backing_off = True
            self._host.call_at(self._host.now() + delay_ns, self._end_backoff)
            self._return_waiting_work()
            self.on_exit(member)
            return
        activity = f" while it ran {', '.join(sorted({work.function for work in assignments}))}" if assignments else ""
        self._warn(f"{name} {cause}{activity}" + ", because its result is no longer needed" * member.was_killed)
        if assignments and not self._members:
            self._start_child()  # for the remaining work
        member.withdraw_unstarted()
        self.on_exit(member)
        for work in assignments:
            work.on_done(f"{member.child.name} {cause}")
        self._return_waiting_work()


class PooledChild:
    """The pool's record of one child process and its current work. Implements `palm.ports.child.Parent`."""

    child: Child

    def __init__(self, pool: ChildPool) -> None:
        self._pool = pool
        self.work: ChildBatch | None = None
        """The batch of calls that the child process is running, or None while the process is idle or is running
        concurrent calls.
        """
        self.calls: dict[ConcurrentCall, None] = {}
        self.active_at = pool.now()
        """The time of the child process's most recent activity: starting, receiving work or reporting results."""
        self.kill_reason = ""
        """The reason why the pool killed the child process. This reason is reported instead of the process's exit
        status.
        """
        self.exit_cause = ""
        self.was_ready = False
        """Whether the child process has finished starting."""
        self.is_reserved = False
        """Whether the child process runs only calls with `runs_to_completion`, and so is never given other work."""
        self.was_killed = False
        """Whether the child process was killed on purpose, in which case any further results from it are ignored."""
        self.grace = Grace()
        self._streams: dict[tuple[JobId, int], ResultStream] = {}
        """The objects that receive the results that this child process streams, by job and message id."""

    def assign(self, work: ChildBatch) -> None:
        self.work, self.active_at, self.grace = work, self._pool.now(), Grace()
        self._pool.watch_long_calls()
        self.child.submit(work.function, work.messages, work.sizes)
        work.on_assigned(self.kill)

    def start_call(self, work: ChildBatch) -> None:
        self._pool.watch_long_calls()
        self.calls[ConcurrentCall(self.child, work, self._pool.now, self._on_call_end)] = None

    def _on_call_end(self, call: ConcurrentCall) -> None:
        del self.calls[call]
        self._end_streams(call.messages)
        if not self.calls and not self.was_killed:
            self._pool.on_last_call_ended(self)

    def is_stopping_by_itself(self, now: int) -> bool:
        """Return whether the function was cancelled so recently that it may still stop by itself. Killing the process
        instead would make the next call wait for a new process to start.
        """
        return self.grace.is_running(now, is_streaming=bool(self._streams))

    def withdraw_unstarted(self) -> None:
        """Take back the calls that this child process has not started, so that another child process can run them."""
        if self.work is not None and (count := self.child.withdraw_unstarted()):
            self.work.on_withdrawn(count)

    def kill(self) -> None:
        """Kill the child process because its work has timed out or is no longer needed."""
        self.was_killed = True
        self.child.kill()

    def on_loaded(self) -> None:
        self._pool.loaded = self

    def on_ready(self) -> None:
        self.was_ready = True
        self._pool.on_ready(self)

    def on_ended(self, outcomes: Sequence[Any], took_ns: int, *, is_idle: bool) -> None:
        self._end_streams(list(self._streams))
        work = self.work
        if self.was_killed:
            return  # it finished just as it was killed
        assert work is not None, "only a child with work reports outcomes"
        self.active_at = self._pool.now()
        if is_idle:
            self.work = None
            self._pool.on_idle(self)
        work.on_outcomes(outcomes, took_ns)
        if is_idle:
            work.on_done("")

    def on_logged(self, record: logging.LogRecord) -> None:
        token = RING.set(self._pool.log_buffer)
        try:
            logger = logging.getLogger(record.name if isinstance(record.name, str) else None)
            if hasattr(record, "palm_is_handled"):
                store_record(record)
            elif logger.isEnabledFor(record.levelno):
                logger.handle(record)
        finally:
            RING.reset(token)

    def on_started(self, header: Header, sequence: int, attempt: int) -> None:
        self._pool.on_begin(header, sequence, attempt)

    def on_yielded(self, header: Header, sequence: int, index: int, result: bytes | tuple[str, bytes]) -> None:
        message = header.job, sequence
        if index == 0:
            self._end_streams([message] if self.calls else list(self._streams))
            self._streams[message] = self._pool.create_stream(header, sequence)
        if message in self._streams:
            self._streams[message].add(result)

    def _end_streams(self, messages: Sequence[tuple[JobId, int]]) -> None:
        for message in messages:
            if message in self._streams:
                self._streams.pop(message).end()

    def on_cleanup(self, header: Header, sequence: int) -> None:
        self.grace.cleaning_up_at = self._pool.now()
        for call in self.calls:
            if (header.job, sequence) in call.messages:
                call.grace.cleaning_up_at = self._pool.now()

    def on_marked(self, name: str, header: Header | None, sequence: int) -> None:
        if name not in (FUNCTION_MARK, OVERHEAD_MARK):
            self._pool.marks(name, header, sequence)
        elif self.work is not None:
            self.work.restart_timer(is_function=name == FUNCTION_MARK)

    def on_progress(self, fence: bytes, stage: int, value: bytes) -> None:
        self._pool.on_progress(fence, stage, value)

    def on_lost_types(self, message: LostTypes) -> None:
        self._pool.on_lost_types(message)

    def on_died(self, cause: str) -> None:
        self._end_streams(list(self._streams))
        self._pool.on_child_exited(self, self.kill_reason or cause)
