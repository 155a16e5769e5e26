"""`Job`, the user's handle on a job. Its implementation is `palm.messaging.jobs.runner.JobRunner`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, AsyncIterable, Callable, Generic, Iterable, TypeVar

from palm.core.ledger import Ledger
from palm.messaging.dead_letters.file_store import DeadLetter
from palm.messaging.jobs.runner import JobRunner
from palm.messaging.notebook import html_table, job_row

if TYPE_CHECKING:
    from typing_extensions import TypeVar as TypeVarWithDefault

    Result = TypeVarWithDefault("Result", default=Any)  # so that a bare `Job` is a valid type
else:
    Result = TypeVar("Result")
"""The type of one result, which is bytes or the type given as `returns`. With `errors="yield"`, a result can also be a
`PalmError`.
"""


class Job(Generic[Result]):
    """A stream of messages sent along one route. Create it with `Client.job` and start it with `Client.submit`.

    The results come from the iterator that `submit` returns.

    Example:
        job = client.job(lines, "words.count")
        client.submit(job)
        print(job.wait())
    """

    def __init__(self, runner: JobRunner, wait: Callable[[JobRunner, float | None], Any]) -> None:
        self._runner = runner
        self._wait = wait

    @property
    def ledger(self) -> Ledger:
        """The job's current message counts: sent, delivered, failed and so on.

        The counts are updated in batches, so results that you have just received may still count as in flight.
        """
        return self._runner.ledger

    @property
    def emitted(self) -> int:
        """The number of results that the `ReduceServer` stages of the route have produced so far."""
        return self._runner.emitted

    @property
    def dead_letters(self) -> list[DeadLetter]:
        """The job's last 1,000 dead letters, which are the messages that PALM gave up on.

        Each has the attributes `sequence`, `payload`, `route` and `evidence`. `palm dlq ls` also lists older ones.
        """
        return list(self._runner.dead_letters.latest)

    def cancel(self) -> None:
        """Cancel the job and notify its servers. Messages in flight fail with `JobCancelled`."""
        self._runner.cancel()

    def wait(self, timeout: float | None = None) -> Ledger:
        """Wait until every message of the job has finished.

        If you have not started iterating over the results, the results are discarded and any failures are logged. A
        thread that is already iterating still receives its results. An exception from the payload iterator is re-raised
        here.

        Args:
            timeout: Seconds to wait. With None, wait for as long as the servers make progress.

        Returns:
            The final message counts.

        Raises:
            WaitTimeout: The timeout passed, or no server made progress for a minute. The job keeps running, and you
                can wait again.
            NoSuchServer: A server on the route did not appear in time.
            NoSuchFunction: A server on the route does not have the function.
            ValueError: The job has not been submitted.
        """
        ledger: Ledger = self._wait_for_end(timeout)
        return ledger

    def _wait_for_end(self, timeout: float | None) -> Any:
        if not self._runner.was_submitted:
            raise ValueError("there is nothing to wait for: submit the job first")
        return self._wait(self._runner, timeout)

    def __repr__(self) -> str:
        runner = self._runner
        return f"<job to {' -> '.join(map(str, runner.route))}: {job_row(runner)['state']}, {self.ledger}>"

    def _repr_html_(self) -> str:
        return html_table("Job", [job_row(self._runner)])


def runner_of(job: Job[Any]) -> JobRunner:
    """Return the internal object behind a job, for use by PALM's own packages."""
    return job._runner


def check_source(source: object, *, is_async: bool = False) -> None:
    """Raise TypeError unless `source` is an iterable of payloads. Strings and bytes are iterable, but are rejected."""
    kinds = (Iterable, AsyncIterable) if is_async else (Iterable,)
    if hasattr(source, "read") and hasattr(source, "ack") and not isinstance(source, kinds):
        raise TypeError(f"{source!r:.80} is the source of a named job: use client.run(name, source, route)")
    if isinstance(source, str | bytes | bytearray | memoryview) or not isinstance(source, kinds):
        remedy = (
            "use AsyncClient for an async iterable"
            if isinstance(source, AsyncIterable)
            else "pass an iterable such as [payload] first, and then the route"
        )
        raise TypeError(f"the payloads of a job are {source!r:.80}: {remedy}")
