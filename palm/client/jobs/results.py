"""The blocking iterator over a job's results."""

from __future__ import annotations

from traceback import walk_tb
from typing import TYPE_CHECKING, Any, Iterator, Self, TypeVar

from palm.client.jobs.job import Job, Result
from palm.client.jobs.message_outcomes import Outcome, OutcomeReader
from palm.client.jobs.result_buffer import ResultBuffer
from palm.client.jobs.result_wait import ResultWait
from palm.client.jobs.runner import JobRunner
from palm.client.steps import Steps
from palm.errors import PalmError, with_definite
from palm.ports.host import Signal
from palm.runtime.user_code.scope import complete, raise_if

if TYPE_CHECKING:
    from palm.client.jobs.progress import ProgressBar

Value = TypeVar("Value")

_BUFFER_MODULES = {JobRunner.__module__, ResultBuffer.__module__, OutcomeReader.__module__}


class Results(Iterator[Result]):
    """An iterator over the results of a submitted job. Its `job` attribute is the job.

    Dropping the iterator after the first `next`, as `break` does, cancels the job. If the iterator is dropped before
    the first `next`, the job runs to completion and its results are discarded.
    """

    def __init__(
        self, job: Job[Result], wait: ResultWait, signal: Signal, owner: object, bar: ProgressBar | None = None
    ) -> None:
        """Create the iterator. `owner` is the client, which the iterator keeps alive."""
        self.job = job
        self._runner = wait.job
        self._wait = wait
        self._signal = signal
        self._owner = owner
        self._bar = bar

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Result:
        try:
            return self._runner.buffer.ready.popleft()  # type: ignore[return-value]  # never holds errors
        except IndexError:
            pass  # take the slow path
        job, wait = self._runner, self._wait
        try:
            while True:
                outcome = job.pop() or run_steps(wait.wait(self._signal.set), self._signal)
                if outcome is None:
                    raise wait.take_error() or StopIteration
                value: Any = outcome[1]
                is_result = isinstance(value, bytes)
                if is_result and job.decoder is not None:
                    value, is_result = job.decoder.try_decode(outcome[0], value, job.route[-1])
                if is_result or wait.should_yield_error(value):
                    if self._bar is not None:
                        self._bar.step()
                    else:
                        job.buffer.prefetch(None if job.decoder is None else job.decoder.column_decoder())
                    return value  # type: ignore[no-any-return]  # an error only with errors="yield"
        except BaseException as error:  # re-raised
            _fail_if_interrupted(job, error)
            if self._bar is not None:
                self._bar.stop()  # free the terminal line for the traceback
            del self  # so that a saved traceback does not keep the job alive
            if scope := job.take_scope():
                raise_if(complete(scope.leave(error)))
            raise

    def outcomes(self) -> Iterator[Outcome]:
        """Iterate over one record for each message, with its payload, its results and its error.

        Call this instead of iterating over the results. Every failed message gets a record, regardless of the job's
        `errors` option. Messages that a `ReduceServer` has combined into a result get no record of their own.

        Returns:
            An iterator of `Outcome` objects, in the order of the payloads if the job is ordered.

        Raises:
            ValueError: Results have already been read from this iterator.

        Example:
            for outcome in client.map(["one", "two"], "text.upper").outcomes():
                print(outcome.payload, outcome.error or outcome.results)
        """
        return _Outcomes(self)

    def close(self) -> None:
        """Cancel the job's unfinished messages and end the iteration."""
        self._runner.stop()
        if scope := self._runner.take_scope():
            raise_if(complete(scope.leave(None)))

    def __del__(self) -> None:
        job = getattr(self, "_runner", None)
        if job is not None:
            job.abandon_results()
            if scope := job.take_scope():
                scope.drop()

    def __repr__(self) -> str:
        return f"<results of the job to {' -> '.join(map(str, self._runner.route))}: iterate over them, or job.wait()>"


class _Outcomes(Iterator[Outcome]):
    """The iterator that `Results.outcomes` returns. Unlike a generator, it can continue after raising a timeout."""

    def __init__(self, results: Results[Any]) -> None:
        self._results = results
        self._reader = OutcomeReader(results._runner)

    def __next__(self) -> Outcome:
        results, pop = self._results, self._reader.pop
        try:
            outcome = pop() or run_steps(results._wait.wait_for(results._signal.set, pop), results._signal)
            if outcome is None:
                raise results._wait.take_error() or StopIteration
        except BaseException as error:  # re-raised
            _fail_if_interrupted(results._runner, error)
            if results._bar is not None:
                results._bar.stop()
            if scope := results._runner.take_scope():
                raise_if(complete(scope.leave(error)))
            raise
        if results._bar is not None:
            results._bar.step()
        return outcome


def _fail_if_interrupted(job: JobRunner, error: BaseException) -> None:
    """Fail the job if `error` has interrupted an update of its buffer, which could otherwise skip or repeat results."""
    modules = {frame.f_globals.get("__name__") for frame, _ in walk_tb(error.__traceback__)}
    if not isinstance(error, PalmError) and not modules.isdisjoint(_BUFFER_MODULES):
        job.fail_reading(
            with_definite(
                PalmError(
                    f"the job to {job.route[0]} was cancelled, because Ctrl-C or a signal handler raised "
                    f"{type(error).__name__} while its results were being read: submit the remaining payloads again"
                ),
                False,
            )
        )


def run_steps(steps: Steps[Value], signal: Signal) -> Value:
    """Drive a `Steps` generator to completion, blocking on the signal whenever it yields a wait."""
    try:
        wait_s = next(steps)
        while True:
            wait_s = steps.send(signal.wait(wait_s))
    except StopIteration as end:
        value: Value = end.value
        return value
    finally:
        steps.close()
