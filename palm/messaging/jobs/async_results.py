"""The asyncio classes for a job: its handle, its result iterator and its payload reader."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from functools import partial
from typing import Any, AsyncIterable, AsyncIterator, Callable, Self, cast

from palm.core.ledger import Ledger
from palm.errors import ClientClosed
from palm.messaging.async_signal import AsyncSignal, arun_steps, call_soon, running_loop
from palm.messaging.jobs.job import Job, Result
from palm.messaging.jobs.message_outcomes import Outcome
from palm.messaging.jobs.result_reader import SKIPPED, ResultReader
from palm.messaging.jobs.runner import FeedFactory, JobRunner
from palm.runtime.client.world import ClientWorld, Offer
from palm.runtime.user_code.scope import raise_if

RESULTS_BEFORE_YIELD = 128
"""Each time it has returned this many results, the iterator lets the event loop run other tasks."""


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

    def __init__(self, job: Job[Result], reader: ResultReader, signal: AsyncSignal) -> None:
        self.job: AsyncJob[Result] = job  # type: ignore[assignment]  # an AsyncClient makes only AsyncJobs
        self._reader = reader
        self._signal = signal
        self._count = 0
        self._waiting = asyncio.Lock()
        """Makes tasks that share the iterator take turns at waiting, because the signal wakes only one."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Result:
        reader = self._reader
        self._count += 1
        try:
            if not self._count % RESULTS_BEFORE_YIELD:
                await asyncio.sleep(0)
            while item := reader.pop() or await _wait_for_item(reader, self._signal, self._waiting):
                value: Result = reader.value_of(item)
                if value is not SKIPPED:
                    return value
            raise reader.job.take_error() or StopAsyncIteration
        except BaseException as error:  # re-raised
            item = None  # see `ResultReader.value_of`
            try:
                raise_if(await reader.leave(error))
            finally:
                del self  # so that a saved traceback does not keep the job alive
            raise

    def outcomes(self) -> AsyncIterator[Outcome]:
        """Iterate over one record for each message, with its payload, results and error. See `Results.outcomes`."""
        self._reader.read_outcomes()
        return cast(AsyncIterator[Outcome], self)

    async def aclose(self) -> None:
        """Cancel the job's unfinished messages and end the iteration."""
        self._reader.job.stop()
        raise_if(await self._reader.leave(None))

    def __del__(self) -> None:
        if reader := getattr(self, "_reader", None):
            reader.drop()


def remove_timeout(results: AsyncResults[Any]) -> None:
    """Make the iterator wait as if it had been created without a timeout. For use by PALM's own packages."""
    results._reader.waits.timeout = None


async def _wait_for_item(reader: ResultReader, signal: AsyncSignal, lock: asyncio.Lock) -> Any:
    async with lock:
        return await arun_steps(reader.waits.wait_for(signal.set, reader.pop), signal)


def async_feed_factory(world: ClientWorld, job: JobRunner) -> FeedFactory | None:
    """Return a factory for an `AsyncFeed` if the job's payloads come from an async iterable, and None otherwise."""
    source = job.source
    if not isinstance(source, AsyncIterable):
        return None
    loop = running_loop()
    return lambda offer, on_end: AsyncFeed(loop, world, job, source, offer, on_end)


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
        call_soon(self._loop, lambda: self._add_demand(count, until_bytes))

    def stop(self) -> None:
        call_soon(self._loop, self._cancel)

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
            error = loop_stopped_error()  # ignored if the job has ended, and has cancelled this task itself
        except BaseException as source_error:  # any exception from the source is re-raised to the user
            error = source_error
        with suppress(ClientClosed):  # the job has already stopped
            self._world.submit(lambda: self._finish(error))
            close = getattr(source, "aclose", None)
            if close is not None:
                await close()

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
            payload = self._job.encoder.encode(index, payload)
            read_bytes += len(payload)
            self._buffer.append(payload)
            index += 1
            if not self._is_fetch_scheduled:
                self._is_fetch_scheduled = True
                self._world.submit(self._offer_buffered)


def loop_stopped_error() -> ClientClosed:
    return ClientClosed(
        "the job's payloads are async, and the event loop has stopped: `await job.wait()` first, or use `async with`"
    )
