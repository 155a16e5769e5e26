"""Runs the generators that have `live=True`: passes their results to the state machine, and makes them wait for room.

To the queues and the `Runner`, a live function is an ordinary one that returns nothing. Its timeout, concurrency,
cancellation and statistics therefore work as for any message.
"""

from __future__ import annotations

import logging
import sys
from collections import deque
from collections.abc import AsyncGenerator, Callable, Generator, Sized
from functools import partial
from typing import Any, cast

from palm.core.effect import AllowResults, Invoke
from palm.core.event import Finished, LiveYielded
from palm.core.live.limits import MAX_FRAME_BYTES, first_window
from palm.core.message import JobId, Status
from palm.errors import JobCancelled
from palm.ports.host import Host, Timer
from palm.runtime.user_code.declarations.functions import Function
from palm.runtime.user_code.declarations.options import Options
from palm.runtime.user_code.envelope import CURRENT, Work
from palm.runtime.user_code.python_internals import callers_stack, is_cleanup_frame, running_loop, yield_to_loop
from palm.runtime.user_code.queues.invocation import Invocation

SHARE_FRAME_NS = 1_000_000
"""After a stream has sent a frame, how long it collects small results for the next. After a pause, it sends at once."""

RESULTS_BEFORE_YIELD = 256
"""An asynchronous generator lets other tasks run after this many results, even if it never awaits anything."""


class LiveOutlets:
    """The outlets of an instance's live generators. `post` sends events to the state machine, and `abandon` cancels a
    job's functions. Use it on the event loop.
    """

    def __init__(self, host: Host, post: Callable[..., None], abandon: Callable[[JobId], None]) -> None:
        self._host = host
        self._post = post
        self._abandon = abandon
        self._outlets: dict[int, _Outlet] = {}
        """By `Invoke.invoke_id`."""
        self._is_draining = False

    def open(self, effect: Invoke, options: Options) -> None:
        """Prepare for a stream whose message is about to be queued."""
        outlet = self._outlets[effect.invoke_id] = _Outlet(self._host, self._post, effect, options, self._outlets)
        if effect.expires is not None:
            # The generator may be idle, and the client's cancellation may be lost.
            outlet.expiry = self._host.call_at(effect.expires, partial(self._abandon, outlet.job))

    def on_drain(self) -> None:
        """End the streams that have `drain=False`. Those that are still queued go back to their clients instead."""
        self._is_draining = True
        for outlet in list(self._outlets.values()):
            if outlet.has_started:
                self._apply_drain_option(outlet)

    def allow(self, effect: AllowResults) -> None:
        if (outlet := self._outlets.get(effect.invoke_id)) is not None:
            outlet.max_results, outlet.max_bytes = effect.max_results, effect.max_bytes
            outlet.wake()

    def wake(self, invocation: Invocation) -> None:
        """Let a waiting generator see that its message has been cancelled."""
        if (outlet := self._outlets.get(invocation.effect.invoke_id)) is not None:
            outlet.wake()

    def post_outcomes(self, *events: Finished) -> None:
        """Send outcomes to the state machine, each after the last results of its generator."""
        for event in events:
            if (outlet := self._outlets.pop(event.invoke_id, None)) is not None:
                outlet.close(event)
        self._post(*events)

    def consumer_of(self, function: Function, *, awaits: bool) -> Function:
        """Return a function that runs the generator `function` to its end, and sends its results."""

        def consume(payload: bytes) -> None:
            work, outlet = self._current()
            if outlet is not None:
                self._host.submit(partial(self._on_start, outlet))
                outlet.consume(work, function(payload))

        async def consume_async(payload: bytes) -> None:
            work, outlet = self._current()
            if outlet is not None:
                self._host.submit(partial(self._on_start, outlet))
                await outlet.consume_async(work, function(payload))

        return consume_async if awaits else consume

    def _on_start(self, outlet: _Outlet) -> None:
        outlet.announce()
        if self._is_draining:  # the generator had left its queue just before the drain
            self._apply_drain_option(outlet)

    def _apply_drain_option(self, outlet: _Outlet) -> None:
        if not outlet.options.drain:
            self._abandon(outlet.job)  # first, so that the generator cannot get past a `yield` whose result is dropped
            outlet.stop()

    def _current(self) -> tuple[Work, _Outlet | None]:
        """Return the running message and its outlet, which is None if the message has already timed out."""
        work = CURRENT.get()
        assert work is not None, "functions run only for messages"
        return work, self._outlets.get(cast(Invocation, work.invocation).effect.invoke_id)


def warn_of_main_thread(name: str, options: Options, *, awaits: bool) -> None:
    if not awaits and not options.has_own_threads:
        logging.getLogger("palm.server").warning(
            "function %r has live=True and no concurrency, so each of its streams keeps the main thread until it ends, "
            "and other `def` functions wait: set concurrency to the number of readers, or use `async def`",
            name,
        )


