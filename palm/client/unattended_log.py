"""Logs failures of jobs whose results nobody takes: some while the job runs, and their number at its end."""

from __future__ import annotations

from logging import Logger
from typing import Sequence

from palm.client.outcomes import error_of
from palm.core.message import Payload, Status
from palm.core.route import Route
from palm.core.text.printable import one_line
from palm.errors import PalmError
from palm.observe.ledger import Ledger

LOG_INTERVAL_NS = 10_000_000_000
"""The time between two lines about failures, however many there are."""

SILENT = (Status.OK, Status.MANY, Status.CANCELLED)
"""Statuses that are not logged: whoever cancels a job knows it."""


class UnattendedLog:
    def __init__(self, route: Route, log: Logger | None) -> None:
        """`log` is None where nobody wants to hear of failures."""
        self._route = route
        self._where = " -> ".join(map(str, route))
        self._log = log
        self._failed = 0
        self._logged_at: int | None = None

    def failures(self, sequences: Sequence[int], payloads: list[Payload], statuses: Sequence[int], now: int) -> None:
        """Some of these outcomes are failures."""
        failed = [place for place, status in enumerate(statuses) if status not in SILENT]
        if self._log is None or not failed:
            return
        self._failed += len(failed)
        if self._logged_at is not None and now - self._logged_at < LOG_INTERVAL_NS:
            return
        self._logged_at = now
        last = failed[-1]
        error = error_of(sequences[last], statuses[last], payloads[last], self._route)
        self._log.error("message %d of the job to %s: %s", sequences[last], self._where, one_line(error))

    def end(self, ledger: Ledger, error: BaseException | None) -> None:
        """The job is over. `error` says why it failed as a whole, if nobody else gets that error."""
        if self._log is None:
            return
        if error is not None:
            log_reason(self._log, self._route, error)
        if self._failed or (error is not None and ledger.sent):
            self._log.error("the job to %s is over, and not all of it went well: %s", self._where, ledger)


def log_reason(log: Logger, route: Route, error: BaseException) -> None:
    """Log why a job did not run to its end. An error of its own source is logged with the traceback."""
    where = " -> ".join(map(str, route))
    if isinstance(error, PalmError):
        log.error("the job to %s did not run to its end: %s", where, one_line(error))
    else:
        log.error("the source of the job to %s raised, and the job ended there", where, exc_info=error)
