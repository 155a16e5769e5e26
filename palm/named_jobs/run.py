"""`Run`, the result of `Client.run`, and the code that `Client` and `AsyncClient` share to start a named job."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from itertools import chain
from typing import Any, AsyncIterator, Callable, Iterator, Sequence, TypeVar

from palm.core.ledger import Ledger
from palm.core.route import Route, parse_route
from palm.errors import BadRequest, TooManyFailures
from palm.messaging.core import ClientCore
from palm.messaging.jobs.message_outcomes import Outcome
from palm.messaging.middleware import Headers
from palm.messaging.options import check_seconds
from palm.messaging.payloads import ResultDecoder
from palm.messaging.remote import resolve
from palm.messaging.steps import Steps, Wake
from palm.named_jobs import continuation, incremental
from palm.named_jobs.connector import Sink
from palm.named_jobs.direct_run import WIND_DOWN_S, DirectEngine
from palm.named_jobs.failure_limit import check_max_failures
from palm.named_jobs.iterable_sources import sinks_of, source_of
from palm.named_jobs.jobs import JobInfo, NamedJobs
from palm.named_jobs.runner import STOP_WAIT_S, JobSpec, NamedJobRunner
from palm.named_jobs.sender import SendOptions
from palm.named_jobs.streams.reading import StreamState

MAX_NAME_LENGTH = 200
STOP_POLL_INTERVAL_S = 0.02


class _FinishedJob:
    def __init__(self, jobs: NamedJobs, job: JobInfo, returns: Any) -> None:
        self.name: str = job.name
        self.ledger: Ledger = job.ledger
        self.stream: StreamState = jobs.stream_of(job)
        self._jobs = jobs
        self._job = job
        self._returns = returns

    def __repr__(self) -> str:
        return f"<run of {self.name!r}: {self.ledger}>"


class Run(_FinishedJob):
    """A finished named job, as returned by `Client.run`. This object reads the job's outcomes from the journal, and
    keeps working after the client is closed.

    Attributes:
        name: The job's name.
        ledger: The job's message counts, summed over all of the job's runs. The counts were read from the journal when
            this run ended.
        stream: The keyed state and the late events, if the route has a `KeyedServer` or a `WindowedServer`.
    """

    def outcomes(self) -> Iterator[Outcome]:
        """Read the outcome of every message, in source order and in constant memory.

        Returns:
            An iterator of outcomes. The results of reductions and windows come last, with `sequence` None.
        """
        return chain.from_iterable(self._jobs.pages(self._job, self._returns))

    def failures(self) -> Iterator[Outcome]:
        """Read only the outcomes that have an error. This is much faster than filtering `outcomes`.

        Returns:
            An iterator of outcomes, in source order.
        """
        return chain.from_iterable(self._jobs.pages(self._job, None, only_failures=True))


class AsyncRun(_FinishedJob):
    """A finished named job, as returned by `AsyncClient.run`. Its methods return async iterators."""

    def outcomes(self) -> AsyncIterator[Outcome]:
        """Read the outcome of every message. See `Run.outcomes`."""
        return self._read(only_failures=False)

    def failures(self) -> AsyncIterator[Outcome]:
        """Read only the outcomes that have an error. See `Run.failures`."""
        return self._read(only_failures=True)

    async def _read(self, only_failures: bool) -> AsyncIterator[Outcome]:
        pages = self._jobs.pages(self._job, self._returns, only_failures=only_failures)
        while (page := await asyncio.to_thread(next, pages, None)) is not None:
            for outcome in page:
                yield outcome


AnyRun = TypeVar("AnyRun", Run, AsyncRun)


class RunRequest:
    """Validates the arguments of one call to `Client.run` or `AsyncClient.run`, and starts or cancels the job."""

    def __init__(
        self,
        core: ClientCore,
        name: str,
        source: Any,
        route: Any,
        into: Any,
        returns: Any,
        keep: float | None,
        options: SendOptions,
        direct: Callable[[Any, Route, Sequence[Sink]], DirectEngine] | None = None,
        standby: bool = False,
        max_failures: int | None = 0,
    ) -> None:
        """`direct` returns the engine of a direct job, given its source, route and sinks."""
        if not isinstance(name, str) or not name.isprintable() or not 1 <= len(name) <= MAX_NAME_LENGTH:
            raise BadRequest(
                f"the name of a job is {name!r:.80}; it must be 1 to {MAX_NAME_LENGTH} printable characters, as in "
                'client.run("nightly", source, route)'
            )
        source, sinks = source_of(source), sinks_of(into)
        route, self.returns = resolve(route, returns)
        options.create_runner(core, (), parse_route(route))  # checks the options
        if incremental.is_incremental(source):
            incremental.check_sinks(sinks)
        continuation.check_request(name, source)
        engine = None if direct is None else direct(source, parse_route(route), sinks)
        if self.returns is not None:
            ResultDecoder(self.returns)  # checks the type
        keep_s = keep if keep == float("inf") else check_seconds("keep", keep)
        self.spec = JobSpec(
            name=name,
            source=source,
            route=route,
            sinks=sinks,
            options=options,
            keep_s=keep_s,
            max_failures=check_max_failures(max_failures),
            is_standby=standby,
            direct=engine,
        )
        self._core = core
        self._runner: NamedJobRunner | None = None

    def run(self, run_class: type[AnyRun], headers: Headers, wake: Wake) -> Steps[AnyRun]:
        """Run the job with the headers that the client's middleware has chosen."""
        spec = replace(self.spec, options=replace(self.spec.options, headers=headers))
        self._runner = NamedJobRunner(self._core, spec)
        job, report = yield from self._core.offload(wake, self._runner.run)
        run = run_class(NamedJobs(self._core.journal, self._core.namespace), job, self.returns)
        if report:
            error = TooManyFailures(report)
            error.run = run
            try:
                raise error
            finally:
                del error  # its traceback has this frame, and the cycle would keep the payloads
        return run

    def cancel(self, wake: Wake) -> Steps[None]:
        """Stop the job if it is still running, and wait briefly for its last commit."""
        runner = self._runner
        if runner is None:
            return
        runner.is_cancelled = True
        wait_s = STOP_WAIT_S if self.spec.direct is None else STOP_WAIT_S + WIND_DOWN_S
        try:
            for _ in range(round(wait_s / STOP_POLL_INTERVAL_S)):
                if runner.is_running:
                    yield STOP_POLL_INTERVAL_S
        finally:  # also after a second Ctrl-C
            runner.is_urgent = True
