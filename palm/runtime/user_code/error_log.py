"""Logs exceptions from user code with their tracebacks.

The first exception from each source line is logged immediately. Repeats are logged at most every ten seconds, with a
count.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from palm.core.message import Failure, PayloadForm
from palm.core.text.printable import indented_lines, one_line, printable_lines
from palm.errors import format_exception_line
from palm.runtime.logs.logged_exception import LoggedException, log_exception
from palm.runtime.logs.ring import restore_logging
from palm.runtime.user_code.envelope import CURRENT, Envelope
from palm.wire.fold import FINISH

LOG = logging.getLogger("palm.server")
REPEAT_INTERVAL_NS = 10_000_000_000
MAX_LOCATIONS = 1_000
"""The maximum number of source locations to remember."""


class ErrorLog:
    """The rate-limited exception log of one instance. The log can be used from any thread."""

    def __init__(self, now: Callable[[], int], *, reduces: bool = False) -> None:
        self._now = now
        self._reduces = reduces
        self._last_logged: dict[tuple[str, str, str, bool], tuple[int, int]] = {}
        """For each distinct error, the time at which it was last logged and the number of repeats since then. Errors
        are distinguished by function, exception type and source location, and by whether they occurred on a message's
        last attempt.
        """

    def log_failure(
        self,
        failure: Failure,
        location: str,
        tries: int = 1,
        max_tries: int = 1,
        error: BaseException | None = None,
        task: str = "",
    ) -> None:
        """Log an exception from user code, unless the same error was logged recently.

        `location` is the source location of the exception. `tries` is the number of the attempt that failed, and
        `max_tries` is the maximum number of attempts. `task` is the id of the message's task, if it has one.
        """
        if failure.status:
            self._log_answer(failure)
            return
        repeats_text = self._count((failure.function, failure.kind, location, tries == max_tries))
        if repeats_text is None:
            return
        traceback_text = printable_lines(failure.remote_traceback.rstrip() or f"{failure.kind}: {failure.text}")
        message_text, extra = _describe_current_message(self._reduces and failure.function not in ("key", "map"))
        extra["palm_thrown"] = LoggedException(failure.kind, failure.text, traceback_text)
        message_text += f", in try {tries} of {max_tries}" if max_tries > 1 else ""
        if task:
            repeats_text += f" (task {task!r})"
            extra["palm_task"] = task
        restore_logging()
        text, arguments = (
            "%s.%s raised %s%s%s",
            (failure.server, failure.function, one_line(failure.kind), message_text, repeats_text),
        )
        if error is None:
            LOG.error(text + "\n%s", *arguments, indented_lines(traceback_text), extra=extra)
        else:
            log_exception(LOG, error, text, *arguments, traceback_text=traceback_text, extra=extra)

    def log_stopped(self, failure: Failure) -> None:
        """Log that a function's result was replaced because it had seen a request to stop."""
        if (repeats_text := self._count((failure.function, failure.kind, "", True))) is not None:
            LOG.warning("%s; its caller gets JobCancelled%s", failure.text, repeats_text)

    def log_bisection(self, server: str, function: str, error: BaseException, size: int) -> None:
        """Log that a batch is halved. If it was only too large, no message fails, and this is the only sign of it."""
        kind = type(error).__name__
        if (repeats_text := self._count((function, kind, "bisect", True))) is not None:
            text = "%s.%s raised %s for a batch of %d, which runs again in halves%s"
            LOG.info(text, server, function, kind, size, repeats_text)

    def _log_answer(self, failure: Failure) -> None:
        if not LOG.isEnabledFor(logging.DEBUG):
            return
        message_text, extra = _describe_current_message(self._reduces and failure.function not in ("key", "map"))
        stage, answer = f"{failure.server}.{failure.function}", format_exception_line(failure.kind, failure.text)
        LOG.debug("%s answered %d%s: %s", stage, failure.status, message_text, one_line(answer), extra=extra)

    def _count(self, key: tuple[str, str, str, bool]) -> str | None:
        """Count an error. Return None if it was logged recently, and otherwise a text about its repeats."""
        now = self._now()
        logged_at, repeats = self._last_logged.get(key, (None, 0))
        if logged_at is not None and now - logged_at < REPEAT_INTERVAL_NS:
            self._last_logged[key] = logged_at, repeats + 1
            return None
        if len(self._last_logged) >= MAX_LOCATIONS:
            self._last_logged.clear()
        self._last_logged[key] = now, 0
        return f", {repeats} more times since this was last logged" if repeats else ""


def _describe_current_message(is_reducing: bool) -> tuple[str, dict[str, object]]:
    """Describe the current message, as text and as extra fields for the log record."""
    work = CURRENT.get()
    if work is None:
        return "", {}
    header, sequence = work.batch.header, int(work.batch.sequences[work.index])
    job = f"{header.job.client}/{header.client_job_number}"
    trace = Envelope(work, work.index).trace.hex()
    if header.form == PayloadForm.TABLES:
        is_finish = work.batch.payloads[work.index][: len(FINISH)] == FINISH
        return " in finish" if is_finish else " while merging partial results", {"palm_trace": trace}
    if is_reducing or len(work.together) > 1:  # the current message may not be the cause
        return f" in a batch of job {job}", {"palm_job": job, "palm_trace": trace}
    fields = {"palm_job": job, "palm_sequence": sequence, "palm_trace": trace}
    return f" at message {sequence} of job {job}", fields
