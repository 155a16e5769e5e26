"""The asyncio classes for a job: its result iterator, its payload reader, and a signal that other threads can set."""

from __future__ import annotations

import asyncio
from collections import deque
from functools import partial
from threading import get_ident
from typing import TYPE_CHECKING, Any, AsyncIterable, AsyncIterator, Callable, Self, TypeVar

from palm.client.jobs.job import Job, Result
from palm.client.jobs.message_outcomes import Outcome, OutcomeReader
from palm.client.jobs.result_wait import ResultWait
from palm.client.jobs.runner import FeedFactory, JobRunner
from palm.client.steps import Steps, Wake
from palm.errors import ClientClosed
from palm.observe.ledger import Ledger
from palm.runtime.client.world import ClientWorld, Offer
from palm.runtime.user_code.scope import raise_if

if TYPE_CHECKING:
    from palm.client.jobs.progress import ProgressBar

RESULTS_BEFORE_YIELD = 128
"""After returning this many results in a row, the iterator lets the event loop run other tasks."""

Value = TypeVar("Value")


class AsyncJob(Job[Result]):
    """A `palm.Job` created by an `AsyncClient`. Its `wait` method is a coroutine."""

    async def wait(self, timeout: float | None = None) -> Ledger:  # type: ignore[override]  # async on purpose
        """Wait until every message of the job has finished. See `Job.wait`."""
        ledger: Ledger = await self._wait_for_end(timeout)
        return ledger


class AsyncResults(AsyncIterator[Result]):
    """An async iterator over the results of a submitted job. Cancelling a pending `anext` loses no result.

    Dropping the iterator after the first `anext`, as `break` does, cancels the job. If the iterator is dropped before
    the first `anext`, the job runs to completion and its results are discarded.
    """

    def __init__(
        self, job: Job[Result], wait: ResultWait, signal: AsyncSignal, owner: object, bar: ProgressBar | None = None
    ) -> None:
        """Create the iterator. `owner` is the client, which the iterator keeps alive."""
        self.job: AsyncJob[Result] = job  # type: ignore[assignment]  # an AsyncClient makes only AsyncJobs
        self._runner = wait.job
        self._wait = wait
        self._signal = signal
        self._owner = owner
        self._bar = bar
        self._results_since_yield = 0

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Result:
        try:
            self._results_since_yield += 1
            if self._results_since_yield >= RESULTS_BEFORE_YIELD:
                self._results_since_yield = 0
                await asyncio.sleep(0)
            while True:
                outcome = self._runner.pop()
                if outcome is None:
                    self._results_since_yield = 0
                    outcome = await run_steps(self._wait.wait, self._signal)
                if outcome is None:
                    raise self._wait.take_error() or StopAsyncIteration
                value: Any = outcome[1]
                is_result = isinstance(value, bytes)
                if is_result and self._runner.decoder is not None:
                    value, is_result = self._runner.decoder.try_decode(outcome[0], value, self._runner.route[-1])
                if is_result or self._wait.should_yield_error(value):
                    if self._bar is not None:
                        self._bar.step()
                    return value  # type: ignore[no-any-return]  # an error only with errors="yield"
        except BaseException as error:  # re-raised
            if self._bar is not None:
                self._bar.stop()  # free the terminal line for the traceback
            scope = self._runner.take_scope()
            del self  # so that a saved traceback does not keep the job alive
            if scope:
                raise_if(await scope.leave(error))
            raise

    def outcomes(self) -> AsyncIterator[Outcome]:
        """Iterate over one record for each message, with its payload, results and error. See `Results.outcomes`."""
        return _AsyncOutcomes(self)

    async def aclose(self) -> None:
        """Cancel the job's unfinished messages and end the iteration."""
        self._runner.stop()
        if scope := self._runner.take_scope():
            raise_if(await scope.leave(None))

    def __del__(self) -> None:
        job = getattr(self, "_runner", None)
        if job is not None:
            job.abandon_results()
            if scope := job.take_scope():
                scope.drop()


class _AsyncOutcomes(AsyncIterator[Outcome]):
    def __init__(self, results: AsyncResults[Any]) -> None:
        self._results = results
        self._reader = OutcomeReader(results._runner)
        self._count = 0

    async def __anext__(self) -> Outcome:
        results, pop = self._results, self._reader.pop
        self._count += 1
        try:
            if not self._count % RESULTS_BEFORE_YIELD:
                await asyncio.sleep(0)
            outcome = pop() or await run_steps(partial(results._wait.wait_for, pop=pop), results._signal)
            if outcome is None:
                raise results._wait.take_error() or StopAsyncIteration
        except BaseException as error:  # re-raised
            if results._bar is not None:
                results._bar.stop()
            if scope := results._runner.take_scope():
                raise_if(await scope.leave(error))
            raise
        if results._bar is not None:
            results._bar.step()
        return outcome


def async_feed_factory(world: ClientWorld, job: JobRunner) -> FeedFactory | None:
    """Return a factory for an `AsyncFeed` if the job's payloads come from an async iterable, and None otherwise."""
    source = job.source
    if not isinstance(source, AsyncIterable):
        return None
    loop = running_loop()
    return lambda offer, on_end: AsyncFeed(loop, world, job, source, offer, on_end)


