"""The results of a submitted job, for coroutines, and how these wait.

They wait on futures of the running loop, which other threads reach by `call_soon_threadsafe`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from functools import partial
from threading import get_ident
from typing import TYPE_CHECKING, Any, AsyncIterable, AsyncIterator, Callable, Self, TypeVar

from palm.client.client_core import Steps, Wake
from palm.client.job_runner import FeedMaker, JobRunner
from palm.client.jobs import Job, Result
from palm.client.result_wait import ResultWait
from palm.errors import ClientClosed
from palm.observe.ledger import Ledger
from palm.runtime.client.world import ClientWorld, Offer

if TYPE_CHECKING:
    from palm.client.progress import Bar

RESULTS_PER_TURN = 128
"""How many results are handed out in a row before other tasks of the loop run."""

Value = TypeVar("Value")


class AsyncJob(Job[Result]):
    """A `palm.Job` of an `AsyncClient`."""

    async def wait(self, timeout: float | None = None) -> Ledger:  # type: ignore[override]  # the same, and no thread waits
        """Wait until all messages have ended, and return the ledger, as `palm.Job.wait` does."""
        ledger: Ledger = await self._wait_for_end(timeout)
        return ledger


class AsyncResults(AsyncIterator[Result]):
    """The results of a submitted job, as they come. `job.ledger` has the counts at any time. A cancelled `anext` loses
    no result.

    The results wait for whoever holds this object. Dropping it after the first `anext`, as `break` in a loop over
    `client.submit()` does, cancels the job. If it is dropped before, the job runs to its end without a caller.
    """

    def __init__(
        self, job: Job[Result], wait: ResultWait, signal: AsyncSignal, owner: object, bar: Bar | None = None
    ) -> None:
        """`owner` is the client, which lives as long as its results."""
        self.job: AsyncJob[Result] = job  # type: ignore[assignment]  # an AsyncClient makes only AsyncJobs
        self._runner = wait.job
        self._wait = wait
        self._signal = signal
        self._owner = owner
        self._bar = bar
        self._in_a_row = 0

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Result:
        try:
            self._in_a_row += 1
            if self._in_a_row >= RESULTS_PER_TURN:
                self._in_a_row = 0
                await asyncio.sleep(0)
            while True:
                outcome = self._runner.pop()
                if outcome is None:
                    self._in_a_row = 0
                    outcome = await perform(self._wait.wait, self._signal)
                if outcome is None:
                    raise self._wait.take_error() or StopAsyncIteration
                value: Any = outcome[1]
                is_result = isinstance(value, bytes)
                if is_result and self._runner.values is not None:
                    value, is_result = self._runner.values.outcome(outcome[0], value, self._runner.route[-1])
                if is_result or self._wait.should_yield(value):
                    if self._bar is not None:
                        self._bar.step()
                    return value  # type: ignore[no-any-return]  # an error only where errors="yield" asked for it
        except BaseException:  # re-raised
            if self._bar is not None:
                self._bar.stop()  # the line belongs to whoever speaks next
            del self  # a traceback that is kept must not keep the job
            raise

    async def aclose(self) -> None:
        """Stop: messages that have not ended are cancelled, and no more results come."""
        self._runner.stop()

    def __del__(self) -> None:
        job = getattr(self, "_runner", None)
        if job is not None:
            job.abandon_results()


def feed_maker(world: ClientWorld, job: JobRunner) -> FeedMaker | None:
    """Returns the feed maker for a source that only the running loop can read; None for other sources."""
    source = job.source
    if not isinstance(source, AsyncIterable):
        return None
    loop = running_loop()
    return lambda offer, ended: AsyncFeed(loop, world, job, source, offer, ended)


def running_loop() -> asyncio.AbstractEventLoop:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        raise RuntimeError(
            "AsyncClient belongs to a running event loop of asyncio, and there is none: use asyncio.run, or `Client`; "
            "on trio, `Client` by trio.to_thread.run_sync"
        ) from None


class AsyncSignal:
    """Lets a coroutine wait for other threads: any thread may call `open`, and one task of the loop calls `wait`."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._thread = get_ident()
        self._is_set = False
        self._is_scheduled = False
        self._waiter: asyncio.Future[None] | None = None

    def set(self) -> None:
        if get_ident() == self._thread and self._loop.is_running():
            self._on_set()
        elif not self._is_scheduled:
            self._is_scheduled = True
            _call_soon(self._loop, self._on_set)

    def _on_set(self) -> None:
        self._is_scheduled = False
        self._is_set = True
        self._expire()

    def _expire(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def wait(self, timeout_s: float | None) -> bool:
        """Wait for `open`. Returns False if `timeout_s` passed first."""
        if not self._is_set:
            self._waiter = self._loop.create_future()
            timer = None if timeout_s is None else self._loop.call_later(timeout_s, self._expire)
            try:
                await self._waiter
            finally:
                self._waiter = None
                if timer is not None:
                    timer.cancel()
        was_set, self._is_set = self._is_set, False
        return was_set


class AsyncFeed:
    """Reads an async source in a task of the caller's loop, as far as payloads are demanded.

    Payloads for the host's thread wait in a deque. The thread is called once for all that gather before it answers.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        world: ClientWorld,
        job: JobRunner,
        source: AsyncIterable[bytes],
        offer: Offer,
        ended: Callable[[BaseException | None], None],
    ) -> None:
        self._loop = loop
        self._world = world
        self._job = job
        self._source = source
        self._offer = offer
        self._ended = ended
        self._allowed = self._until_bytes = 0
        self._more = asyncio.Event()
        self._buffer: deque[bytes] = deque()
        self._announced = False
        self._task: asyncio.Task[None] | None = None

    # -- Feed: on the host's thread -----------------------------------------------------------------------------------

    def demand(self, count: int, until_bytes: int) -> None:
        if self._loop.is_closed():
            self._world.submit(lambda: self._ended(loop_is_over()))
        _call_soon(self._loop, lambda: self._allow(count, until_bytes))

    def stop(self) -> None:
        _call_soon(self._loop, self._cancel)

    def _fetch(self, withheld: int = 0) -> None:
        self._announced = False  # before the drain: who appends from now on announces it again
        buffer = self._buffer
        if buffer or withheld:
            self._offer([buffer.popleft() for _ in range(len(buffer))], withheld)

    # -- on the caller's loop -----------------------------------------------------------------------------------------

    def _allow(self, count: int, until_bytes: int) -> None:
        self._allowed += count
        self._until_bytes = until_bytes
        self._more.set()
        if self._task is None:
            self._task = self._loop.create_task(self._run(), name="palm-feed")

    def _cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        error: BaseException | None = None
        source = aiter(self._source)
        try:
            await self._pull(source)
        except asyncio.CancelledError:
            error = loop_is_over()  # or the job is, which asks for no reason
        except BaseException as raised:  # whatever the source raises is handed to the caller, who owns it
            error = raised
        try:
            self._world.submit(lambda: self._finish(error))
            close = getattr(source, "aclose", None)
            if close is not None:
                await close()
        except ClientClosed:
            pass  # nobody wants to know any more

    def _finish(self, error: BaseException | None) -> None:
        self._fetch()
        self._ended(error)

    async def _pull(self, source: AsyncIterator[bytes]) -> None:
        place = pulled_bytes = 0
        while True:
            while place >= self._allowed:
                self._more.clear()
                await self._more.wait()
            if pulled_bytes >= self._until_bytes:
                withheld, self._allowed = self._allowed - place, place
                self._world.submit(partial(self._fetch, withheld))
                continue
            try:
                payload = await anext(source)
            except StopAsyncIteration:
                return
            payload = self._job.encode(place, payload)
            pulled_bytes += len(payload)
            self._buffer.append(payload)
            place += 1
            if not self._announced:
                self._announced = True
                self._world.submit(self._fetch)


async def perform(steps: Callable[[Wake], Steps[Value]], signal: AsyncSignal | None = None) -> Value:
    """Run the steps, and await what they wait for."""
    signal = signal or AsyncSignal(running_loop())
    running = steps(signal.set)
    try:
        wait_s = next(running)
        while True:
            wait_s = running.send(await signal.wait(wait_s))
    except StopIteration as end:
        value: Value = end.value
        return value
    finally:
        running.close()


def loop_is_over() -> ClientClosed:
    return ClientClosed(
        "its source is async, and the event loop is over: `await job.wait()` first, or use `async with`"
    )


def _call_soon(loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
    try:
        loop.call_soon_threadsafe(callback)
    except RuntimeError:
        pass  # the caller's loop is closed: nobody waits on it
