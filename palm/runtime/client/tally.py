"""Adds up a client's message counts by route, and counts the messages that wait in the client for each server."""

from __future__ import annotations

from collections import Counter
from typing import Callable, Mapping, Sized

from palm.core.client.jobs import JobState
from palm.core.ledger import Ledger
from palm.core.route import Route, Stage
from palm.runtime.client.route_text import route_text
from palm.wire.client_record import MAX_ROUTES, OTHER_ROUTES, RouteCounts


def length_of(source: object) -> int | None:
    """Return the number of payloads in a job's source, or None if it is unknown."""
    if not isinstance(source, Sized):
        return None
    if type(source) in (list, tuple):  # outside the `try`, which would swallow a signal handler's exception
        return len(source)
    try:
        return len(source)
    except Exception:  # `__len__` is user code; that of a PyTorch DataLoader raises for an iterable dataset
        return None


def shown_route(job: JobState) -> Route:
    """Return the route under which monitoring shows a job."""
    return job.full_route if job.spec.rows is None else job.spec.rows.route


class Tally:
    """The message counts of one client. `jobs` is the client's table of open jobs, and `ledger_of` returns one job's
    counts.
    """

    def __init__(self, jobs: Mapping[int, JobState], ledger_of: Callable[[int], Ledger | None]) -> None:
        self.totals: dict[int, int] = {}
        """For each job whose input iterable supports `len`, the number of payloads in that iterable."""
        self.queues: dict[int, Sized] = {}
        """For each job number, a queue of the calls that have not reached the client's state machine yet. The client
        sends individual calls through internal jobs, and only those internal jobs have a queue.
        """
        self.calls: set[tuple[str, Stage]] = set()
        """In a server's own client, each function that has made a nested call, with the stage that it called."""
        self._jobs = jobs
        self._ledger_of = ledger_of
        self._closed: dict[str, RouteCounts] = {}
        """For each route, the message counts of closed jobs, plus the counts of messages that belong to no job. Every
        route that is counted separately has an entry here, even while its counts are zero.
        """

    def add_call(self, function: str, callee: Stage) -> None:
        """Record a nested call. This method is thread-safe."""
        if len(self.calls) < MAX_ROUTES:
            self.calls.add((function, callee))

    def close(self, number: int) -> None:
        """Add a job's counts to the totals of its route, before the client discards the job."""
        self.totals.pop(number, None)
        self.queues.pop(number, None)
        if (job := self._jobs.get(number)) is not None and not job.spec.is_hidden:
            self.add(shown_route(job), self.counts_of(number))

    def add(self, route: Route, counts: RouteCounts) -> None:
        """Add message outcomes to a route's totals.

        Use this method for outcomes that no job has counted, such as the outcome of a call whose caller stopped
        waiting.
        """
        label = self._label(route)
        self._closed[label] = self._closed[label].plus(counts)

    def by_route(self) -> dict[str, RouteCounts]:
        """Return the message counts of each route since the client started. The counts never decrease."""
        labels = {
            number: self._label(shown_route(job))
            for number, job in self._jobs.items()
            if job.parent is None and not job.spec.is_hidden
        }
        counts = dict(self._closed)
        for number, label in labels.items():
            counts[label] = counts[label].plus(self.counts_of(number))
        return counts

    def counts_of(self, number: int) -> RouteCounts:
        """Return the message counts of one job.

        In these counts, a message has succeeded as soon as its result arrives at the client. In contrast, the `Ledger`
        class counts the message as succeeded only once the caller has read the result.
        """
        job, ledger = self._jobs[number], self._ledger_of(number)
        assert ledger is not None, "every job that the node knows has a ledger"
        if (rows := job.spec.rows) is not None:
            return RouteCounts(
                succeeded=rows.succeeded,
                failed=rows.failed,
                expired=rows.expired,
                dead_lettered=rows.dead_lettered,
                redelivered=job.counts.retries,
            )
        return RouteCounts(
            succeeded=ledger.delivered + job.usage.unconsumed_ok,
            failed=ledger.failed - ledger.cancelled,
            expired=ledger.expired,
            dead_lettered=ledger.dead_lettered,
            cancelled=ledger.cancelled,
            redelivered=job.counts.retries,
            rejected=job.counts.overloaded,
            with_affinity=job.counts.with_affinity,
            at_first_choice=job.counts.at_first_choice,
        )

    def backlog(self) -> tuple[int, dict[str, int]]:
        """Count the messages that are waiting in this client. Returns the total, and a count for each server on the
        routes of those messages.
        """
        total, backlog = 0, Counter[str]()
        for number, job in self._jobs.items():
            if not job.ended and (count := self.backlog_of(number)):
                stages = job.full_route if job.parent is None else job.route
                backlog.update({stage.server: count for stage in stages})
                total += count
        return total, dict(backlog)

    def backlog_of(self, number: int) -> int:
        """Count the messages of a job that are waiting to be sent to an instance. If the job's input iterable has a
        length, the payloads that have not been read from it yet are included.
        """
        job = self._jobs[number]
        unsent = len(job.open_messages) - sum(flight.open_count for flight in job.timeouts.flights())
        if number in self.queues:
            return unsent + len(self.queues[number])
        if job.source_ended or job.endless:
            return unsent
        if number in self.totals:
            return unsent + max(0, self.totals[number] - job.sent)
        # A generator is not read until its servers exist. Count it as one, so that an autoscaler starts them.
        return unsent if job.ready else 1

    def _label(self, route: Route) -> str:
        label = route_text(route)
        if label not in self._closed and len(self._closed) >= MAX_ROUTES:
            label = OTHER_ROUTES
        self._closed.setdefault(label, RouteCounts())
        return label
