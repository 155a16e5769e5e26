"""The results of a submitted job, for callers that may block."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Iterator, Self, TypeVar

from palm.client.client_core import Steps
from palm.client.jobs import Job, Result
from palm.client.result_wait import ResultWait
from palm.ports.host import Signal

if TYPE_CHECKING:
    from palm.client.progress import Bar

Value = TypeVar("Value")


class Results(Iterator[Result]):
    """The results of a submitted job, as they come. `job.ledger` has the counts at any time.

    The results wait for whoever holds this object. Dropping it after the first `next`, as `break` in a loop over
    `client.submit()` does, cancels the job. If it is dropped before, the job runs to its end without a caller.
    """

    def __init__(self, job: Job[Result], wait: ResultWait, gate: Signal, owner: object, bar: Bar | None = None) -> None:
        """`owner` is the client, which lives as long as its results."""
        self.job = job
        self._runner = wait.job
        self._wait = wait
        self._signal = gate
        self._owner = owner
        self._bar = bar

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Result:
        try:
            return self._runner.buffer.ready.popleft()  # type: ignore[return-value]  # no errors are among them
        except IndexError:
            pass  # the next one needs a look
        job, wait = self._runner, self._wait
        try:
            while True:
                outcome = job.pop() or perform(wait.wait(self._signal.set), self._signal)
                if outcome is None:
                    raise wait.take_error() or StopIteration
                value: Any = outcome[1]
                is_result = isinstance(value, bytes)
                if is_result and job.values is not None:
                    value, is_result = job.values.outcome(outcome[0], value, job.route[-1])
                if is_result or wait.should_yield(value):
                    if self._bar is not None:
                        self._bar.step()
                    elif job.values is None:
                        job.buffer.prefetch()
                    return value  # type: ignore[no-any-return]  # an error only where errors="yield" asked for it
        except BaseException:  # re-raised
            if self._bar is not None:
                self._bar.stop()  # the line belongs to whoever speaks next
            del self  # a traceback that is kept must not keep the job
            raise

    def close(self) -> None:
        """Stop: messages that have not ended are cancelled, and no more results come."""
        self._runner.stop()

    def __del__(self) -> None:
        job = getattr(self, "_runner", None)
        if job is not None:
            job.abandon_results()

    def __repr__(self) -> str:
        return f"<results of the job to {' -> '.join(map(str, self._runner.route))}: iterate over them, or job.wait()>"


def perform(steps: Steps[Value], gate: Signal) -> Value:
    """Run the steps, and block while they wait."""
    try:
        wait_s = next(steps)
        while True:
            wait_s = steps.send(gate.wait(wait_s))
    except StopIteration as end:
        value: Value = end.value
        return value
    finally:
        steps.close()
