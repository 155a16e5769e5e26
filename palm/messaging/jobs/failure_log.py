"""Logs the failures of fire-and-forget jobs: a sample while the job runs, and the totals when it ends."""

from __future__ import annotations

from logging import DEBUG, Logger
from typing import Sequence

from palm.core.ledger import Ledger
from palm.core.message import Failure, Payload, Status
from palm.core.route import Route
from palm.core.text.printable import one_line
from palm.errors import PalmError
from palm.messaging.message_errors import error_of
from palm.runtime.logs.logged_exception import log_exception
from palm.wire.failure import has_status

LOG_INTERVAL_NS = 10_000_000_000
"""Minimum interval between two log lines about failed messages."""

UNLOGGED_STATUSES = (Status.OK, Status.MANY, Status.CANCELLED)
"""Statuses that are not logged. A cancellation is deliberate, so it is not a failure to report."""


class FailureLog:
    """Rate-limited logging of the failures of one job whose results are discarded."""

    def __init__(self, route: Route, log: Logger | None) -> None:
        """Create the failure log of one job. Nothing is logged if `log` is None."""
        self._route = route
        self._route_text = " -> ".join(map(str, route))
        self._log = log
        self._failed = 0
        self._logged_at: int | None = None

    def log_failures(
        self, sequences: Sequence[int], payloads: list[Payload], statuses: Sequence[int], now: int
    ) -> None:
        """Count the failures among these outcomes. Log the last of these failures, unless another failure was logged
        recently.
        """
        failed = [index for index, status in enumerate(statuses) if status not in UNLOGGED_STATUSES]
        if self._log is None or not failed:
            return
        answers = {index for index in failed if statuses[index] == Status.FAILED and _is_answer(payloads[index])}
        if self._log.isEnabledFor(DEBUG):
            for index in sorted(answers):
                answer = error_of(sequences[index], statuses[index], payloads[index], self._route)
                self._log.debug("message %d of the job to %s: %s", sequences[index], self._route_text, one_line(answer))
        failed = [index for index in failed if index not in answers]
        if not failed:
            return
        self._failed += len(failed)
        if self._logged_at is not None and now - self._logged_at < LOG_INTERVAL_NS:
            return
        self._logged_at = now
        last = failed[-1]
        error = error_of(sequences[last], statuses[last], payloads[last], self._route)
        self._log.error("message %d of the job to %s: %s", sequences[last], self._route_text, one_line(error))

    def log_totals(self, ledger: Ledger, error: BaseException | None) -> None:
        """Log the job's final counts if anything failed. `error` is the error that made the whole job fail. Do not pass
        `error` if it will also be raised to the user's code.
        """
        if self._log is None:
            return
        if error is not None:
            log_job_error(self._log, self._route, error)
        if self._failed or (error is not None and ledger.sent):
            self._log.error("the job to %s finished with errors: %s", self._route_text, ledger)


def _is_answer(payload: Payload) -> bool:
    if isinstance(payload, Failure):
        return payload.status > 0
    return isinstance(payload, bytes) and has_status(payload)


def log_job_error(log: Logger, route: Route, error: BaseException) -> None:
    """Log why a job stopped early. An exception from its payload iterator is logged with the traceback."""
    route_text = " -> ".join(map(str, route))
    if isinstance(error, PalmError):
        log.error("the job to %s did not complete: %s", route_text, one_line(error))
    else:
        log_exception(log, error, "the job to %s stopped because its payload iterator raised an exception", route_text)
