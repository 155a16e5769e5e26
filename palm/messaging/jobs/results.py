"""The blocking iterator over a job's results."""

from __future__ import annotations

from traceback import walk_tb
from typing import Iterator, Self, cast

from palm.errors import PalmError, with_definite
from palm.messaging.jobs.job import Job, Result
from palm.messaging.jobs.message_outcomes import Outcome, OutcomeReader
from palm.messaging.jobs.result_buffer import ResultBuffer
from palm.messaging.jobs.result_reader import SKIPPED, ResultReader
from palm.messaging.jobs.runner import JobRunner
from palm.messaging.steps import run_steps
from palm.ports.host import Signal
from palm.runtime.user_code.scope import complete, raise_if

_BUFFER_MODULES = {JobRunner.__module__, ResultBuffer.__module__, OutcomeReader.__module__}


class Results(Iterator[Result]):
    """An iterator over the results of a submitted job. Its `job` attribute is the job.

    Dropping the iterator after the first `next`, as `break` does, cancels the job. If the iterator is dropped before
    the first `next`, the job runs to completion and its results are discarded.
    """

    def __init__(self, job: Job[Result], reader: ResultReader, signal: Signal) -> None:
        self.job = job
        self._runner = reader.job
        self._reader = reader
        self._signal = signal

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Result:
        try:
            return self._runner.buffer.ready.popleft()  # type: ignore[return-value]  # never holds errors
        except IndexError:
            pass  # take the slow path
        job, reader, signal = self._runner, self._reader, self._signal
        try:
            while item := reader.pop() or run_steps(reader.waits.wait_for(signal.set, reader.pop), signal):
                value: Result = reader.value_of(item)
                if value is not SKIPPED:
                    if reader.may_prefetch:
                        job.buffer.prefetch(job.decoder)
                    return value
            raise job.take_error() or StopIteration
        except BaseException as error:  # re-raised
            item = None  # see `ResultReader.value_of`
            _fail_if_interrupted(job, error)
            try:
                raise_if(complete(reader.leave, error))
            finally:
                del self  # so that a saved traceback does not keep the job alive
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
        self._reader.read_outcomes()
        return cast(Iterator[Outcome], self)

    def close(self) -> None:
        """Cancel the job's unfinished messages and end the iteration."""
        self._runner.stop()
        raise_if(complete(self._reader.leave, None))

    def __del__(self) -> None:
        if reader := getattr(self, "_reader", None):
            reader.drop()

    def __repr__(self) -> str:
        return f"<results of the job to {' -> '.join(map(str, self._runner.route))}: iterate over them, or job.wait()>"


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
