"""Waits for the next result of a job, with time-outs and hints about missing servers. For `Client` and
`AsyncClient`."""

from __future__ import annotations

from typing import Any

from palm.client.client_core import HINT_S, LOOK_S, ClientCore, Open, Steps, check_seconds
from palm.client.jobs import Job, closed
from palm.client.result_buffer import Outcome
from palm.errors import PalmError, WaitTimeout
from palm.observe.ledger import Ledger
from palm.runtime.client.engine import ClientEngine

READY_S = 30.0
"""How long a job waits for its servers to appear, by default."""

STALL_S = 60.0
"""A wait without a time-out ends when no stage has shown a sign of life for this long."""


class ResultWait:
    """The waits of one submitted job."""

    def __init__(self, session: ClientCore, job: Job[Any], timeout: float | None) -> None:
        self.job = job
        self._session = session
        self._timeout = check_seconds("timeout", timeout) or session.timeout
        self._ready_s = session.ready_timeout or self._timeout or READY_S
        self._hinted = False

    def hands_out(self, error: PalmError) -> bool:
        """Whether the caller gets this error in the place of a result. Raises it for `errors="raise"`."""
        if self.job.errors == "raise":
            raise error
        return self.job.errors == "yield"

    def take_error(self) -> BaseException | None:
        """Why the whole job failed, or None. Returned once."""
        error, self.job.error = self.job.error, None
        return error

    def wait(self, open: Open) -> Steps[Outcome | None]:
        """The next outcome; None at the end of the job. Raises WaitTimeout or NoSuchServer."""
        job = self.job
        engine = job.engine or (yield from self._started(open))
        if engine is None:
            return None
        now = engine.host.now
        job.settle()
        begin = now()
        while True:
            ended = job.has_ended  # read before the look: nothing is delivered after it
            outcome = job.pop()
            if outcome is not None:
                return outcome
            if job.is_left:
                return None
            if ended:
                yield from self._finish(open)
                return None
            waited_s = (now() - begin) / 1e9
            left_s = self._left(engine, waited_s)
            if left_s <= 0:
                raise (yield from self._overdue(open, waited_s))
            if waited_s >= HINT_S and (yield from self._hint(open, engine, left_s)):
                continue
            yield min(LOOK_S, left_s)
            if self._session.is_closed and job.number is None:
                raise closed()

    def wait_for_end(self, open: Open, timeout_s: float | None) -> Steps[Ledger]:
        """Wait until every message has ended, and return the ledger. Drops the results if nobody has begun to take
        them."""
        job = self.job
        job.watch(open)
        if not job.is_taken:
            job.let_go()
        engine = job.engine or (yield from self._started(open))
        if engine is None:
            raise self.take_error() or closed()
        now = engine.host.now
        begin = now()
        while not (job.is_over or (job.has_ended and job.is_taken)):
            waited_s = (now() - begin) / 1e9
            if timeout_s is not None and waited_s >= timeout_s:
                described = yield from self._session.ask(open, job.describe)
                raise WaitTimeout(f"the job is not over after {timeout_s:g} s, and goes on: {described}")
            left_s = self._ready_s - waited_s if not job.is_ready else self._left_to_stall(engine, waited_s)
            if left_s <= 0:
                raise (yield from self._overdue(open, waited_s))
            if waited_s >= HINT_S and (yield from self._hint(open, engine, left_s)):
                continue
            yield min(LOOK_S, left_s, left_s if timeout_s is None else timeout_s - waited_s)
            if self._session.is_closed and job.number is None:
                raise closed()
        error = self.take_error()
        if error is not None:
            raise error
        return job.ledger

    def _started(self, open: Open) -> Steps[ClientEngine | None]:
        """The engine, once the client is connected; None if it could not connect."""
        while self.job.engine is None and not self.job.has_ended:
            if self._session.is_closed:
                raise closed()
            yield LOOK_S
        return self.job.engine

    def _hint(self, open: Open, engine: ClientEngine, left_s: float) -> Steps[bool]:
        """Say once which servers are missing. Returns whether it did so now."""
        job = self.job
        if self._hinted or job.number is None or job.is_ready:
            return False
        self._hinted = True
        yield from self._session.hint(open, engine, job.number, left_s)
        return True

    def _left(self, engine: ClientEngine, waited_s: float) -> float:
        """How many seconds are left of the present wait."""
        job = self.job
        if not job.is_ready:
            return min(self._ready_s, self._timeout or self._ready_s) - waited_s
        if self._timeout is not None:
            return self._timeout - waited_s
        return self._left_to_stall(engine, waited_s)

    def _left_to_stall(self, engine: ClientEngine, waited_s: float) -> float:
        job = self.job
        progress_at = None if job.number is None else engine.progress_at(job.number)
        if progress_at is None:
            return LOOK_S
        return STALL_S - min(waited_s, (engine.host.now() - progress_at) / 1e9)

    def _overdue(self, open: Open, waited_s: float) -> Steps[PalmError]:
        session, job, number = self._session, self.job, self.job.number
        engine = job.engine
        waited_s = round(waited_s, 1)
        if number is None or engine is None:
            return WaitTimeout(f"no result within {waited_s:g} s: the client's thread does not answer")
        missing = yield from session.ask(open, lambda: engine.node.missing(number))
        if missing and not job.is_ready:
            job.cancel()
            return (yield from session.no_such_server(open, missing, waited_s))
        described = yield from session.ask(open, job.describe)
        return WaitTimeout(f"no result within {waited_s:g} s: {described}")

    def _finish(self, open: Open) -> Steps[None]:
        """The last outcome was taken. The ledger must add up."""
        session, job, number = self._session, self.job, self.job.number
        engine = job.engine
        job.settle()
        if job.is_over or number is None or engine is None:
            return
        session.forget(job)
        if not session.is_closed:
            yield from session.ask(open, lambda: engine.close(number))
        job.is_over = True
        assert job.ledger.adds_up, f"the ledger does not add up: {job.ledger}"