class _Outlet:
    """Carries one generator's results from its thread to the event loop.

    There is no lock. Each side sets its own fields before it reads the other's, so at least one of them sees both.
    """

    def __init__(
        self, host: Host, post: Callable[..., None], effect: Invoke, options: Options, all_outlets: Sized
    ) -> None:
        self.job = effect.batch.header.job
        self.options = options
        self._host = host
        self._post = post
        self._all_outlets = all_outlets
        self._invoke_id = effect.invoke_id
        self._expires = effect.expires
        self._pending: deque[bytes] = deque()
        self._is_send_due = False
        """Whether the event loop will look at `_pending` without being asked again."""

        # Written on the event loop.
        self.max_results, self.max_bytes = first_window(effect.batch.header.live_window_bytes)
        self.expiry: Timer | None = None
        self.has_started = False
        self._is_closed = False
        self._next_frame_at = 0
        self._delay: Timer | None = None

        # Written by the generator's thread.
        self._count = self._bytes = 0
        self._urgent_at_bytes = MAX_FRAME_BYTES
        self._wake: Callable[[], object] | None = None

    # -- on the event loop --------------------------------------------------------------------------------------------

    def wake(self) -> None:
        if (wake := self._wake) is not None:
            wake()

    def close(self, outcome: Finished) -> None:
        self._send_now()
        self._is_closed = True
        self.wake()
        if self.expiry is not None:
            self.expiry.cancel()
        is_late = self._expires is not None and self._host.now() >= self._expires
        if is_late and outcome.statuses is not None and outcome.statuses[0] in (Status.UNKNOWN_FATE, Status.EMPTY):
            outcome.statuses[0] = Status.EXPIRED  # the generator was closed, or may have returned early

    def announce(self) -> None:
        self.has_started = True
        if not self._is_closed:
            self._post(LiveYielded(self._invoke_id, []))

    def stop(self) -> None:
        """Send the results so far as the stream's last, without waiting for the generator, which may be blocked."""
        self._send_now()
        if not self._is_closed:
            self._is_closed = True
            self._post(LiveYielded(self._invoke_id, [], is_stopped=True))

    def _send_soon(self) -> None:
        if self._host.now() >= self._next_frame_at:
            self._send_now()
        elif self._delay is None:
            self._delay = self._host.call_at(self._next_frame_at, self._send_now)

    def _send_now(self) -> None:
        if self._delay is not None:
            self._delay.cancel()
            self._delay = None
        self._is_send_due = False
        pending = self._pending
        if pending and not self._is_closed:
            self._next_frame_at = self._host.now() + SHARE_FRAME_NS
            self._post(LiveYielded(self._invoke_id, [pending.popleft() for _ in range(len(pending))]))

    # -- where user code runs -----------------------------------------------------------------------------------------

    def consume(self, work: Work, results: Any) -> None:
        invocation, signal = cast(Invocation, work.invocation), self._host.create_signal()
        if self.options.cancellable is not False:
            work.close_if_abandoned = partial(_close_if_abandoned, invocation)
        try:
            for result in results:
                if self._add(invocation, result):
                    continue
                while self._must_wait(invocation, signal.set):
                    signal.wait(None)
        except GeneratorExit as closed:
            raise JobCancelled("the live stream has ended") from closed
        finally:
            if isinstance(results, Generator):
                results.close()

    async def consume_async(self, work: Work, results: AsyncGenerator[Any, None]) -> None:
        invocation, loop = cast(Invocation, work.invocation), running_loop()
        work.is_generating, work.busy_checks = True, set()  # see `Work.take_interrupt`
        try:
            async for result in results:
                if self._add(invocation, result):
                    if not self._count % RESULTS_BEFORE_YIELD:
                        await yield_to_loop()
                    continue
                room = loop.create_future()
                while self._must_wait(invocation, partial(loop.call_soon_threadsafe, _resolve, room)):
                    await room
                    room = loop.create_future()
        finally:
            work.is_generating = False
            if work.idle_timer is not None:
                work.idle_timer.cancel()
            await results.aclose()

    def _add(self, invocation: Invocation, result: Any) -> bool:
        """Queue a result, and return whether the generator may simply continue. Raises RefusedResult for an invalid
        result.
        """
        if invocation.unwanted:
            return False
        if type(result) is not bytes or len(result) > invocation.max_plain_bytes:
            _, result = invocation.router.route_result(result)
        self._pending.append(result)
        self._count += 1
        self._bytes += len(result)
        is_full = self._count >= self.max_results or self._bytes >= self.max_bytes
        if is_full or self._bytes >= self._urgent_at_bytes:  # waiting could not make a frame any fuller
            self._urgent_at_bytes = self._bytes + MAX_FRAME_BYTES
            self._request_send()
        elif not self._is_send_due:
            self._is_send_due = True
            if self._host.now() < self._next_frame_at:
                self._host.submit(self._send_soon)
            else:
                self._request_send()
        return not is_full

    def _request_send(self) -> None:
        """Send the pending results. If there are other streams, one wake-up of the event loop may serve several."""
        if len(self._all_outlets) == 1:
            self._host.submit_promptly(self._send_now)
        else:
            self._host.submit(self._send_now)

    def _must_wait(self, invocation: Invocation, wake: Callable[[], object]) -> bool:
        """Whether the generator must wait until `wake` is called. Raises JobCancelled if it must be closed."""
        self._wake = wake
        if invocation.unwanted:
            raise JobCancelled("the live stream has ended")
        if self._count >= self.max_results or self._bytes >= self.max_bytes:
            return True
        self._wake = None
        return False


def _close_if_abandoned(invocation: Invocation) -> None:
    """Close the calling generator where it waits, if its stream has ended.

    GeneratorExit is what it would get at a `yield`, and passes through a loop that retries after any `Exception`.
    """
    if not invocation.unwanted:
        return
    stack = callers_stack()
    codes = [frame.f_code for frame in stack]
    if _Outlet.consume.__code__ not in codes:
        return  # a thread that the generator has started may serve other readers too
    is_closing = isinstance(sys.exception(), GeneratorExit | JobCancelled)
    if not is_closing and not any(map(is_cleanup_frame, stack[: codes.index(_Outlet.consume.__code__)])):
        raise GeneratorExit("the reader of this live stream has left")


def _resolve(future: Any) -> None:
    if not future.done():  # its task may have been cancelled
        future.set_result(None)