def running_loop() -> asyncio.AbstractEventLoop:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        raise RuntimeError(
            "AsyncClient needs a running asyncio event loop, and there is none: use asyncio.run, or `Client`; "
            "with trio, call `Client` through trio.to_thread.run_sync"
        ) from None


class AsyncSignal:
    """Wakes a coroutine from any thread. Any thread may call `set`, and one task of the loop calls `wait`."""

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
        self._wake_waiter()

    def _wake_waiter(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def wait(self, timeout_s: float | None) -> bool:
        """Wait for `set` and reset the signal. Returns False if `timeout_s` passed first."""
        if not self._is_set:
            self._waiter = self._loop.create_future()
            timer = None if timeout_s is None else self._loop.call_later(timeout_s, self._wake_waiter)
            try:
                await self._waiter
            finally:
                self._waiter = None
                if timer is not None:
                    timer.cancel()
        was_set, self._is_set = self._is_set, False
        return was_set


class AsyncFeed:
    """Reads an async iterable of payloads in a task on the user's event loop, only as fast as the client can send them.

    Payloads wait in a deque for the I/O thread, which is notified once per batch and not once per payload.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        world: ClientWorld,
        job: JobRunner,
        source: AsyncIterable[bytes],
        offer: Offer,
        on_end: Callable[[BaseException | None], None],
    ) -> None:
        self._loop = loop
        self._world = world
        self._job = job
        self._source = source
        self._offer = offer
        self._on_end = on_end
        self._demanded = self._until_bytes = 0
        self._has_demand = asyncio.Event()
        self._buffer: deque[bytes] = deque()
        self._is_fetch_scheduled = False
        self._task: asyncio.Task[None] | None = None

    # -- Feed: called on the I/O thread -------------------------------------------------------------------------------

    def demand(self, count: int, until_bytes: int) -> None:
        if self._loop.is_closed():
            self._world.submit(lambda: self._on_end(loop_stopped_error()))
        _call_soon(self._loop, lambda: self._add_demand(count, until_bytes))

    def stop(self) -> None:
        _call_soon(self._loop, self._cancel)

    def _offer_buffered(self, withheld: int = 0) -> None:
        self._is_fetch_scheduled = False  # cleared before draining, so that any later append notifies again
        buffer = self._buffer
        if buffer or withheld:
            self._offer([buffer.popleft() for _ in range(len(buffer))], withheld)

    # -- on the caller's loop -----------------------------------------------------------------------------------------

    def _add_demand(self, count: int, until_bytes: int) -> None:
        self._demanded += count
        self._until_bytes = until_bytes
        self._has_demand.set()
        if self._task is None:
            self._task = self._loop.create_task(self._run(), name="palm-feed")

    def _cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        error: BaseException | None = None
        source = aiter(self._source)
        try:
            await self._read_payloads(source)
        except asyncio.CancelledError:
            error = (
                loop_stopped_error()
            )  # The job ignores this error if it cancelled the task because it had already ended.
        except BaseException as source_error:  # any exception from the source is re-raised to the user
            error = source_error
        try:
            self._world.submit(lambda: self._finish(error))
            close = getattr(source, "aclose", None)
            if close is not None:
                await close()
        except ClientClosed:
            pass  # the job has already stopped

    def _finish(self, error: BaseException | None) -> None:
        self._offer_buffered()
        self._on_end(error)

    async def _read_payloads(self, source: AsyncIterator[bytes]) -> None:
        index = read_bytes = 0
        while True:
            while index >= self._demanded:
                self._has_demand.clear()
                await self._has_demand.wait()
            if read_bytes >= self._until_bytes:
                withheld, self._demanded = self._demanded - index, index
                self._world.submit(partial(self._offer_buffered, withheld))
                continue
            try:
                payload = await anext(source)
            except StopAsyncIteration:
                return
            payload = self._job.encode(index, payload)
            read_bytes += len(payload)
            self._buffer.append(payload)
            index += 1
            if not self._is_fetch_scheduled:
                self._is_fetch_scheduled = True
                self._world.submit(self._offer_buffered)


async def run_steps(steps: Callable[[Wake], Steps[Value]], signal: AsyncSignal | None = None) -> Value:
    """Drive a `Steps` generator to completion, awaiting the signal whenever it yields a wait."""
    signal = signal or AsyncSignal(running_loop())
    generator = steps(signal.set)
    try:
        wait_s = next(generator)
        while True:
            wait_s = generator.send(await signal.wait(wait_s))
    except StopIteration as end:
        value: Value = end.value
        return value
    finally:
        generator.close()


def loop_stopped_error() -> ClientClosed:
    return ClientClosed(
        "the job's payloads are async, and the event loop has stopped: `await job.wait()` first, or use `async with`"
    )


def _call_soon(loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
    try:
        loop.call_soon_threadsafe(callback)
    except RuntimeError:
        pass  # the loop is closed, so nothing is waiting on it
